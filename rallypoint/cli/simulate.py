"""``rallypoint simulate``: a campaign of random jobs under simulation, on all processors."""

from __future__ import annotations

import gc
import multiprocessing
import os
import secrets
import signal
import time
from collections import Counter
from pathlib import Path

import click

from rallypoint.cli.shared.options import json_option, number_option, write_json, write_text
from rallypoint.model.text import printable
from rallypoint.model.verdicts import HOLDS
from rallypoint.testing.campaign import BACKEND_ORDER, plan_batches, play_batch, shrink_simulated
from rallypoint.testing.invariants.definition import Kind
from rallypoint.testing.results import Result, Violation, describe_count
from rallypoint.testing.simulation import BACKENDS
from rallypoint.testing.simulation.cluster import installed_program
from rallypoint.testing.simulation.probes import install_probes

PROGRESS_INTERVAL_S = 30


@click.command("simulate")
@number_option("--jobs", 1, None, "How many jobs to run.", default=1000)
@click.option("--seed", type=int, help="The same seed gives the same jobs. The default is a new one, which is printed.")
@click.option("--backend", "backends", multiple=True, type=click.Choice(BACKENDS), help="The default is all.")
@number_option("--processes", 1, None, "How many processors to use.", default=os.cpu_count() or 1)
@click.option(
    "--save",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path(".hypothesis", "schedules"),
    show_default=True,
    help="The folder for the schedules of failures.",
)
@json_option
def command(
    jobs: int, seed: int | None, backends: tuple[str, ...], processes: int, save: Path, json_file: Path | None
) -> int:
    """Run the real agent in random jobs on a simulated clock and network, inject faults, and check the invariants.

    For each invariant that is violated on a backend, the shortest job is shrunk and saved for `rallypoint replay`.
    The exit code is 0 if all invariants hold, else 1.
    """
    seed = secrets.randbelow(10**9) if seed is None else seed
    click.echo(f"{describe_count(jobs, 'simulated jobs')} with --seed {seed}")
    install_probes(installed_program())
    gc.freeze()
    total, shown_at = Result(), time.monotonic()
    with multiprocessing.get_context("fork").Pool(processes, _leave_signals_to_parent) as pool:
        # The small jobs come first, because they find the most in a given time.
        for result in pool.imap(play_batch, reversed(plan_batches(jobs, seed, backends or BACKEND_ORDER))):
            total += result
            for violation in result.violations:  # An interrupted campaign keeps what it has found.
                _save(violation, save / f"{_name(violation)}.json")
            if time.monotonic() > shown_at + PROGRESS_INTERVAL_S:
                click.echo(f"  {describe_count(total.counts['jobs'], 'jobs')}, {len(total.violations)} violated")
                shown_at = time.monotonic()
        by_length = sorted(total.violations, key=lambda violation: len(violation.schedule.steps), reverse=True)
        shortest = {_name(violation): violation for violation in by_length}
        counts = Counter(map(_name, total.violations))
        for violation in pool.imap(shrink_simulated, shortest.values()):
            file = save / f"{_name(violation)}.json"
            _save(violation, file)
            affected = describe_count(counts[_name(violation)], "jobs")
            where = f"{violation.invariant} on {violation.schedule.job.backend}, in {affected}"
            click.echo(printable(f"{where}: {violation.evidence}\n  rallypoint replay {file}", "\n"))
    click.echo(f"reached: {total.coverage}")
    parts = {kind: total.of_kind(kind) for kind in Kind}
    for kind, part in parts.items():
        violated = f" ({', '.join(part.findings)})" if part.violations else ""
        click.echo(f"{kind.value}s: {part.verdict}{violated}, {part.tally}")
    click.echo(f"{total.verdict}: {total.size}, {total.seconds:.0f} s of CPU")
    found = {"verdict": total.verdict, "seed": seed, "counts": dict(total.counts), "seconds": total.seconds}
    details = {"violations": dict(counts), "invariants": total.tally.as_json(), "coverage": total.coverage.as_json()}
    kinds = {kind.value: {"verdict": it.verdict, "invariants": list(it.tally.counts)} for kind, it in parts.items()}
    write_json(json_file, {**found, **details, "kinds": kinds})
    return int(total.verdict != HOLDS)


def _name(violation: Violation) -> str:
    return f"{violation.schedule.job.backend}-{violation.invariant}"


def _save(violation: Violation, file: Path) -> None:
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
    except OSError:
        click.echo(f"schedule: {violation.schedule.dumps()}")
    write_text(file, f"{violation.schedule.dumps()}\n", "the schedule")


def _leave_signals_to_parent() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
