"""Plays many simulated jobs on all processors, and sums up what they have found."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle, islice
from typing import Any, ClassVar, NamedTuple

from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.testing.choices import RandomChoices
from rallypoint.testing.cluster import JobSpec
from rallypoint.testing.coverage import Coverage
from rallypoint.testing.generator import MOVES_PER_JOB, JobGenerator
from rallypoint.testing.promises import Tally
from rallypoint.testing.run import JobRun, Violation, replay, shrink
from rallypoint.testing.schedule import Finish, Schedule, Settle, Step
from rallypoint.testing.search import Search, SearchedRun
from rallypoint.testing.simulation import BACKENDS, Program, SimulatedCluster
from rallypoint.testing.simulation.cluster import installed_program
from rallypoint.testing.simulation.sites import request_sites
from rallypoint.tla.tools.trace_job import AgentTrace, parse_trace

BATCH_JOBS = 150
"""A search learns only from its own batch, and a batch uses only one processor."""
FOLLOW_UP_PERIOD = 4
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
    coverage: Coverage = field(default_factory=Coverage)

    def __add__(self, other: Result) -> Result:
        return Result(
            self.counts + other.counts,
            self.violations + other.violations,
            self.seconds + other.seconds,
            self.traces + other.traces,
            self.tally + other.tally,
            self.coverage + other.coverage,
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
        for backend, total in Counter(islice(cycle(backends), count)).items():
            for done in range(0, total, limit):
                batches.append(Batch(backend, min(limit, total - done), first_seed + len(batches), shape))
    return batches


class _BatchJob(JobGenerator):
    is_traced: ClassVar[bool]
    violation: Violation | None = None
    cluster: SimulatedCluster
    run: SearchedRun

    def create_cluster(self, job: JobSpec) -> SimulatedCluster:
        cluster = SimulatedCluster(job, self.program)
        self.traces = cluster.record_traces() if self.is_traced else {}
        return cluster

    def create_run(self) -> SearchedRun:
        return SearchedRun(self.cluster, only=self.only)

    def report(self, violation: Violation) -> None:
        self.violation = violation

    def end_job(self) -> None:
        """The end of the training becomes a step of the schedule, so that a follow-up can strike after it."""
        self._perform_and_check([Settle(), Finish()])
        super().end_job()

    def play_schedule(self, schedule: Schedule) -> None:
        with self.create_cluster(schedule.job) as self.cluster:
            self.run = self.create_run()
            self._perform_and_check(schedule.steps)
            self.end_job()

    def _perform_and_check(self, steps: Sequence[Step]) -> None:
        for step in steps:
            if not self.has_failed:
                self.run.perform(step)
                self.check_promises()


def play_batch(
    batch: Batch, program: Program | None = None, on_success: Callable[[JobRun], object] | None = None
) -> Result:
    """Play all jobs of a batch, also after a violation."""
    started, seed = time.process_time(), f"{batch.seed} {batch.backend}"
    attributes = {**SHAPES[batch.shape], "backend": batch.backend, "program": program, "is_traced": batch.is_traced}
    generator: type[_BatchJob] = type("Job", (_BatchJob,), attributes)
    request_sites(batch.backend, program)  # It plays a job once in each process, which the search must not count.
    search = Search(program or installed_program(), seed, generator.faults)
    result = Result(coverage=search.coverage)
    for number in range(1, batch.jobs + 1):
        job = generator(RandomChoices(f"{seed} {number}"))
        if number % FOLLOW_UP_PERIOD == 0 and (follow_up := search.draw_follow_up()):
            job.play_schedule(follow_up)
        else:
            job.play(MOVES_PER_SIMPLE_JOB if batch.shape == "simple" else MOVES_PER_JOB)
        search.learn(job.run, has_failed=job.has_failed)
        result.counts.update({**job.run.counts, "simulated seconds": round(job.cluster.now)})
        result.tally += job.run.history.ledger.tally
        if job.traces:
            title, texts = f"job {number} on {batch.backend}", job.traces.items()
            result.traces.append([parse_trace(f"{title}, node {node}", bytes(text)) for node, text in texts])
        if job.violation is not None:
            result.violations.append(job.violation)
        elif on_success is not None:
            on_success(job.run)
    result.seconds = time.process_time() - started
    return result


def simulate(schedule: Schedule, program: Program | None = None) -> Violation | None:
    """Play one schedule under simulation, and return its first violation."""
    return replay(schedule, SimulatedCluster(schedule.job, program))[1]


def shrink_simulated(violation: Violation, program: Program | None = None) -> Violation:
    return shrink(violation, partial(simulate, program=program), SHRINK_SEEDS)
