"""Prints tables and other text safely, on a terminal or into a log."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from rallypoint.model.text import printable
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, VIOLATED

WIDEST = 60  # A cell with more characters than this does not widen its column.
STYLES = {HOLDS: "green", VIOLATED: "bold red", HARNESS_FAILED: "bold red"}


class _SafeConsole(Console):
    """Prints untrusted text: it interprets no markup, and escapes control characters."""

    def __init__(self) -> None:
        super().__init__(markup=False, emoji=False, highlight=False)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else segment._replace(text=printable(segment.text, "\n"))


def wide_console() -> Console:
    """Return a console for stdout. In a pipe it has 120 columns, because the usual 80 are too few for the tables."""
    console = _SafeConsole()
    if not console.is_terminal and os.environ.get("COLUMNS", "0") == "0":
        console.width = 120
    return console


def table(
    title: str, heads: Sequence[str], rows: Iterable[Sequence[object]], *, lines: bool = False, long_names: bool = False
) -> Table:
    """Return a table in which numbers are aligned to the right, and no text is cut off.

    ``lines`` draws a line between the rows. With ``long_names``, the first column is wrapped like the others.
    """
    made = Table(title=title, title_justify="left", show_lines=lines)
    rows = list(rows)
    for place, head in enumerate(heads):
        numbers = any(isinstance(row[place], int | float) for row in rows)
        made.add_column(
            head, justify="right" if numbers else "left", overflow="fold", no_wrap=not (place or long_names)
        )
    for row in rows:
        made.add_row(*map(_cell, row))
    return made


def _cell(value: object) -> Text:
    if isinstance(value, int | float):
        return Text(f"{value:,}" if isinstance(value, int) else f"{value:.1f}")
    return value if isinstance(value, Text) else Text(str(value))


def coloured(verdict: str, text: str = "") -> Text:
    """Return the verdict, or ``text`` in its place, in the verdict's colour."""
    return Text(text or verdict, STYLES.get(verdict, "yellow"))


def markdown_table(heads: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    """Return a Markdown table. The cells must be Markdown already."""
    head, *body = (f"| {' | '.join(row)} |" for row in (heads, *rows))
    return "\n".join([head, "|---" * len(heads) + "|", *body])


def columns(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the rows as aligned lines. This suits thousands of rows, for which ``table`` would take seconds."""
    cells = [[printable(cell) for cell in row] for row in rows]
    widths = [min(WIDEST, max(map(cell_len, column))) for column in zip(*cells, strict=True)]
    for row in cells:
        padded = (cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True))
        yield "  ".join(padded).rstrip()
