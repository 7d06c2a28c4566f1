"""How ``rallypoint replay`` runs a whole job."""

from __future__ import annotations

import shlex
import time
from typing import Any

import click

from rallypoint.model.errors import UnusableError
from rallypoint.model.text import printable
from rallypoint.testing.agent.real import RealCluster
from rallypoint.testing.agent.run import replay
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.cluster import ClusterError, Fault
from rallypoint.testing.schedule import Schedule


def replay_job(schedule: Schedule, launcher: str, endpoint: str, device: str) -> tuple[str, dict[str, Any]]:
    """Return the size of the job, and the result for ``--json``."""
    job, started = schedule.job, time.monotonic()
    try:
        cluster = (
            SimulatedCluster(job)
            if schedule.is_simulated
            else RealCluster(job, shlex.split(launcher), endpoint, device)
        )
        run, violation = replay(schedule, cluster)
    except (ClusterError, ValueError) as error:
        raise UnusableError("cannot run the schedule", str(error), "correct it, or run `rallypoint doctor`") from error
    click.echo(printable(run.cluster.timeline(), "\n"))
    named = {step.node for step in run.schedule.steps if isinstance(step, Fault) and step.node}
    for name in sorted(named - run.history.nodes.keys()):
        click.echo(f"skipped the faults of {name!r}: no node of that name has started")
    result = run.result()
    found = {
        "verdict": result.verdict_of_only(schedule.only),
        "failure": str(violation) if violation else None,
        "seconds": time.monotonic() - started,
    }
    traps = sum(incident.fault.at_request > 0 for incident in run.history.incidents)
    counts = {**run.counts, "events": len(run.history.incidents), "traps": traps}
    return result.size, {**found, "counts": counts}
