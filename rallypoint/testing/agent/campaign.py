"""Plays many jobs, sums up their results, and shrinks what they find.

Simulated jobs compute, so they come in batches for one processor each. Real jobs mostly wait, so they run side by side.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import cycle, islice
from typing import Any, ClassVar, NamedTuple

from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.testing.agent.choices import RandomChoices
from rallypoint.testing.agent.generator import MOVES_PER_JOB, JobGenerator
from rallypoint.testing.agent.run import JobRun, replay, shrink
from rallypoint.testing.agent.search import Search, SearchedRun
from rallypoint.testing.agent.simulation.cluster import BACKENDS, SimulatedCluster, installed_program
from rallypoint.testing.agent.simulation.program import Program
from rallypoint.testing.agent.simulation.sites import request_sites
from rallypoint.testing.agent.target import Target
from rallypoint.testing.cluster import JobSpec
from rallypoint.testing.processes.parallel import run_in_forks
from rallypoint.testing.results import Result, Violation
from rallypoint.testing.schedule import Finish, Schedule, Settle
from rallypoint.tla.tools.agent.trace_job import parse_trace

BATCH_JOBS = 150
"""A search learns only from its own batch, and a batch uses only one processor."""
FOLLOW_UP_PERIOD = 4
END_OF_TRAINING = (Settle(), Finish())
"""These become steps of each simulated schedule, so that a follow-up can strike after them."""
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
REAL_JOBS_AT_ONCE = 3 * (os.cpu_count() or 1)
REAL_SHRINKING_S = 600.0


class Batch(NamedTuple):
    """Jobs that one process plays in a row."""

    backend: str
    jobs: int
    seed: int
    shape: str = "small"
    is_traced: bool = False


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
    cluster: SimulatedCluster
    run: SearchedRun

    def create_cluster(self, job: JobSpec) -> SimulatedCluster:
        cluster = SimulatedCluster(job, self.program)
        self.traces = cluster.record_traces() if self.is_traced else {}
        return cluster

    def create_run(self) -> SearchedRun:
        return SearchedRun(self.cluster, only=self.only)

    def report(self, violation: Violation) -> None:
        """The run has recorded it."""

    def end_job(self) -> None:
        for step in END_OF_TRAINING:
            if not self.has_failed:
                self.run.perform(step)
                self.check_promises()
        super().end_job()

    def play_schedule(self, schedule: Schedule) -> None:
        with self.create_cluster(schedule.job) as self.cluster:
            self.run = self.create_run()
            self.has_failed = self.run.play((*schedule.steps, *END_OF_TRAINING)) is not None


def play_batch(
    batch: Batch, program: Program | None = None, on_success: Callable[[JobRun], object] | None = None
) -> Result:
    """Play all jobs of a batch, also after a violation."""
    started, seed = time.process_time(), f"{batch.seed} {batch.backend}"
    attributes = {**SHAPES[batch.shape], "backend": batch.backend, "program": program, "is_traced": batch.is_traced}
    generator: type[_BatchJob] = type("Job", (_BatchJob,), attributes)
    request_sites(batch.backend, program)  # It plays a job once in each process, which the search must not count.
    search = Search(program or installed_program(), seed, generator.faults)
    result = Result()
    for number in range(1, batch.jobs + 1):
        job = generator(RandomChoices(f"{seed} {number}"))
        if number % FOLLOW_UP_PERIOD == 0 and (follow_up := search.draw_follow_up()):
            job.play_schedule(follow_up)
        else:
            job.play(MOVES_PER_SIMPLE_JOB if batch.shape == "simple" else MOVES_PER_JOB)
        search.learn(job.run, has_failed=job.has_failed)
        result += job.run.result()
        result.counts["simulated seconds"] += round(job.cluster.now)
        if job.traces:
            title, texts = f"job {number} on {batch.backend}", job.traces.items()
            result.traces.append([parse_trace(f"{title}, node {node}", bytes(text)) for node, text in texts])
        if on_success is not None and not job.has_failed:
            on_success(job.run)
    result.coverage, result.seconds = search.coverage, time.process_time() - started
    return result


def simulate(schedule: Schedule, program: Program | None = None) -> Violation | None:
    """Play one schedule under simulation, and return its first violation."""
    return replay(schedule, SimulatedCluster(schedule.job, program))[1]


def shrink_simulated(violation: Violation, program: Program | None = None) -> Violation:
    return shrink(violation, partial(simulate, program=program), SHRINK_SEEDS)


class _Task(NamedTuple):
    """Work on real jobs that one process does."""

    target: Target
    work: Callable[[], Result]

    def run(self) -> Result:
        try:
            return self.work()
        except UnusableError as error:
            return Result(unusable=str(error))


def search(
    targets: Sequence[Target],
    examples: int,
    seed: int,
    tell: Callable[[str], object] = str,
    scenarios: Callable[[Target], Iterable[Schedule]] = lambda target: (),
) -> dict[str, Result]:
    """Play the scenarios and so many random real jobs on each target, and return the results by backend.

    ``tell`` gets one line for each job, in the process that has played it.
    """
    started = time.monotonic()
    tasks: list[_Task] = []
    for target in targets:
        first_jobs = target.first_jobs()
        seeds = [f"{seed} {number}" for number in range(examples - len(first_jobs))]
        tasks += _plan_tasks(target, [*scenarios(target), *first_jobs, *seeds], tell)
    results = {target.backend: Result() for target in targets}
    _run_tasks(tasks, results)
    tasks = [
        _Task(target, partial(_shrink_real, target, violation, tell))
        for target in targets
        for violation in results[target.backend].findings.values()
    ]
    _run_tasks(tasks, results)
    for result in results.values():
        result.seconds = time.monotonic() - started
    return results


def summarize(results: Mapping[str, Result], tell: Callable[[str], object]) -> str:
    """Tell each result, and return the worst verdict."""
    for backend, result in results.items():
        tell(f"{backend}: {result.verdict}, {result.size}\n{result.tally}\n{result.failure}".strip())
    verdicts = (result.verdict for result in results.values())
    return max(verdicts, key=(HOLDS, NOT_CHECKED, HARNESS_FAILED, VIOLATED).index)


def _plan_tasks(target: Target, jobs: Sequence[Schedule | str], tell: Callable[[str], object]) -> list[_Task]:
    def play(number: int, job: Schedule | str) -> Result:
        result = target.play(job)
        outcome = ", ".join(f"{name} {VIOLATED}" for name in result.findings) or result.verdict
        tell(f"job {number} of {len(jobs)} on {target.backend}: {outcome}")
        return result

    return [_Task(target, partial(play, number, job)) for number, job in enumerate(jobs, 1)]


def _run_tasks(tasks: Sequence[_Task], results: dict[str, Result]) -> None:
    """Add what the tasks find to the results. A single one runs in this process, where Ctrl-C lets it clean up."""
    if len(tasks) == 1:
        results[tasks[0].target.backend] += tasks[0].run()
    elif tasks:
        at_once = 1 if any(task.target.workers_import_torch for task in tasks) else REAL_JOBS_AT_ONCE
        with closing(run_in_forks(_Task.run, tasks, at_once)) as completed:
            for task, result in completed:
                found = result if isinstance(result, Result) else Result(errors=[f"{HARNESS_FAILED}: {result}"])
                results[task.target.backend] += found


def _shrink_real(target: Target, violation: Violation, tell: Callable[[str], object]) -> Result:
    def play(schedule: Schedule) -> Violation | None:
        return target.play(schedule).findings.get(violation.invariant)

    tell(f"shrinking the job that violates {violation.invariant} on {target.backend}")
    return Result(violations=[shrink(violation, play, timeout_s=REAL_SHRINKING_S)])
