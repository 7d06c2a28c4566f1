"""Samples the workers of one round, and performs what ``model/agent/workers/hangs.py`` decides."""

from __future__ import annotations

import logging
import math
import time
from contextlib import suppress
from datetime import timedelta

from torch.distributed import DistError

from rallypoint.impl.agent.workers.processes import WorkerProcesses
from rallypoint.impl.core.log import tell
from rallypoint.impl.transport.tcpstore import TcpStore
from rallypoint.model.agent.job.machine.actions import Log
from rallypoint.model.agent.job.machine.values import Occupation
from rallypoint.model.agent.job.progress import Advances
from rallypoint.model.agent.workers import hangs, outcome
from rallypoint.model.agent.workers.hangs import Counters, HangWatch
from rallypoint.model.agent.workers.status import Track, follow

PROGRESS_KEY = "rallypoint/progress"
ACTIVITY_KEY = "rallypoint/activity"
WATCHDOG_KEY = "exception_dump"  # NCCL's watchdog sets it before it aborts a rank.
STORE_TIMEOUT = timedelta(seconds=1)


class WorkerWatch:
    """Samples the workers of one round, to follow their progress and to detect a hang.

    ``timeout`` is ``hang_timeout``, and the address is that of the workers' store.

    ``tracks`` has each worker's samples up to the last one before its exception or its end. With ``is_warm``, a
    worker gets its hook only when its warm interpreter has finished its imports.
    """

    def __init__(
        self,
        processes: WorkerProcesses,
        timeout: float | None,
        address: tuple[str, int],
        told: set[str],
        *,
        is_warm: bool = False,
    ) -> None:
        self.tracks: dict[int, Track] = {}
        self._processes = processes
        self._timeout = timeout
        self._store = TcpStore(*address, STORE_TIMEOUT)
        self._address = address
        self._told = told
        self._is_warm = is_warm
        self._watch = HangWatch(timeout or math.inf)
        self._current: dict[int, Track] = {}
        self._sampled_at = time.monotonic()
        self.advances = Advances(self._sampled_at)
        self._clock = self._complete_at = 0.0

    def sample_when_due(self, *, is_ending: bool) -> tuple[int, float] | None:
        """Sample the workers if that is due.

        If the job hangs, return the local rank of a worker that has noticed it, and for how many seconds.
        """
        now = time.monotonic()
        if now - self._sampled_at < hangs.sample_interval_s(self._timeout):
            return None
        self._clock += hangs.count_time(now - self._sampled_at, self._timeout)
        self._sampled_at, samples = now, self._processes.read_samples()
        self._current = {rank: follow(self._current.get(rank), sample, self._clock) for rank, sample in samples.items()}
        self.tracks |= hangs.select_tracks_before_failure(self._current)
        self.advances = hangs.follow_training(self.advances, self._current, now)
        self._tell_once(hangs.describe_wrong_store(self._current, self._address))
        if self._timeout is None:
            return None
        is_complete = hangs.are_all_sampled(self._processes.running, self._current)
        self._tell_coverage(is_complete)
        self._watch, amounts = hangs.observe(
            self._watch, self._current, self._clock, is_ending=is_ending, is_complete=is_complete
        )
        if amounts is not None:
            with suppress(DistError):
                progress = self._store.add(PROGRESS_KEY, amounts.progress)
                if not amounts.progress:
                    counters = Counters(progress, self._store.add(ACTIVITY_KEY, amounts.activity))
                    self._watch = hangs.take_counters(self._watch, counters, self._clock)
        local_rank = hangs.find_hang(self._watch, self._current, self._clock)
        return None if local_rank is None else (local_rank, self._clock - self._watch.progress_at)

    def find_occupation(self, awaiting_state: set[int]) -> Occupation:
        return outcome.find_occupation(self._processes.running, self._current, awaiting_state)

    def has_watchdog_fired(self) -> bool:
        with suppress(DistError):
            return self._store.check([WATCHDOG_KEY])
        return False

    def close(self) -> None:
        self._store.close()

    def _tell_coverage(self, is_complete: bool) -> None:
        if is_complete:
            self._complete_at = self._clock
        is_importing = self._is_warm and not self._processes.running <= {*self.tracks, *self._current}
        log = hangs.describe_coverage(
            self._watch, self._current, self._complete_at, self._clock, is_importing=is_importing
        )
        self._tell_once(log)

    def _tell_once(self, log: Log | None) -> None:
        """Log a line unless it has been logged before, even in an earlier round."""
        if log is not None and log.line not in self._told:
            self._told.add(log.line)
            tell(log.line, getattr(logging, log.level))
