"""Runs the review of a change, and prints its report."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from rallypoint.cli.check.rows import Row
from rallypoint.cli.shared.console import coloured, wide_console
from rallypoint.cli.shared.options import write_json, write_text
from rallypoint.cli.shared.progress import activity
from tools.review import document, report, since


def review_change(
    revision: str, markdown: Path | None, json_file: Path | None, accepted: Sequence[str], *, everything: bool
) -> int:
    """Return the exit code."""
    console = wide_console()

    def print_failure(row: Row) -> None:
        console.print(coloured(row.verdict, report.describe_failure(row)), soft_wrap=True)

    with activity("reading the changes") as show:
        reviewed = since.review_since(revision, show, print_failure, everything=everything, accepted=accepted)
    blocks = list(report.to_blocks(reviewed))
    document.print_blocks(console, blocks)
    console.print(report.summary(reviewed), style="bold green" if reviewed.holds else "bold red")
    if markdown:
        write_text(markdown, document.to_markdown(blocks), "the review")
    write_json(json_file, report.to_json(reviewed))
    return 0 if reviewed.holds else 1
