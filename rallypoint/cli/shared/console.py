"""The terminal: wide enough for tables, and steered by nobody else."""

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

WIDEST = 60  # characters of a column; what is longer stands out
STYLES = {HOLDS: "green", VIOLATED: "bold red", HARNESS_FAILED: "bold red"}


class _Harmless(Console):
    """Whatever is printed has been written by others, too: it is no markup, and steers no terminal."""

    def __init__(self) -> None:
        super().__init__(markup=False, emoji=False, highlight=False)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else segment._replace(text=printable(segment.text, "\n"))


def wide_console() -> Console:
    """The terminal; a log has no width of its own, and 80 columns are narrow for the tables."""
    console = _Harmless()
    if not console.is_terminal and os.environ.get("COLUMNS", "0") == "0":
        console.width = 120
    return console


def table(
    title: str, heads: Sequence[str], rows: Iterable[Sequence[object]], *, lines: bool = False, long_names: bool = False
) -> Table:
    """Numbers stand on the right, fractions with one decimal. No text is cut off. ``lines``: between the rows.
    ``long_names``: the first column is wrapped, too."""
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
    """A verdict, or a text that stands for it, in its colour."""
    return Text(text or verdict, STYLES.get(verdict, "yellow"))


def markdown_table(heads: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    """The cells are Markdown already."""
    head, *body = (f"| {' | '.join(row)} |" for row in (heads, *rows))
    return "\n".join([head, "|---" * len(heads) + "|", *body])


def columns(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Rows as lines, for thousands of them: a table would take a second for each thousand."""
    cells = [[printable(cell) for cell in row] for row in rows]
    widths = [min(WIDEST, max(map(cell_len, column))) for column in zip(*cells, strict=True)]
    for row in cells:
        padded = (cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True))
        yield "  ".join(padded).rstrip()
