"""``rallypoint status``: a live run, for its operator.

May live here: the command, how its report is laid out, and following a run. Must not live here: what the report says
(``report.py``), or how a run is read.
"""

from __future__ import annotations

import difflib
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import groupby
from pathlib import Path
from typing import Any, NoReturn

import click
from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from rallypoint.cli.shared.console import table, wide_console
from rallypoint.cli.shared.options import json_option, write_json
from rallypoint.cli.shared.sight import RunInspector, inspector_options
from rallypoint.cli.status.report import Member, Report, clock, span
from rallypoint.impl.etcd_options import OPTIONS
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.forecast import PossibleStep
from rallypoint.model.text import printable

PERIOD = 0.5  # seconds between two looks
ROWS = 40  # members that are listed; --json has all


@click.command("status")
@inspector_options
@click.option("--run-id", help="The id of the run: torchrun's --rdzv-id.")
@click.option("--watch", is_flag=True, help="Follow the run until Ctrl-C. Nothing is written to it.")
@click.option("--metrics", is_flag=True, help="Print metrics for Prometheus instead.")
@click.option(
    "--keep-alive-ttl",
    default=str(OPTIONS["keep_alive_ttl"].default),
    show_default=True,
    help="The run's keep_alive_ttl in seconds, to compute when each lease was renewed. "
    "On c10d and etcd-v2, it counts only if it is above PyTorch's 15 s.",
)
@json_option
def command(run_id: str | None, watch: bool, metrics: bool, json_file: Path | None, **options: str) -> int:
    """Show a run: its state, its missing nodes, and what happens next.

    The job's round is the "round N" of the log and the workers' RALLYPOINT_ROUND. The protocol below it has its own
    numbers and node ids.

    Without --run-id, this lists all runs. The exit code is 0, or 1 if the run's document is invalid or in a state that
    the protocol cannot reach. It is 2 with one line on stderr if the server cannot be used, or has no such run. With
    --watch, it is 0 after Ctrl-C.
    """
    if watch and (metrics or run_id is None):
        raise UnusableError("nothing to follow", "--watch", "give --run-id, and leave out --metrics")
    with closing(RunInspector(**options)) as sight:
        if watch:
            with suppress(KeyboardInterrupt), Live(console=wide_console(), auto_refresh=False) as live:
                _follow(sight, str(run_id), json_file, live)
            return 0
        all_of_it = metrics or json_file is not None
        reports = sight.reports(leases=all_of_it) if run_id is None else {run_id: _one_report(sight, run_id)}
        if metrics:
            from rallypoint.cli.status.metrics import exposition

            click.echo(exposition(reports), nl=False)
        elif run_id is None:
            _show_all(reports, sight)
        else:
            wide_console().print(_shown(sight, run_id, reports[run_id]))
        if json_file:
            described = {name: _described(sight, name, report) for name, report in reports.items()}
            write_json(json_file, {"runs": described} if run_id is None else described[run_id])
        return 1 if any(report.doubts for report in reports.values()) else 0


def _one_report(sight: RunInspector, run_id: str) -> Report:
    report = sight.report(run_id)
    if report is None:
        others = []
        with suppress(UnusableError):
            others = list(sight.reports(leases=False))
        near = difflib.get_close_matches(run_id, others, n=10, cutoff=0) or others[:10]
        quoted = ", ".join(f"'{other}'" for other in near)
        there = f"the ids here are {quoted}{', ...' if len(others) > 10 else ''}" if others else "there is none"
        todo = "check --run-id, and --prefix if the job has an etcd_prefix of its own"
        where = f"{sight.first.place} on {sight.first.endpoint}: {there}{sight.unseen}"
        raise UnusableError(f"no run '{run_id}'", where, todo)
    return report


def _show_all(reports: Mapping[str, Report], sight: RunInspector) -> None:
    """What needs somebody first: broken, then with somebody missing, then the rest. A line each, also of thousands."""
    rows = [("run", "state", "missing", "since")]
    for name, one in sorted(reports.items(), key=lambda item: (not item[1].doubts, not item[1].missing)):
        state = f"{one.state}: impossible state" if one.doubts and not one.broken else one.state
        since = "" if one.since is None else clock(one.since)
        rows.append((name, state, str(len(one.missing) or ""), since))
    shows = "; --run-id shows one" if reports else ""
    sight.show(rows, f"{len(reports)} run{'s' * (len(reports) != 1)}{shows}")


# --- how it is shown --------------------------------------------------------------------------------------------------


def _shown(sight: RunInspector, run_id: str, report: Report) -> Group:
    parts: list[Table | Text] = [_facts(sight, run_id, report)]
    if report.members:
        parts.append(_members(report))
    if prospects := report.prospects():
        parts.append(_table("what can happen next", ("who", "what", "when"), _next(report, prospects)))
    if report.doubts:
        parts += [Text.assemble(("impossible state: ", "bold red"), printable(doubt)) for doubt in report.doubts]
        parts.append(Text(_advice(report), "bold"))
    elif report.doubts is not None:
        parts.append(Text("the model can be in this state", "green"))
    return Group(*parts)


