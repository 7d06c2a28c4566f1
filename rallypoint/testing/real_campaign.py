"""Plays many jobs on real agents, several at a time, and shrinks what they find. The commands use it."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from rallypoint.live.processes.parallel import run_in_forks
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.npu.pool import pool_size
from rallypoint.testing.choices import RandomChoices
from rallypoint.testing.cluster import Cluster, ClusterError, JobSpec, NodeSpec
from rallypoint.testing.generator import JobGenerator
from rallypoint.testing.invariants import Invariant
from rallypoint.testing.policies import POLICIES
from rallypoint.testing.promises import Tally
from rallypoint.testing.real import RealCluster
from rallypoint.testing.run import JobRun, Violation, simplifications
from rallypoint.testing.schedule import Schedule, Start

JOBS_AT_ONCE = 3 * (os.cpu_count() or 1)
SHRINKING_S = 600.0
"""After this time, no further round of shrinking begins."""
STUCK = ("JobRecovers", "JobEnds")
"""A job that violates one of these is given up."""


class Target(NamedTuple):
    """What is tested. The fields are those of ``RealCluster`` and of ``JobGenerator``."""

    backend: str
    endpoint: str = ""
    device: str = ""
    environment: Mapping[str, str] | None = None
    policies: bool | None = None
    release: str = ""

    def create_cluster(self, job: JobSpec) -> Cluster:
        return RealCluster(job, (), self.endpoint, self.device, self.environment, self.release)

    @property
    def checks_policies(self) -> bool:
        return self.backend.startswith("rallypoint") if self.policies is None else self.policies

    @property
    def npus(self) -> int:
        return pool_size(self.environment or {}) if self.device == "npu" else 0


class Finding(NamedTuple):
    violation: Violation
    timeline: str

    @property
    def size(self) -> tuple[int, int]:
        return len(self.violation.schedule.steps), len(self.violation.schedule.dumps())


@dataclass
class Result:
    """What the jobs on one target have shown."""

    counts: Counter[str] = field(default_factory=Counter)
    largest_world: int = 0
    findings: dict[str, Finding] = field(default_factory=dict)
    """The smallest one for each violated invariant."""
    errors: list[str] = field(default_factory=list)
    """Why jobs have given no verdict."""
    unusable: str = ""
    """Why no job can run here."""
    seconds: float = 0.0
    tally: Tally = field(default_factory=Tally)

    def add(self, other: Result) -> None:
        self.counts.update(other.counts)
        self.largest_world = max(self.largest_world, other.largest_world)
        self.errors += other.errors
        self.tally += other.tally
        self.unusable = self.unusable or other.unusable
        self.add_findings(other)

    def add_findings(self, other: Result) -> None:
        for name, finding in other.findings.items():
            self.findings[name] = min(self.findings.get(name, finding), finding, key=lambda each: each.size)

    def verdict_of(self, invariant: str) -> str:
        if invariant in self.findings:
            return VIOLATED
        if self.errors:
            return HARNESS_FAILED
        has_applied = self.counts["rounds"] and invariant not in self.tally.not_checked
        return HOLDS if has_applied and not self.unusable else NOT_CHECKED

    @property
    def verdict(self) -> str:
        return VIOLATED if self.findings else self.verdict_of("")

    @property
    def size(self) -> str:
        counts = [f"{count:,} {name}" for name, count in self.counts.items()]
        return ", ".join([*counts, f"world size up to {self.largest_world}"]) if counts else "no jobs"

    @property
    def failure(self) -> str:
        """Say what is wrong. After a violation, the last line is its schedule."""
        if not self.findings:
            return next(iter(self.errors), self.unusable)
        finding = min(self.findings.values(), key=lambda each: each.size)
        return "\n".join([*finding.timeline.splitlines()[-40:], str(finding.violation)])


class _Task(NamedTuple):
    target: Target
    job: Schedule | str
    """A schedule, or the seed from which the machine draws one."""


def search(
    targets: Sequence[Target],
    examples: int,
    seed: int,
    tell: Callable[[str], object] = str,
    scenarios: Callable[[Target], Iterable[Schedule]] = lambda target: (),
    at_once: int = JOBS_AT_ONCE,
) -> dict[str, Result]:
    """Play the scenarios and so many random jobs on each target, and return the results by backend.

    On NPUs, the first of the examples is a job that uses all devices. ``tell`` gets one line for each job.
    """
    started = time.monotonic()
    tasks: list[_Task] = []
    for target in targets:
        jobs: list[Schedule | str] = [_largest_job(target)] if target.npus else []
        jobs += [f"{seed} {number}" for number in range(examples - len(jobs))]
        tasks += [_Task(target, job) for job in (*scenarios(target), *jobs)]
    results = {target.backend: Result() for target in targets}
    for number, (task, result) in enumerate(_play_all(tasks, at_once), 1):
        results[task.target.backend].add(result)
        outcome = ", ".join(f"{name} {VIOLATED}" for name in result.findings) or result.verdict
        tell(f"job {number} of {len(tasks)} on {task.target.backend}: {outcome}")
    _shrink(targets, results, tell, at_once)
    for result in results.values():
        result.seconds = time.monotonic() - started
    return results


def summarize(results: Mapping[str, Result], tell: Callable[[str], object]) -> str:
    """Tell each result, and return the worst verdict."""
    for backend, result in results.items():
        tell(f"{backend}: {result.verdict}, {result.size}\n{result.tally}\n{result.failure}".strip())
    return max(
        (result.verdict for result in results.values()), key=(HOLDS, NOT_CHECKED, HARNESS_FAILED, VIOLATED).index
    )


def _shrink(
    targets: Sequence[Target], results: Mapping[str, Result], tell: Callable[[str], object], at_once: int
) -> None:
    """Try all simplifications at once, because a job that hangs takes minutes to say so."""
    deadline = time.monotonic() + SHRINKING_S
    played: set[str] = set()
    while time.monotonic() < deadline:
        candidates = {
            schedule.dumps(): _Task(target, schedule)
            for target in targets
            for finding in results[target.backend].findings.values()
            for schedule in simplifications(finding.violation.schedule)
        }
        if not (tasks := [task for text, task in candidates.items() if text not in played]):
            return
        played.update(candidates)
        tell(f"shrinking: {len(tasks)} smaller jobs")
        for task, result in _play_all(tasks, at_once):
            results[task.target.backend].add_findings(result)


def _play_all(tasks: Sequence[_Task], at_once: int) -> Iterable[tuple[_Task, Result]]:
    needs_torch = any(task.target.device for task in tasks)  # Each such worker keeps a processor busy for seconds.
    with closing(run_in_forks(_play, tasks, 1 if needs_torch else at_once)) as completed:
        for task, result in completed:
            yield task, result if isinstance(result, Result) else Result(errors=[f"{HARNESS_FAILED}: {result}"])


def _largest_job(target: Target) -> Schedule:
    nodes = min(JobGenerator.max_nodes, target.npus)
    starts = (Start(f"N{index + 1}", NodeSpec(len(range(index, target.npus, nodes)))) for index in range(nodes))
    return Schedule(JobSpec(target.backend, nodes, nodes), tuple(starts), False, target.checks_policies)


class _RecordingRun(JobRun):
    """Goes on after a violation, so that one broken invariant does not hide the others."""

    def __init__(self, cluster: Cluster, *, policies: bool) -> None:
        super().__init__(cluster, policies=policies)
        self.violations: dict[str, Violation] = {}

    def _record(self, invariants: Mapping[str, Invariant]) -> None:
        for name, invariant in invariants.items():
            try:
                super().check({name: invariant})
            except Violation as violation:
                self.violations.setdefault(name, violation)

    def check(self, invariants: Mapping[str, Invariant]) -> None:
        self._record(invariants)
        if "JobGrows" in self.violations:
            self.history.must_grow = False  # Otherwise each further step would wait for it again.
        for name in self.violations.keys() & STUCK:
            if self.schedule.policies:
                self._record(POLICIES)  # This is their last chance.
            raise self.violations[name]


def _play(task: _Task) -> Result:
    """A job that gives no verdict gets a second try, because the machine may have been busy."""
    result = _play_once(task)
    return _play_once(task) if result.errors else result


def _play_once(task: _Task) -> Result:
    try:
        if isinstance(task.job, Schedule):
            run = _play_schedule(task.target, task.job)
        else:
            run = _play_random_job(task.target, task.job)
    except ClusterError as error:
        return Result(errors=[str(error)])
    except UnusableError as error:
        return Result(unusable=str(error))
    largest_world = max((worker.world_size for worker in run.cluster.workers() if worker.token), default=0)
    findings = {name: Finding(violation, run.cluster.timeline()) for name, violation in run.violations.items()}
    return Result(run.counts, largest_world, findings, tally=run.history.ledger.tally)


def _play_schedule(target: Target, schedule: Schedule) -> _RecordingRun:
    with target.create_cluster(schedule.job) as cluster:
        run = _RecordingRun(cluster, policies=schedule.policies)
        with suppress(Violation):
            for step in schedule.steps:
                run.perform(step)
                run.check_all()
            run.play_to_end()
    return run


def _play_random_job(target: Target, seed: str) -> _RecordingRun:
    runs: list[_RecordingRun] = []

    class Machine(JobGenerator):
        backend = target.backend
        real = True
        device = target.device
        policies = target.checks_policies
        max_nodes = min(JobGenerator.max_nodes, target.npus or JobGenerator.max_nodes)
        min_size = min(JobGenerator.min_size, max_nodes)
        max_workers = target.npus // max_nodes or JobGenerator.max_workers

        def create_cluster(self, job: JobSpec) -> Cluster:
            return target.create_cluster(job)

        def create_run(self) -> JobRun:
            runs.append(_RecordingRun(self.cluster, policies=self.checks_policies()))
            return runs[-1]

        def report(self, violation: Violation) -> None:
            """The run has recorded it."""

    Machine(RandomChoices(seed)).play()
    return runs[-1]
