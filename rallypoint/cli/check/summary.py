"""The one screen with which ``rallypoint check`` ends: a row for each protocol, and a column for each kind of check."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from rich.table import Table
from rich.text import Text

from rallypoint.cli.check.rows import KINDS, Row
from rallypoint.cli.shared.console import coloured, table
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.protocols import MODELLED

MEETING = "abstract rendezvous"
COLUMNS = {kind.column: tuple(name for name in KINDS if KINDS[name].column == kind.column) for kind in KINDS.values()}
_WORST_FIRST = (VIOLATED, HARNESS_FAILED, NOT_CHECKED, HOLDS)


def headline(rows: Sequence[Row]) -> str:
    """Count the verdicts, as in "26 of 27 hold, 1 not checked"."""
    counts = Counter(row.verdict for row in rows)
    others = [f"{counts[verdict]} {verdict}" for verdict in _WORST_FIRST if counts[verdict] and verdict != HOLDS]
    return ", ".join([f"{counts[HOLDS]} of {len(rows)} hold", *others])


def verdict_line(name: str, rows: Sequence[Row]) -> Text:
    """Give the worst verdict of these checks and how many have it, as in "holds: torchrun (4 of 4)"."""
    verdict, count = _worst([row.verdict for row in rows])
    return Text.assemble(coloured(verdict), f": {name} ({count})")


def summary_cells(rows: Sequence[Row]) -> dict[str, list[tuple[str, str]]]:
    """For each subject and column, return the worst verdict and how many checks have it. Both are "" without checks."""
    return {
        subject: [
            _worst([row.verdict for row in rows if row.part in kinds and _concerns(row, subject)])
            for kinds in COLUMNS.values()
        ]
        for subject in (MEETING, *(protocol.title for protocol in MODELLED))
    }


def summary_table(rows: Sequence[Row]) -> Table:
    """Sum the checks up by their subject. A dash stands where there is no such check."""
    lines = [
        (subject, *(Text.assemble(coloured(verdict), f" ({count})") if verdict else "-" for verdict, count in cells))
        for subject, cells in summary_cells(rows).items()
    ]
    return table("rallypoint check", ("", *COLUMNS), lines)


def _concerns(row: Row, subject: str) -> bool:
    """Does the row count for this subject? A part without a subject counts for all if it died or could not run."""
    return row.subject == subject or (not row.subject and row.verdict in (HARNESS_FAILED, NOT_CHECKED))


def _worst(verdicts: Sequence[str]) -> tuple[str, str]:
    if not verdicts:
        return "", ""
    worst = min(verdicts, key=_WORST_FIRST.index)
    return worst, f"{verdicts.count(worst)} of {len(verdicts)}"