def _facts(sight: RunInspector, run_id: str, report: Report) -> Table:
    facts = Table.grid(padding=(0, 2))
    facts.add_row("run", printable(f"{run_id} ({report.directory} on {sight.first.endpoint})"))
    facts.add_row("state", Text(printable(report.state), "bold"))
    if (record := report.record) is not None:
        members, largest = report.roster.members, report.roster.largest_size
        size = f"nodes: {len(members)} (largest {largest}); restarts: {record.restarts}"
        facts.add_row("job", Text(printable(f"round {record.round} {record.phase}; {size}")))
        ranks = ", ".join(f"{rank}: {member.label}" for rank, member in enumerate(members[:ROWS]))
        facts.add_row("node ranks", Text(printable(ranks + ", ..." * (len(members) > ROWS))))
        facts.add_row("history", Text("\n".join(printable(str(summary)) for summary in report.roster.history)))
    if report.missing:
        more = len(report.missing) - 10
        rest = f"\nand {more} more (--json FILE has all)" if more > 0 else ""
        facts.add_row("missing", Text("\n".join(map(printable, report.missing[:10])) + rest, "bold red"))
    if report.awaited:
        facts.add_row("waiting for", printable(report.awaited))
    if report.since is not None:
        facts.add_row("since", f"{clock(report.since)}, for {span(time.time() - report.since)}")
    if report.then:
        facts.add_row("next", printable(report.then))
    if report.directory_left is not None:
        expires = f"all its keys expire in {report.directory_left} s (defect L-A)"
        facts.add_row("directory", f"a node of PyTorch has created it, so {expires}")
    text = report.document  # of a large run the beginning
    facts.add_row("protocol", printable(text if len(text) < 400 else f"{text[:400]}..."))
    if report.record is not None:
        facts.add_row("", Text("The protocol's numbers and ranks are internal: they differ from the job's.", "dim"))
    return facts


def _members(report: Report) -> Table:
    members = report.members
    first = sorted(members, key=lambda one: one.alive)[:ROWS]  # the lost ones
    rows = (
        (report.name_of(one.who), one.who, one.role, _lease(one), "" if one.since is None else clock(one.since))
        for one in first
    )
    made = _table("nodes", ("node", "protocol id", "protocol role", "lease", "joined at"), rows)
    if len(members) > ROWS:
        made.caption = f"and {len(members) - ROWS} more (--json FILE has all)"
    return made


def _table(title: str, heads: Sequence[str], rows: Iterator[Sequence[str]]) -> Table:
    return table(title, heads, (list(map(printable, row)) for row in rows), long_names=True)


def _lease(one: Member) -> str:
    if one.ttl_left is None:
        return "none yet" if one.alive else "gone: it has left, or was lost"
    ago = "" if one.renewed_ago is None else f"renewed about {one.renewed_ago:g} s ago, "
    return f"{ago}{one.ttl_left} s left"


def _next(report: Report, prospects: Sequence[PossibleStep]) -> Iterator[tuple[str, str, str]]:
    """Who would do the same shares a row; of leases only the first to run out is told."""
    told = set()
    timed = [one for one in prospects if one.key is not None]
    for what, same in groupby((one for one in prospects if one.key is None), key=lambda one: one.what):
        yield _names([one.who for one in same]), what, ""
    for one in sorted(timed, key=lambda one: report.left.get(one.key or "", 0)):
        kind = one.what.rpartition(": ")[2]
        if kind not in told:
            told.add(kind)
            yield one.who, one.what, f"in {report.left.get(one.key or '', 0)} s, unless it is renewed"


def _names(names: list[str]) -> str:
    return ", ".join(names) if len(names) < 4 else f"{names[0]}, {names[1]} and {len(names) - 2} more"


def _advice(report: Report) -> str:
    if report.broken:
        return (
            "Nodes of this run get a RendezvousStateError. Another program has written to "
            f"{report.key}; once no node is left, remove that key."
        )
    return "Another program has written here, keys were lost, or this is a defect of PyTorch's handler."


def _described(sight: RunInspector, run_id: str, report: Report) -> dict[str, Any]:
    return {
        "run_id": run_id,
        "directory": report.directory,
        "endpoint": sight.first.endpoint,
        "status": report.status,
        "state": report.state,
        "outcome": report.ended or None,
        "missing": list(report.missing),
        "awaited": report.awaited,
        "since": report.since,
        "then": report.then,
        "text": report.text,
        "broken": bool(report.broken),
        "document_ttl_left": report.left.get(report.key),
        "written_index": report.written,
        "etcd_index": report.at,
        "directory_ttl_left": report.directory_left,
        "versions": report.versions,
        "members": [one._asdict() for one in report.members],
        "next": [{**one._asdict(), "seconds": report.left.get(one.key or "")} for one in report.prospects()],
        "reachable": None if report.doubts is None else not report.doubts,
        "doubts": list(report.doubts or ()),
        "job": _described_job(report),
    }


def _described_job(report: Report) -> dict[str, Any] | None:
    if report.record is None:
        return None
    return {
        "round": report.record.round,
        "phase": report.record.phase,
        "restarts": report.record.restarts,
        "nodes": [member.label for member in report.roster.members],
        "largest_size": report.roster.largest_size,
        "total_down_s": report.roster.total_down_s,
        "history": [{**summary._asdict(), "text": str(summary)} for summary in report.roster.history],
    }


# --- following it -----------------------------------------------------------------------------------------------------


def _follow(sight: RunInspector, run_id: str, json_file: Path | None, live: Live) -> NoReturn:
    """On a terminal the picture is kept up to date, elsewhere each change is printed."""
    console, last = live.console, object()
    while True:
        started = time.monotonic()
        try:
            report, said = sight.report(run_id), f"waiting for a run '{run_id}' in {sight.first.place}{sight.unseen}"
        except UnusableError as error:
            report, said = None, str(error)
        now = said if report is None else report.changes
        new, last = now != last, now
        if report is not None:
            if new and json_file:
                write_json(json_file, _described(sight, run_id, report))
            shown = Group(Text(time.strftime("%H:%M:%S"), "dim"), _shown(sight, run_id, report))
            if console.is_terminal:
                live.update(shown, refresh=True)
            elif new:
                console.print(shown)
        elif new:
            console.print(printable(f"{time.strftime('%H:%M:%S')} {said}"))
        time.sleep(max(0.0, started + PERIOD - time.monotonic()))
