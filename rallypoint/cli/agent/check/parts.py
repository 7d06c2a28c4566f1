"""What whole jobs add to the parts of ``rallypoint check``."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from rallypoint.cli.agent.check.live import check_torchrun, check_whole_jobs
from rallypoint.cli.agent.check.simulation import check_simulation
from rallypoint.cli.check.rows import Row
from rallypoint.cli.check.tasks import (
    Options,
    Part,
    Priority,
    Task,
    find_etcd_version,
    not_checked,
    subject_of_backend,
)
from rallypoint.spec.agent.protocols import JOB
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.processes import network


def plan_live(options: Options) -> Iterator[Task | Row]:
    """Yield the whole jobs of the part "live"."""
    if no_network := network.why_unavailable():
        yield not_checked("live", "whole torchrun jobs", no_network, JOB.title)
    else:
        run = partial(check_whole_jobs, list(PROTOCOLS), max(2, options.examples // 5), options.seed, options.devices)
        yield Task("live jobs", run, "live", priority=Priority.LONG)


def _plan_simulation(options: Options) -> Iterator[Task]:
    for backends_of_task in (("rallypoint-c10d", "rallypoint-etcd-v2"), ("rallypoint-etcd3", "rallypoint-etcd")):
        run = partial(check_simulation, backends_of_task, options.examples, options.seed)
        name = f"simulated jobs on {' and '.join(backends_of_task)}"
        yield Task(name, run, "simulation", JOB.title, Priority.LONG)


def _plan_torchrun(options: Options) -> Iterator[Task | Row]:
    no_network = network.why_unavailable()
    if no_network:
        yield not_checked("torchrun", "a job on rallypoint-c10d", no_network, subject_of_backend("rallypoint-c10d"))
    yield Task("torchrun", partial(check_torchrun, options.devices, no_network), "torchrun", priority=Priority.LONG)


PARTS = {
    "simulation": Part(_plan_simulation),
    "torchrun": Part(_plan_torchrun, find_etcd_version, uses_devices=True),
}
