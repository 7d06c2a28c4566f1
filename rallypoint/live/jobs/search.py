"""Lets hypothesis draw jobs, and shrink the first one that violates an invariant."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import NamedTuple

from hypothesis import HealthCheck, Phase, find, settings
from hypothesis.errors import NoSuchExample

from rallypoint.live.jobs.cluster import BACKENDS
from rallypoint.live.jobs.player import JOB_TIMEOUT_S, Outcome, Setting, play_job
from rallypoint.live.jobs.schedule import Schedule, schedules
from rallypoint.live.processes.parallel import run_in_processes
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.npu.pool import pool_size


class Result(NamedTuple):
    """What was played, and the smallest failing schedule with its outcome if there is one."""

    counts: Counter[str]
    seconds: float
    failed: tuple[Schedule, Outcome] | None = None

    @property
    def verdict(self) -> str:
        return VIOLATED if self.failed else HOLDS if self.counts["rounds"] else NOT_CHECKED

    @property
    def size(self) -> str:
        return ", ".join(f"{count} {name}" for name, count in self.counts.items())

    @property
    def failure(self) -> str:
        if self.failed is None:
            return ""
        schedule, outcome = self.failed
        return f"{': '.join(outcome.violation or ())}\nschedule: {schedule.dumps()}\n{outcome.logs}"


def search_jobs(examples: int, seed: int, setting: Setting, backend: str, invariant: str = "") -> Result:
    """Play random jobs until one violates ``invariant``, or any invariant if none is named."""
    started, outcomes = time.monotonic(), dict[Schedule, Outcome]()

    def violates(schedule: Schedule) -> bool:
        if schedule not in outcomes:  # hypothesis needs the same answer each time, and real timing may not give it.
            outcomes[schedule] = play_job(schedule, setting)
        violation = outcomes[schedule].violation
        return violation is not None and invariant in ("", violation.invariant)

    how = settings(
        max_examples=examples,
        database=None,
        deadline=None,
        phases=[Phase.generate, Phase.shrink],
        suppress_health_check=list(HealthCheck),
    )
    jobs = schedules(backend)
    if setting.device == "npu":
        jobs = jobs.map(lambda schedule: schedule.limited_to(pool_size(setting.environment)))
    failed = None
    with suppress(NoSuchExample):
        smallest = find(jobs, violates, settings=how, random=Random(f"{seed} {backend}"))
        failed = smallest, outcomes[smallest]
    counts = sum((outcome.counts for outcome in outcomes.values()), Counter[str]())
    return Result(counts, time.monotonic() - started, failed)


def search_all_backends(examples: int, seed: int) -> dict[str, Result]:
    """Search on all backends at once, because jobs mostly wait."""
    results = run_in_processes(partial(search_jobs, examples, seed, Setting()), BACKENDS, JOB_TIMEOUT_S + 60 * examples)
    return dict(zip(BACKENDS, results, strict=True))


def play_profile(examples: int, seed: int, tell: Callable[[str], object]) -> str:
    """Search on all backends, tell each result, and return the worst verdict."""
    results = search_all_backends(examples, seed)
    for backend, result in results.items():
        tell(f"{backend}: {result.verdict}, {result.size}\n{result.failure}".strip())
    return max((result.verdict for result in results.values()), key=(HOLDS, NOT_CHECKED, VIOLATED).index)


def replay_job(schedule: Schedule, setting: Setting) -> Result:
    """Play one stored schedule."""
    started, outcome = time.monotonic(), play_job(schedule, setting)
    return Result(outcome.counts, time.monotonic() - started, (schedule, outcome) if outcome.violation else None)
