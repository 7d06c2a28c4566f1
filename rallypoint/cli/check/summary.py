"""The one screen with which ``rallypoint check`` ends: a row for each protocol, and a column for each kind of check."""

from __future__ import annotations

from collections.abc import Sequence

from rich.table import Table
from rich.text import Text

from rallypoint.cli.check.rows import Row
from rallypoint.cli.shared.console import coloured, table
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.protocols import MODELLED

MEETING = "abstract rendezvous"
COLUMNS = {
    "proved": ("proof",),
    "model-checked": ("model", "TLC"),
    "TLA+ = model": ("TLC = model",),
    "tested live": ("torchrun", "live"),
}
_WORST_FIRST = (VIOLATED, HARNESS_FAILED, NOT_CHECKED, HOLDS)


def summary_table(rows: Sequence[Row]) -> Table:
    """Sum the checks up by their subject. A dash stands where there is no such check."""
    cells = [
        (
            subject,
            *(_cell([r.verdict for r in rows if _concerns(r, subject) and r.part in of]) for of in COLUMNS.values()),
        )
        for subject in (MEETING, *(protocol.title for protocol in MODELLED))
    ]
    return table("rallypoint check", ("", *COLUMNS), cells)


def _concerns(row: Row, subject: str) -> bool:
    """A part that has died without naming a subject leaves its whole column in doubt."""
    return row.subject == subject or (not row.subject and row.verdict == HARNESS_FAILED)


def _cell(verdicts: Sequence[str]) -> Text:
    if not verdicts:
        return Text("-")
    worst = min(verdicts, key=_WORST_FIRST.index)
    return Text.assemble(coloured(worst), f" ({verdicts.count(worst)} of {len(verdicts)})")
