"""Measures the time that a job loses: from its last progress before a restart to its first progress after it.

Every member measures on its own clock, so the clocks of the hosts need not agree. It sends its total with its offer.
The coordinator puts the best one into the assignments, and all members, newcomers too, count on from there.
No decision depends on these figures, and measuring them takes no request. The agent samples its workers' progress once
a second, which limits their precision.

Work without collectives is no progress unless the script marks it as a long phase, so it counts as noticing if a fault
ends it. If a job has failed or is between two rounds, the time since its last progress counts, too.

The total that the nodes pass on is an estimate, which differs from node to node. It misses the time in which they wait
for their ranks, and each node ends it at the first progress of its own workers. On a slow store or a busy machine, it
is too low by several seconds for each restart. ``rallypoint status`` computes a better total from the history files,
by adding up the longest measurement of each interruption.

The ``down`` in a round's log line is another figure. It runs from when an agent noticed the fault until the new round
had its ranks. It includes one heartbeat timeout for a silent machine, but no wait for devices, which has its own line.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rallypoint.model.agent.job.progress import Advances, find_first_progress, find_last_progress


class TimeLost(NamedTuple):
    seconds: float = 0.0
    is_complete: bool = True
    """If it is False, a part could not be seen, and ``seconds`` is a lower bound."""

    def __str__(self) -> str:
        return f"{'' if self.is_complete else 'at least '}{self.seconds:.1f} s"


class Tally(NamedTuple):
    """The time that the job has lost so far. It rises with the node's clock from ``rising_since`` on."""

    total: TimeLost = TimeLost()
    rising_since: float | None = None

    def read(self, now: float) -> TimeLost:
        if self.rising_since is None:
            return self.total
        return self.total._replace(seconds=self.total.seconds + max(0.0, now - self.rising_since))


class Interruption(NamedTuple):
    """The time between two periods of training. A part that could not be seen is None."""

    noticing_s: float | None
    """From the last progress until an agent knew that the round was over."""
    regrouping_s: float
    """From then until the next workers were started. It includes the stop of the last ones, and a wait for devices."""
    starting_s: float | None
    """From then until their first progress. It includes rounds that have failed before they made any."""
    silence_s: float = 0.0
    """If ``noticing_s`` is unknown: for how long a lost node had sent no heartbeat before that was noticed."""

    @property
    def total(self) -> TimeLost:
        seconds = (self.noticing_s or self.silence_s) + self.regrouping_s + (self.starting_s or 0.0)
        return TimeLost(seconds, self.noticing_s is not None and self.starting_s is not None)

    @property
    def _parts(self) -> dict[str, float | None]:
        return {"noticing": self.noticing_s, "regrouping": self.regrouping_s, "starting": self.starting_s}

    def describe_parts(self) -> str:
        parts = {"heartbeat timeout": self.silence_s or None, **self._parts}
        return ", ".join(f"{name} {seconds:.1f} s" for name, seconds in parts.items() if seconds is not None)

    def __str__(self) -> str:
        text = f"{self.total} ({self.describe_parts()})"
        if unknown := [name for name, seconds in self._parts.items() if seconds is None]:
            text += f"; the time for {' and '.join(unknown)} is unknown, because no hook saw collectives advance"
        return text


class Stall(NamedTuple):
    """An interruption that has not ended."""

    noticed_at: float
    noticing_s: float | None
    expects_progress: bool
    """Whether the workers have made collectives, so that those of the next round will probably be seen to train."""
    silence_s: float = 0.0
    failed_starts_s: float = 0.0


class Resumption(NamedTuple):
    """The beginning of a round's training. If that was not seen, ``at`` is when the workers were started."""

    at: float
    is_seen: bool
    interruption: Interruption | None
    """It is None in the job's first round, and for a node that was not in the last round."""


