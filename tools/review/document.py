"""A report as a list of blocks, which can be printed on a terminal or written as GitHub's Markdown."""

from __future__ import annotations

import html
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from rich.console import Console
from rich.table import Table as RichTable
from rich.text import Text

from rallypoint.cli.shared.console import markdown_table, table

_DIFF_STYLES = {"+": "green", "-": "red"}


@dataclass(frozen=True)
class Heading:
    text: str
    level: int = 2


@dataclass(frozen=True)
class Bullets:
    items: Sequence[str]


@dataclass(frozen=True)
class Table:
    headers: Sequence[str]
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True)
class Listing:
    """Preformatted text under a title."""

    title: str
    text: str
    language: str = "text"


@dataclass(frozen=True)
class SideBySide:
    """Python on the left, and TLA+ on the right."""

    left: Sequence[Listing]
    right: Sequence[Listing]


Block = str | Heading | Bullets | Table | Listing | SideBySide
"""A string is a paragraph."""


def run_table(steps: Sequence[Mapping[str, object]]) -> Block:
    """Show a run whose steps have the same keys. A run without steps is its first state."""
    return Table(list(steps[0]), [list(map(str, step.values())) for step in steps]) if steps else "the first state"


def to_markdown(blocks: Iterable[Block]) -> str:
    return "\n\n".join(map(_markdown, blocks)) + "\n"


def _markdown(block: Block) -> str:
    match block:
        case Heading(text, level):
            return f"{'#' * level} {text}"
        case Bullets(items):
            return "\n".join(f"* {item}" for item in items)
        case Table(headers, rows):
            return markdown_table(headers, ([cell.replace("|", "\\|") for cell in row] for row in rows))
        case Listing(title, text, language):
            return f"<b>{html.escape(title)}</b>\n\n````{language}\n{text}\n````"
        case SideBySide(left, right):  # GitHub reads Markdown within HTML only between blank lines.
            cells = "".join(f'<td valign="top">\n\n{to_markdown(side)}\n</td>' for side in (left, right))
            return f"<table><tr>{cells}</tr></table>"
    return block


def print_blocks(console: Console, blocks: Iterable[Block]) -> None:
    for block in blocks:
        match block:
            case Heading(text):
                console.print(Text(text, "bold underline"))
            case Bullets(items):
                console.print("\n".join(f"* {item}" for item in items), soft_wrap=True)
            case Table(headers, rows):
                console.print(table("", headers, rows))
            case Listing():
                console.print(_styled([block]), soft_wrap=True)
            case SideBySide(left, right):
                columns = RichTable(show_header=False, expand=True)
                columns.add_column(ratio=1, overflow="fold")
                columns.add_column(ratio=1, overflow="fold")
                columns.add_row(_styled(left), _styled(right))
                console.print(columns)
            case _:
                console.print(block, soft_wrap=True)
        console.print()


def _styled(listings: Iterable[Listing]) -> Text:
    lines = []
    for listing in listings:
        styles = _DIFF_STYLES if listing.language == "diff" else {}
        lines += [
            Text(listing.title, "bold"),
            *(Text(line, styles.get(line[:1], "")) for line in listing.text.split("\n")),
        ]
        lines.append(Text())
    return Text("\n").join(lines[:-1])
