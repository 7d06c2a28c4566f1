"""``rallypoint conform``: PyTorch's own rendezvous tests, on PyTorch's modules and on ours, as a record."""

from __future__ import annotations

from datetime import datetime, timezone
from pathlib import Path

import click
from rich.console import Console
from rich.text import Text

from rallypoint.cli.conform.apis import FILES
from rallypoint.cli.conform.child import OURS, UPSTREAM
from rallypoint.cli.conform.machine import describe_machine
from rallypoint.cli.conform.npu import find_npu
from rallypoint.cli.conform.plain import run_unittest, show_autoload
from rallypoint.cli.conform.record import record_text
from rallypoint.cli.conform.report import Report, as_json, cell, conclusion, failures, heads
from rallypoint.cli.conform.run import Run, differences, running
from rallypoint.cli.conform.stored import load_report
from rallypoint.cli.conform.tests import TestFile, find_tests
from rallypoint.cli.conform.words import LANGUAGES, Words
from rallypoint.cli.shared.console import coloured, table, wide_console
from rallypoint.cli.shared.options import FILE, FOLDER, file_option, json_option, write_json, write_text
from rallypoint.cli.shared.progress import activity
from rallypoint.model.text import printable
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED


@click.command("conform")
@click.option(
    "--tests",
    type=FOLDER,
    help="A checkout of PyTorch, or its folder test/distributed/elastic/rendezvous.",
)
@click.option("--dynamic", is_flag=True, help="Also run dynamic_rendezvous_test.py, which tests only PyTorch's code.")
@click.option(
    "--include",
    multiple=True,
    type=FILE,
    help="Add the results in this file, which --json wrote for another version. Repeat it for several files.",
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
def command(
    tests: Path | None,
    lang: str,
    record: Path | None,
    json_file: Path | None,
    include: tuple[Path, ...] = (),
    dynamic: bool = False,
) -> int:
    """Run PyTorch's own rendezvous tests on PyTorch's etcd modules and on rallypoint's.

    You provide the test files, best those of the installed torch's version. Each file runs on both sides, and if
    torch_npu is installed, also with it. For each failure you see the reason: the tested modules, a bug in the test, or
    the environment. With --include, one record covers several versions, and --tests may be left out.

    The exit code is 0 if everything holds, and 1 if not, or if only some of the official tests are there.
    """
    console, words = wide_console(), Words(lang)
    if tests is None and (json_file or not include):
        raise click.UsageError("Missing option '--tests'.")
    reports = [load_report(path) for path in include]
    if tests is not None:
        reports.append(_run_all(find_tests(tests, dynamic=dynamic), console))
    for report in reports:
        _print(report, words, console)
    write_json(json_file, as_json(reports[-1]))
    if record:
        write_text(record, record_text(reports, words), "the record")
    return 0 if all(report.holds for report in reports) else 1


def _print(report: Report, words: Words, console: Console) -> None:
    rows = [(it.name, *(coloured(_colour(run), cell(run, words)) for run in report.runs_of(it))) for it in report.files]
    console.print(table(printable(report.versions), heads(words), rows))
    for line in (*failures(report, words), *map(words.difference, differences(report.runs))):
        console.print(line, soft_wrap=True)
    console.print(printable(report.npu.text))
    for line in conclusion(report, words):
        console.print(Text(printable(line), "bold green" if report.holds else "bold red"), soft_wrap=True)


def _colour(run: Run) -> str:
    """Return the verdict in whose colour a cell is shown. A run with a failed test never has that of "holds"."""
    return NOT_CHECKED if run.verdict == HOLDS and run.ok < run.ran else run.verdict


def _run_all(files: list[TestFile], console: Console) -> Report:
    """Run each file on both sides at the same time: all files without torch_npu first, and then with it."""
    runs: list[Run] = []
    with activity("looking for torch_npu, and for CANN or its emulation") as show:
        npu = find_npu()
        for loaded in (None, npu):
            for file in files:
                show(f"{file.name}{', with torch_npu' if loaded else ''}")
                with running(file, UPSTREAM, loaded) as upstream, running(file, OURS, loaded) as ours:
                    runs += [upstream(), ours()]
                for one in runs[-2:] if npu.installed or not loaded else ():
                    what = f"{file.name}, {one.side}, {'with' if loaded else 'without'} torch_npu"
                    console.print(f"{what}: {cell(one, Words('en'))}, {one.seconds:.0f} s")
        show("the official tests once more, by python -m unittest")
        official = [file for file in files if file.path.stem in FILES]
        transcripts = [show_autoload(official[0], npu)] if official and npu.environment else []
        transcripts += [run_unittest(file, npu) for file in official]
    date = datetime.now(timezone.utc).strftime("%Y-%m-%d")
    return Report(files, runs, npu, describe_machine(npu), date, transcripts)
