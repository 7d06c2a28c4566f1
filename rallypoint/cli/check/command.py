"""``rallypoint check``: runs the parts that ``parts.py`` lists side by side, and reports them in one table."""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

import click
from rich.console import Console
from rich.text import Text

from rallypoint.cli.check.devices import Devices, describe_duration, find_devices, time_first_group
from rallypoint.cli.check.parts import PARTS
from rallypoint.cli.check.proof_cache import REUSED
from rallypoint.cli.check.report import page
from rallypoint.cli.check.rows import KINDS, Checked, Row, join, run_part
from rallypoint.cli.check.summary import headline, summary_table, verdict_line
from rallypoint.cli.check.tasks import Options, Part, Task
from rallypoint.cli.shared.console import coloured, table, wide_console
from rallypoint.cli.shared.options import file_option, json_option, number_option, write_json, write_text
from rallypoint.cli.shared.progress import activity
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED
from rallypoint.testing.handlers.machines import MACHINES
from rallypoint.testing.processes.parallel import IDLE_SHARES_FACTOR, NoResultError, run_as_completed

BASE_TIMEOUT_S = 3600.0
PROCESSORS = os.cpu_count() or 1
BOUNDARY = (
    (
        "proved",
        "for any number of our nodes and of faults, the TLA+ specification of each protocol gives unique and dense "
        "ranks and one world size within the bounds; so do tla/Meeting.tla and, while the store is not lost, the "
        "batches; tla/agent/Job.tla gives the workers such ranks. This trusts SANY, z3 and our translator",
    ),
    (
        "exhaustive",
        "the protocols and the job, at small sizes: every reachable state and labelled edge of the model and of the "
        "TLA+ specification; and each step is a step of Meeting, in the configurations named x-meeting",
    ),
    ("sampled", "the random jobs that were generated, simulated or on this machine's processes and this etcd"),
    (
        "assumed",
        "etcd is linearizable for the requests we send; for progress, but not for safety, a lease expires only if its "
        "process has died or is paused for longer than a TTL; a creation of the backend's state that is "
        "delayed does not outlive the state that was created meanwhile",
    ),
)
NOT_CHECKED_EVER = (
    "most configurations that are marked full, and those marked long (`rallypoint tlc --long` runs all); "
    "the other properties with more nodes or faults than stated; etcd clusters; other versions of torch"
)


@click.command("check")
@click.option(
    "--only",
    multiple=True,
    type=click.Choice(sorted(PARTS), case_sensitive=False),
    help="Run only this part. Repeat the option for several parts.",
)
@number_option("--examples", 5, None, "Number of random jobs for each backend.", default=20)
@click.option("--seed", type=int, default=0, show_default=True, help="The same seed gives the same random jobs.")
@click.option(
    "--device", type=click.Choice(["cpu", "npu"]), default="cpu", show_default=True, help="What the workers use."
)
@number_option("--nproc", 1, 64, "Number of NPUs to use.  [default: all visible ones, or 8 emulated ones]")
@file_option("--html", "html_file", "Write all results to one HTML page. It needs no network.")
@click.option("--verbose", is_flag=True, help="Also print a table of all single checks.")
@json_option
def command(
    only: tuple[str, ...],
    examples: int,
    seed: int,
    device: str,
    nproc: int | None,
    html_file: Path | None,
    json_file: Path | None,
    verbose: bool,
) -> int:
    """Check the model, the TLA+ specification, and real jobs on a real etcd and a real TCPStore.

    This searches the model, runs TLC, and compares both state graphs. It starts torchrun jobs, and runs random jobs
    with real processes and faults. With --device npu, the workers also communicate by hccl: on real NPUs if there
    are any, else on an emulation of CANN. The report says which.

    It begins with the etcd rendezvous, and prints each verdict as it arrives.

    The exit code is 0 only if every check holds. A check that cannot run on this machine is "not checked", and makes
    the exit code 1. Use --only to leave its part out.
    """
    gc.freeze()  # Otherwise the model's searches make the garbage collector walk through torch again and again.
    console = wide_console()
    parts = {name: part for name, part in PARTS.items() if name in only or not only}
    tools = {tool: version for part in parts.values() for tool, version in part.find_tools().items()}
    devices = find_devices(device, nproc)
    console.print(devices.text)
    started = time.monotonic()
    options = Options(examples, seed, devices)
    if device == "npu":
        _try_npus(parts, options, console)
    planned = [step for part in parts.values() for step in part.plan(options)]
    timeout_s = (BASE_TIMEOUT_S + 120 * examples) * devices.slowdown
    results = _run_tasks([step for step in planned if isinstance(step, Task)], timeout_s, console)
    checked = join([*results, Checked([step for step in planned if isinstance(step, Row)])])
    rows = checked.rows
    tools |= checked.tools
    boundary = _boundary(rows, devices, left_out=[name for name in PARTS if name not in parts])

    if verbose:
        cells = [(row.part, row.what, row.size, coloured(row.verdict), row.seconds) for row in rows]
        console.print(table("all checks", ("part", "what was checked", "size", "verdict", "seconds"), cells))
    console.print(summary_table(rows))
    console.print("; ".join([devices.text, *(f"{tool} {tools[tool]}" for tool in ("etcd", "TLC") if tool in tools)]))
    _print_failures(rows, console)
    for word, meaning in boundary.items():
        console.print(Text.assemble((f"{word}: ", "bold"), meaning))
    holds = bool(rows) and all(row.verdict == HOLDS for row in rows)
    console.print(Text(f"{headline(rows)}, {time.monotonic() - started:.0f} s", "bold green" if holds else "bold red"))

    if html_file:
        write_text(html_file, page(rows, boundary, {**tools, "devices": devices.text}, checked.seen), "the page")
    report = {"holds": holds, "parts": list(parts), "tools": tools, "checks": [asdict(row) for row in rows]}
    write_json(json_file, {**report, "boundary": boundary, "devices": devices.text})
    return 0 if holds else 1


