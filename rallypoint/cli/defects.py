"""``rallypoint defects``: the same scenarios on PyTorch's own classes and on ours, side by side."""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import click
from rich.text import Text

from rallypoint.cli.shared.console import coloured, table, wide_console
from rallypoint.cli.shared.options import json_option, write_json
from rallypoint.cli.shared.progress import activity
from rallypoint.defects.record import AREAS, Defect
from rallypoint.defects.runner import Outcome, Runner
from rallypoint.defects.scenarios import DEFECTS
from rallypoint.defects.stage import OURS, UPSTREAM
from rallypoint.impl.etcd_server import find_etcd
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED

NOT_REPRODUCED, REPAIRED = "not reproduced here", "repaired"


@dataclass(frozen=True, slots=True)
class Row:
    """A defect, with the outcome of its scenario on PyTorch's classes and on ours."""

    defect: Defect
    upstream: Outcome
    ours: Outcome

    @property
    def on_upstream(self) -> str:
        """The verdict for PyTorch. It should be "violated", or "repaired" if the installed torch has the fix."""
        held = REPAIRED if self.defect.repaired_in(version("torch")) else NOT_REPRODUCED
        return _verdict(self.upstream, held)

    @property
    def on_ours(self) -> str:
        return _verdict(self.ours, HOLDS)

    @property
    def good(self) -> bool:
        return self.on_upstream in (VIOLATED, REPAIRED) and self.on_ours == HOLDS


def _verdict(outcome: Outcome, held: str) -> str:
    return {True: held, False: VIOLATED, None: HARNESS_FAILED if outcome.played else NOT_CHECKED}[outcome.ok]


@click.command("defects")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--list", "only_list", is_flag=True, help="Only list the defects.")
@click.option(
    "--area",
    type=click.Choice(AREAS),
    help="Only the defects of one part of PyTorch: the backend c10d, the backend etcd (legacy), the backend etcd-v2, "
    "EtcdStore (store) or EtcdServer (server).",
)
@json_option
def command(ids: tuple[str, ...], only_list: bool, area: str | None, json_file: Path | None) -> int:
    """Reproduce the defects of PyTorch's rendezvous, and run the same scenarios on rallypoint.

    Each scenario runs twice with real servers and real faults: with the unmodified class of the installed torch
    ("upstream"), and with rallypoint's. ID is the id of a defect or of a public report. All scenarios together take
    about 15 minutes.

    The exit code is 0 if rallypoint never fails, and upstream fails in each scenario whose defect is not fixed in the
    installed torch.
    """
    chosen = _choose_defects(ids, area)
    console = wide_console()
    if only_list:
        console.print(table("defects", ("id", "reports", "area", "upstream", "required"), map(_list_row, chosen)))
        write_json(json_file, {"defects": [_defect_json(defect) for defect in chosen]})
        return 0
    if find_spec("torch") is None:
        raise UnusableError("defects needs the extra 'torch'", "no module torch", "pip install 'torch>=2.7'")
    if any(defect.area != "c10d" for defect in chosen):
        find_etcd()
    started = time.monotonic()
    rows = []
    with activity("importing torch") as show, Runner() as theirs, Runner() as ours:
        for defect in chosen:
            show(f"{defect.id}: {defect.title}")
            theirs.start(defect.id, UPSTREAM, defect.bound)
            ours.start(defect.id, OURS, defect.bound)
            rows.append(row := Row(defect, theirs.result(), ours.result()))
            console.print(f"{defect.id}: {row.on_ours}, upstream {row.on_upstream}")
    console.print(table("defects", ("id", "what", "upstream", "rallypoint", "s"), map(_cells, rows), lines=True))
    good = bool(rows) and all(row.good for row in rows)
    summary = (
        f"rallypoint holds {sum(row.on_ours == HOLDS for row in rows)} of {len(rows)}, upstream fails "
        f"{sum(row.on_upstream == VIOLATED for row in rows)}, {time.monotonic() - started:.0f} s"
    )
    console.print(Text(summary, "bold green" if good else "bold red"))
    write_json(json_file, {"holds": good, "defects": [_row_json(row) for row in rows]})
    return 0 if good else 1


def _choose_defects(ids: tuple[str, ...], area: str | None) -> list[Defect]:
    named = {one: [it for it in DEFECTS.values() if one == it.id or one in it.reports] for one in ids}
    unknown = [one for one, found in named.items() if not found]
    if unknown:
        raise UnusableError(
            f"unknown defect {', '.join(unknown)}", f"there are {', '.join(DEFECTS)}", "see `rallypoint defects --list`"
        )
    meant = [defect for found in named.values() for defect in found]
    chosen = [defect for defect in DEFECTS.values() if (not ids or defect in meant) and area in (None, defect.area)]
    if not chosen:
        raise UnusableError("no defect to run", f"{', '.join(ids)} in area {area}", "leave out --area")
    return chosen


def _defect_json(defect: Defect) -> dict[str, object]:
    described = asdict(defect)
    del described["run"]
    return described


def _row_json(row: Row) -> dict[str, object]:
    return _defect_json(row.defect) | {
        UPSTREAM: {"verdict": row.on_upstream, **asdict(row.upstream)},
        OURS: {"verdict": row.on_ours, **asdict(row.ours)},
    }


def _list_row(defect: Defect) -> tuple[str, ...]:
    repaired = f" (repaired in torch {defect.repaired})" if defect.repaired else ""
    same = f" (the same defect as {defect.same_as})" if defect.same_as else ""
    return defect.id, " ".join(defect.reports), defect.area, defect.title + repaired + same, defect.required


def _cells(row: Row) -> tuple[object, ...]:
    style = "" if row.on_upstream in (VIOLATED, REPAIRED) else "bold yellow"
    theirs = Text.assemble((row.on_upstream, style), f": {row.upstream.seen}")
    mine = Text.assemble(coloured(row.on_ours), f": {row.ours.seen}")
    return row.defect.id, row.defect.title, theirs, mine, round(max(row.upstream.seconds, row.ours.seconds))
