"""Plays a schedule with faults at named steps of real agents. ``rallypoint.testing`` draws the random jobs."""

from __future__ import annotations

import time
from collections import Counter
from typing import NamedTuple

from rallypoint.live.jobs.player import Outcome, Setting, play_job
from rallypoint.live.jobs.schedule import Schedule
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED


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


def replay_job(schedule: Schedule, setting: Setting) -> Result:
    """Play one stored schedule."""
    started, outcome = time.monotonic(), play_job(schedule, setting)
    return Result(outcome.counts, time.monotonic() - started, (schedule, outcome) if outcome.violation else None)
