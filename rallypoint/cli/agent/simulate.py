"""``rallypoint simulate``: a campaign of random jobs under simulation, on all processors."""

from __future__ import annotations

import gc
import os
import secrets
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import click

from rallypoint.cli.shared.options import json_option, number_option, write_json, write_text
from rallypoint.cli.shared.progress import activity
from rallypoint.model.text import printable
from rallypoint.model.verdicts import HOLDS
from rallypoint.testing.agent.campaign import BACKEND_ORDER, Batch, plan_batches, play_batch, shrink_simulated
from rallypoint.testing.agent.simulation.cluster import BACKENDS, installed_program
from rallypoint.testing.agent.simulation.probes import install_probes
from rallypoint.testing.invariants.definition import Kind
from rallypoint.testing.processes.parallel import compute_in_forks
from rallypoint.testing.results import Result, Violation, describe_count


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
    The exit code is 0 if all invariants hold, 2 if one of the processes dies, and else 1.
    """
    seed = secrets.randbelow(10**9) if seed is None else seed
    click.echo(f"{describe_count(jobs, 'simulated jobs')} with --seed {seed}")
    install_probes(installed_program())
    gc.freeze()
    # The small jobs come first, because they find the most in a given time.
    total = _run_campaign(plan_batches(jobs, seed, backends or BACKEND_ORDER)[::-1], processes, save)
    counts = Counter(map(_name, total.violations))
    for violation in _shrink_shortest(total.violations, processes, save):
        affected = describe_count(counts[_name(violation)], "jobs")
        where = f"{violation.invariant} on {violation.schedule.job.backend}, in {affected}"
        click.echo(printable(f"{where}: {violation.evidence}\n  rallypoint replay {_file(violation, save)}", "\n"))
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


def _run_campaign(batches: Sequence[Batch], processes: int, folder: Path) -> Result:
    """Return the sum of the batches' results. It does not depend on the order in which they end."""
    results: dict[int, Result] = {}
    planned, done, violated = sum(batch.jobs for batch in batches), 0, 0
    with activity("running jobs") as show, closing(compute_in_forks(play_batch, batches, processes)) as completed:
        for index, result in completed:
            results[index] = result
            for violation in result.violations:  # An interrupted campaign keeps what it has found.
                _save(violation, folder)
            done, violated = done + batches[index].jobs, violated + len(result.violations)
            show(f"{done:,} of {describe_count(planned, 'jobs')}, {violated} violated")
    return sum((results[index] for index in sorted(results)), Result())


def _shrink_shortest(violations: Sequence[Violation], processes: int, folder: Path) -> list[Violation]:
    """Shrink and save the shortest violation of each invariant on each backend."""
    by_length = sorted(violations, key=lambda violation: len(violation.schedule.steps), reverse=True)
    shortest = list({_name(violation): violation for violation in by_length}.values())
    with activity("shrinking"), closing(compute_in_forks(shrink_simulated, shortest, processes)) as completed:
        for index, violation in completed:
            shortest[index] = violation
            _save(violation, folder)
    return shortest


def _name(violation: Violation) -> str:
    return f"{violation.schedule.job.backend}-{violation.invariant}"


def _file(violation: Violation, folder: Path) -> Path:
    return folder / f"{_name(violation)}.json"


def _save(violation: Violation, folder: Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError:
        click.echo(f"schedule: {violation.schedule.dumps()}")
    write_text(_file(violation, folder), f"{violation.schedule.dumps()}\n", "the schedule")
