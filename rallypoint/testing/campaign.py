"""Plays many simulated jobs on all processors, and sums up what they have found."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.testing.choices import RandomChoices
from rallypoint.testing.cluster import Cluster, JobSpec
from rallypoint.testing.generator import MOVES_PER_JOB, JobGenerator
from rallypoint.testing.promises import Tally
from rallypoint.testing.run import JobRun, Violation, replay, shrink
from rallypoint.testing.schedule import Schedule
from rallypoint.testing.simulation import BACKENDS, Program, SimulatedCluster
from rallypoint.testing.simulation.cluster import installed_program
from rallypoint.tla.tools.trace_job import AgentTrace, parse_trace

BATCH_JOBS = 50
SHRINK_SEEDS = 3
SHAPES: Mapping[str, Mapping[str, Any]] = {
    "small": {},
    "simple": {},
    "large": {"min_size": 17, "max_nodes": 24},
    "long": {"max_nodes": 3, "idle_s": 7500},
}
"""The attributes of the machine for each kind of job. From 17 nodes on, the dynamic protocol writes in batches."""
MOVES_PER_SIMPLE_JOB = 1
"""The strictest invariants apply only while nothing else disturbs a job, which is rare after several steps."""
BACKEND_ORDER = tuple(BACKENDS[index] for index in (0, 1, 0, 1, 2, 0, 1, 3, 0, 1, 0, 1, 0, 0, 1, 0, 0, 1, 0, 0))
"""The two recommended backends get nine jobs in ten."""


class Batch(NamedTuple):
    """Jobs that one process plays in a row."""

    backend: str
    jobs: int
    seed: int
    shape: str = "small"
    is_traced: bool = False


@dataclass
class Result:
    """What was played, and all violations. ``seconds`` are those of the processor."""

    counts: Counter[str] = field(default_factory=Counter)
    violations: list[Violation] = field(default_factory=list)
    seconds: float = 0.0
    traces: list[list[AgentTrace]] = field(default_factory=list)
    """The traces of each job of a traced batch."""
    tally: Tally = field(default_factory=Tally)

    def __add__(self, other: Result) -> Result:
        return Result(
            self.counts + other.counts,
            self.violations + other.violations,
            self.seconds + other.seconds,
            self.traces + other.traces,
            self.tally + other.tally,
        )

    @property
    def verdict(self) -> str:
        return VIOLATED if self.violations else HOLDS if self.counts["rounds"] else NOT_CHECKED

    @property
    def size(self) -> str:
        return ", ".join(f"{count:,} {name}" for name, count in self.counts.items())


def plan_batches(jobs: int, seed: int, backends: Sequence[str] = BACKEND_ORDER) -> list[Batch]:
    """Of 1,000 jobs, 500 are simple, 10 are large, and one lasts for hours."""
    batches: list[Batch] = []
    first_seed = seed * 1_000_003 % 1_000_000_007  # Otherwise neighbouring seeds would share most of their batches.
    shapes = ("long", 0.001, 2), ("large", 0.01, 5), ("simple", 0.5, BATCH_JOBS), ("small", 1, BATCH_JOBS)
    for shape, share, limit in shapes:
        count = int(share * jobs) if shape != "small" else jobs - sum(batch.jobs for batch in batches)
        size = min(limit, count // len(backends) + 1)
        for index, done in enumerate(range(0, count, size)):
            backend = backends[index % len(backends)]
            batches.append(Batch(backend, min(size, count - done), first_seed + len(batches), shape))
    return batches


def play_batch(
    batch: Batch, program: Program | None = None, on_success: Callable[[JobRun], object] | None = None
) -> Result:
    """Play all jobs of a batch, also after a violation."""
    result, started = Result(), time.process_time()
    known_options = (program or installed_program()).module("rallypoint.impl.core.options").OPTION_TABLE

    class Generator(JobGenerator):
        def draw_conf(self) -> dict[str, str]:
            conf = super().draw_conf()  # An earlier release may not know all options.
            return {name: value for name, value in conf.items() if name in (*known_options, "join_timeout")}

        def create_cluster(self, job: JobSpec) -> Cluster:
            cluster = SimulatedCluster(job, program)
            self.traces = cluster.record_traces() if batch.is_traced else {}
            return cluster

        def report(self, violation: Violation) -> None:
            result.violations.append(violation)

    for name, value in {**SHAPES[batch.shape], "backend": batch.backend, "program": program}.items():
        setattr(Generator, name, value)
    for number in range(1, batch.jobs + 1):
        job = Generator(RandomChoices(f"{batch.seed} {batch.backend} {number}"))
        job.play(MOVES_PER_SIMPLE_JOB if batch.shape == "simple" else MOVES_PER_JOB)
        result.counts.update({**job.run.counts, "simulated seconds": round(job.cluster.now)})
        result.tally += job.run.history.ledger.tally
        if job.traces:
            title = f"job {number} on {batch.backend}"
            result.traces.append(
                [parse_trace(f"{title}, node {node}", bytes(text)) for node, text in job.traces.items()]
            )
        if on_success is not None and not job.has_failed:
            on_success(job.run)
    result.seconds = time.process_time() - started
    return result


def simulate(schedule: Schedule, program: Program | None = None) -> Violation | None:
    """Play one schedule under simulation, and return its first violation."""
    return replay(schedule, SimulatedCluster(schedule.job, program))[1]


def shrink_simulated(violation: Violation, program: Program | None = None) -> Violation:
    return shrink(violation, partial(simulate, program=program), SHRINK_SEEDS)
