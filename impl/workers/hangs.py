"""Notices that no collective of this node's workers has advanced for ``hang_timeout``."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from datetime import timedelta

from torch.distributed import DistError

from rallypoint.impl.transport.tcpstore import TcpStore
from rallypoint.impl.workers.hooks import WorkerStatus

logger = logging.getLogger(__name__)

STARTUP_COLLECTIVES = 10  # Barriers and the set-up of a model take a few, with long pauses between them.
PATIENCE_WITHOUT_WAITER = 10  # While nobody waits, all workers may be compiling or saving. It multiplies the timeout.
HOOK_TIMEOUT_S = 60.0
LONG_PHASE_KEY = "rallypoint/long_phase"
STORE_TIMEOUT = timedelta(seconds=1)


class HangDetector:
    """Follows the workers of one round. ``host`` and ``port`` are those of the workers' store.

    A long phase of one worker makes the workers of all nodes wait. So its node keeps raising a counter in that store,
    and a node whose workers stand still counts that as progress.
    """

    def __init__(self, timeout: float, host: str, port: int) -> None:
        self.poll_interval = min(timeout / 10, 0.25)
        self._timeout = timeout
        self._store = TcpStore(host, port, STORE_TIMEOUT)
        self._counts: dict[tuple[int, str], int] = {}
        self._started_at = self._advanced_at = time.monotonic()
        self._counter: int | None = None
        self._counter_due = 0.0
        self._has_warned = False

    def find_hang(self, workers: Mapping[int, WorkerStatus], *, is_ending: bool) -> tuple[int, float] | None:
        """If the workers hang, return the local rank of one of them, and for how many seconds they have stood still.

        ``is_ending`` says that a worker of the job has finished.
        """
        now = time.monotonic()
        counts = {
            (local_rank, group): count
            for local_rank, status in workers.items()
            for group, count in (status.collectives or {}).items()
        }
        in_long_phase = any(status.in_long_phase for status in workers.values())
        if counts != self._counts or in_long_phase or is_ending or not self._is_training(workers):
            self._counts, self._advanced_at, self._counter = counts, now, None
        waiting = [local_rank for local_rank, status in workers.items() if status.is_waiting]
        limit = self._timeout if waiting else self._timeout * PATIENCE_WITHOUT_WAITER
        still_s = now - self._advanced_at
        is_counter_needed = in_long_phase or still_s > self._timeout / 4
        if still_s > limit or (is_counter_needed and now >= self._counter_due):
            self._counter_due = now + self._timeout / 4
            if self._has_counter_risen(1 if in_long_phase else 0):
                self._advanced_at = now
                return None
        return (min(waiting or workers), still_s) if still_s > limit else None

    def close(self) -> None:
        self._store.close()

    def _is_training(self, workers: Mapping[int, WorkerStatus]) -> bool:
        """Have the workers finished their start-up, and not yet destroyed their process groups?"""
        problem = ""
        if any(status.collectives is None for status in workers.values()):
            problem = "the workers' process groups do not tell their sequence numbers"
        elif not workers and time.monotonic() > self._started_at + HOOK_TIMEOUT_S:
            problem = "no worker has started Python with the PYTHONPATH that it was given"
        if problem and not self._has_warned:
            self._has_warned = True
            logger.warning("hang_timeout has no effect: %s", problem)
        totals = [sum((status.collectives or {}).values()) for status in workers.values()]
        return bool(totals) and min(totals) > 0 and max(totals) > STARTUP_COLLECTIVES

    def _has_counter_risen(self, amount: int) -> bool:
        before = self._counter
        try:
            self._counter = self._store.add(LONG_PHASE_KEY, amount)
        except DistError:
            return False
        return before is not None and self._counter != before
