"""How much of the agent a campaign of simulated jobs has reached."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple


class Target(NamedTuple):
    """A phase with an event, or a line with the way that it branches."""

    group: str
    place: str
    case: str


@dataclass
class Coverage:
    jobs: Counter[Target] = field(default_factory=Counter)
    """How many jobs have reached each target. One that none has reached is there with 0."""

    def __add__(self, other: Coverage) -> Coverage:
        jobs = self.jobs.copy()
        jobs.update(other.jobs)  # The sum of two counters would drop the zeros.
        return Coverage(jobs)

    def as_json(self) -> dict[str, dict[str, int]]:
        groups: dict[str, dict[str, int]] = {}
        for target, count in sorted(self.jobs.items()):
            groups.setdefault(target.group, {})[f"{target.place} {target.case}"] = count
        return groups

    def __str__(self) -> str:
        groups = reversed(self.as_json().items())
        return ", ".join(f"{sum(map(bool, jobs.values())):,} of {len(jobs):,} {group}" for group, jobs in groups)
