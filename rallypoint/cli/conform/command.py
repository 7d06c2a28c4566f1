"""``rallypoint conform``: PyTorch's own rendezvous tests, on PyTorch's modules and on ours, as a record."""

from __future__ import annotations

from datetime import datetime, timezone
from pathlib import Path

import click
from rich.console import Console
from rich.text import Text

from rallypoint.cli.conform.child import OURS, UPSTREAM
from rallypoint.cli.conform.npu import find_npu
from rallypoint.cli.conform.record import paragraphs
from rallypoint.cli.conform.report import Report, as_json, cell, conclusion, failures, heads
from rallypoint.cli.conform.run import Run, differences, running
from rallypoint.cli.conform.tests import TestFile, find_tests
from rallypoint.cli.conform.words import LANGUAGES, Words
from rallypoint.cli.shared.console import coloured, table, wide_console
from rallypoint.cli.shared.facts import facts
from rallypoint.cli.shared.options import FOLDER, file_option, json_option, write_json, write_text


@click.command("conform")
@click.option(
    "--tests",
    required=True,
    type=FOLDER,
    help="A checkout of PyTorch, or its folder test/distributed/elastic/rendezvous.",
)
@click.option(
    "--lang",
    type=click.Choice(LANGUAGES),
    default="en",
    show_default=True,
    help="Language of the table and the record.",
)
@file_option("--record", "record", "Write a Markdown record to this file too.")
@json_option
def command(tests: Path, lang: str, record: Path | None, json_file: Path | None) -> int:
    """Run PyTorch's own rendezvous tests on PyTorch's etcd modules and on rallypoint's.

    You provide the test files, best those of the installed torch's version. Each file runs on both sides, and if
    torch_npu is installed, also with it. For each failure you see the reason: the tested modules, a bug in the test, or
    the environment. The exit code is 0 if everything that could run holds, else 1.
    """
    console, words = wide_console(), Words(lang)
    report = _run(find_tests(tests), console)
    rows = [(it.name, *(coloured(run.verdict, cell(run, words)) for run in report.runs_of(it))) for it in report.files]
    console.print(table("rallypoint conform", heads(words), rows))
    for line in (*failures(report, words), *map(words.difference, differences(report.runs))):
        console.print(line, soft_wrap=True)
    console.print(report.npu.text)
    for line in conclusion(report, words):
        console.print(Text(line, "bold green" if report.holds else "bold red"), soft_wrap=True)
    write_json(json_file, as_json(report))
    if record:
        write_text(record, "\n\n".join(paragraphs(report, words)) + "\n", "the record")
    return 0 if report.holds else 1


def _run(files: list[TestFile], console: Console) -> Report:
    """Both sides of one file at a time, all files first without and then with torch_npu."""
    runs: list[Run] = []
    with console.status("looking for torch_npu, and for CANN or its emulation") as status:
        npu = find_npu()
        for loaded in (None, npu):
            for file in files:
                status.update(Text(f"{file.name}{', with torch_npu' if loaded else ''}"))
                with running(file, UPSTREAM, loaded) as upstream, running(file, OURS, loaded) as ours:
                    runs += [upstream(), ours()]
                for one in runs[-2:] if npu.installed or not loaded else ():
                    what = f"{file.name}, {one.side}, {'with' if loaded else 'without'} torch_npu"
                    console.print(f"{one.verdict}: {what}: {one.ok} of {one.ran} ok, {one.seconds:.0f} s")
    return Report(files, runs, npu, facts(), datetime.now(timezone.utc).strftime("%Y-%m-%d"))