class Stopwatch(NamedTuple):
    """What one node knows."""

    tally: Tally = Tally()
    stall: Stall | None = None
    starting_since: float | None = None
    """When the current workers were started, as long as it is open whether they train."""
    has_seen_training: bool = False


def choose_total(reports: Iterable[TimeLost], lower_bound_s: float) -> TimeLost:
    """Return the job's total, given those of the last round's members."""
    known = list(reports)
    if complete := [report for report in known if report.is_complete]:
        return max(complete)
    return TimeLost(max([lower_bound_s, *(report.seconds for report in known)]), is_complete=False)


def note_assignment(watch: Stopwatch, total: TimeLost, down_s: float, now: float, *, is_survivor: bool) -> Stopwatch:
    """The job may have trained while a node was away, so only a member of the last round keeps its stall."""
    stall = watch.stall if is_survivor else None
    if stall is not None and stall.noticing_s is None:
        unnoticed_s = round(down_s - (now - stall.noticed_at), 1)
        stall = stall._replace(silence_s=max(stall.silence_s, unnoticed_s if unnoticed_s >= 1 else 0.0))
    return watch._replace(tally=Tally(total, None if total == TimeLost() else now), stall=stall)


def note_start(watch: Stopwatch, now: float) -> tuple[Stopwatch, Resumption | None]:
    watch = watch._replace(starting_since=now)
    return _resume(watch, None) if watch.stall is not None and not watch.stall.expects_progress else (watch, None)


def note_advances(watch: Stopwatch, advances: Advances) -> tuple[Stopwatch, Resumption | None]:
    if watch.starting_since is None or advances.training_since is None:
        return watch, None
    return _resume(watch, advances.training_since)


def note_success(watch: Stopwatch, advances: Advances) -> tuple[Stopwatch, Resumption | None]:
    if watch.starting_since is None:
        return watch, None
    return _resume(watch, find_first_progress(advances, has_succeeded=True))


def note_fault(watch: Stopwatch, advances: Advances, noticed_at: float) -> tuple[Stopwatch, Resumption | None]:
    """The round is over. If its workers have never trained, although earlier ones were seen to, the stall goes on."""
    resumption = None
    if watch.starting_since is not None:
        first_progress = find_first_progress(advances, has_succeeded=False)
        if first_progress is None and watch.has_seen_training and not advances.has_graphs:
            stall, ran_s = watch.stall, max(0.0, noticed_at - watch.starting_since)
            stall = stall and stall._replace(failed_starts_s=stall.failed_starts_s + ran_s)
            return watch._replace(stall=stall, starting_since=None), None
        watch, resumption = _resume(watch, first_progress)
    last_progress = find_last_progress(advances, noticed_at)
    noticing_s = None if last_progress is None else noticed_at - last_progress
    total = TimeLost(watch.tally.total.seconds, watch.tally.total.is_complete and last_progress is not None)
    stall = Stall(noticed_at, noticing_s, expects_progress=bool(advances.times))
    return watch._replace(tally=Tally(total, noticed_at - (noticing_s or 0.0)), stall=stall), resumption


def _resume(watch: Stopwatch, first_progress: float | None) -> tuple[Stopwatch, Resumption]:
    started_at, stall, is_seen = watch.starting_since, watch.stall, first_progress is not None
    assert started_at is not None
    at = max(started_at, first_progress or started_at)
    total, interruption = watch.tally.read(at), None
    if watch.tally.rising_since is not None and not is_seen:
        total = total._replace(is_complete=False)
    if stall is not None:
        regrouping_s = max(0.0, started_at - stall.noticed_at - stall.failed_starts_s)
        starting_s = at - started_at + stall.failed_starts_s if is_seen else None
        interruption = Interruption(stall.noticing_s, regrouping_s, starting_s, stall.silence_s)
    watch = Stopwatch(Tally(total), has_seen_training=watch.has_seen_training or is_seen)
    return watch, Resumption(at, is_seen, interruption)