def _try_npus(parts: Mapping[str, Part], options: Options, console: Console) -> None:
    """Form a plain group if a part needs the NPUs, and say what its time means. Raises UnusableError."""
    if not (users := [name for name, part in parts.items() if part.uses_devices]):
        return
    group_s, count = time_first_group(options.devices), options.devices.members
    console.print(f"A plain hccl group of size {count} has formed in {group_s:.0f} s.")
    if "stateful" in users:
        processes = IDLE_SHARES_FACTOR * PROCESSORS
        console.print(describe_duration(MACHINES.values(), options.machine_examples, group_s, count, processes))
        if others := [name for name in users if name != "stateful"]:
            console.print(f"The jobs of {' and '.join(others)} need the same NPUs, so their time comes on top.")


def _boundary(rows: Sequence[Row], devices: Devices, left_out: Sequence[str]) -> dict[str, str]:
    """Return the scope of the results. It claims nothing for a kind of check that has not run."""
    ran = {KINDS[row.part].scope for row in rows if row.verdict not in (NOT_CHECKED, HARNESS_FAILED)}
    boundary = {word: meaning if word in (*ran, "assumed") else NOT_CHECKED for word, meaning in BOUNDARY}
    if reused := sum(REUSED in row.size for row in rows):
        boundary["proved"] += f". {reused} of these claims were {REUSED}; `rallypoint prove` always proves anew"
    unchecked = [f"the parts that --only leaves out ({', '.join(left_out)})"] if left_out else []
    unchecked += [row.what for row in rows if row.verdict == NOT_CHECKED]
    return {**boundary, "not checked": "; ".join([*unchecked, devices.not_checked, NOT_CHECKED_EVER])}


def _run_tasks(tasks: Sequence[Task], timeout_s: float, console: Console) -> list[Checked]:
    """Print the verdict of each task as it arrives, and return the results in the order in which the tasks start."""
    tasks = sorted(tasks, key=lambda task: task.priority)
    results: dict[int, Checked] = {}

    def describe_progress() -> str:
        waiting = [f"waiting for {task.name}" for index, task in enumerate(tasks) if index not in results]
        return ", ".join([f"{len(results)} of {len(tasks)} done", *waiting[:1]])

    runs = [task.run for task in tasks]
    idle = [task.run for task in tasks if task.kind == "live"]  # Real nodes wait for five sixths of their time.
    completed = run_as_completed(run_part, runs, timeout_s, PROCESSORS, forked=runs, idle=idle)
    with activity(describe_progress()) as show, closing(completed):
        for index, result in completed:
            if isinstance(result, tuple):
                raise UnusableError(*result)
            results[index] = result if isinstance(result, Checked) else _failed_task(tasks[index], result)
            console.print(verdict_line(tasks[index].name, results[index].rows))
            _print_failures(results[index].rows, console)
            show(describe_progress())
    return [results[index] for index in range(len(tasks))]


def _print_failures(rows: Sequence[Row], console: Console) -> None:
    for row in rows:
        if row.verdict != HOLDS:
            console.print(f"{row.verdict}: {row.part}, {row.what}: {row.detail}")


def _failed_task(task: Task, error: NoResultError) -> Checked:
    """Return the row that stands in for all rows of a task whose process has died."""
    detail = f"its process gave no result ({error.where}); {error.todo}"
    return Checked([Row(task.kind, f"the part {task.name!r}", "", HARNESS_FAILED, detail=detail, subject=task.subject)])
