"""Searches random jobs of PyTorch's own handlers for their known defects, to show that the search can find bugs."""

from __future__ import annotations

import itertools
import re
import time
from collections.abc import Callable

from rallypoint.testing.cluster import ClusterError
from rallypoint.testing.generator import JobGenerator
from rallypoint.testing.handlers.target import PYTORCH, HandlerTarget
from rallypoint.testing.results import Violation
from rallypoint.testing.run import shrink
from rallypoint.testing.schedule import Schedule

BREAKING_DEFECTS = ("L-A", "L-B", "L-C", "L-J", "L-K", "L-L", "L-M", "L-O", "L-V", "L-W", "D-A", "D-B", "D-E", "D-K")
"""Those that break a job, as far as bare handlers show them."""
MIN_DEFECTS = {"rallypoint-etcd": 3, "rallypoint-etcd-v2": 1}
SHRINKING_S = 12.0
REPEATS = 3


def defect_of(violation: Violation) -> str:
    """Return the id of the known defect with which the evidence ends, if it does."""
    match = re.search(r" \[([LD]-[A-Z]|R\d+)\]$", violation.evidence)
    return match[1] if match else ""


def find_pytorch_defects(
    backend: str, seconds: float, seed: int, tell: Callable[[str], object], enough: int = len(BREAKING_DEFECTS)
) -> list[str]:
    """Tell a small schedule for each new defect, and return the breaking ones. Raises UnusableError."""
    target = HandlerTarget(backend, kinds=PYTORCH)

    def search(generator: type[JobGenerator]) -> list[str]:
        def play(job: Schedule | str) -> Violation | None:
            result = target.play(generator, job)
            if result.errors:
                raise ClusterError(result.failure)
            return next(iter(result.violations), None)

        found: set[str] = set()
        deadline = time.monotonic() + seconds
        for number in itertools.count(1):
            if len(found.intersection(BREAKING_DEFECTS)) >= enough or time.monotonic() > deadline:
                break
            if (violation := play(f"{seed} {number}")) and (defect := defect_of(violation)) not in found:
                found.add(defect)
                tell(f"{defect or 'unnamed'} in job {number}; {_shrink_and_describe(violation, play)}")
        return sorted(found.intersection(BREAKING_DEFECTS))

    return target.in_session(search)


def _shrink_and_describe(violation: Violation, play: Callable[[Schedule], Violation | None]) -> str:
    def reproduce(schedule: Schedule) -> Violation | None:
        again = play(schedule)
        return again if again and defect_of(again) == defect_of(violation) else None

    smallest = shrink(violation, reproduce, timeout_s=SHRINKING_S)
    repeats = sum(reproduce(smallest.schedule) is not None for _ in range(REPEATS))
    return f"{len(smallest.schedule.steps)} steps show it again {repeats} of {REPEATS} times: {smallest}"
