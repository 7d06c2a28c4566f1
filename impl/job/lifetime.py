"""Limits how long a node's workers go on without contact with the store. ``model/job/fencing.py`` says why."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from rallypoint.impl.job.record import JobStore
from rallypoint.model.job.fencing import renews_lifetime
from rallypoint.model.job.record import Record

GUARD_UPDATE_INTERVAL_S = 1.0
KILL_DELAY_S = 1.0  # The guard leaves it to the agent to kill workers that have not stopped in time.
KILL_MARGIN_S = 1.0  # The guard and the kernel have this long to end the workers.


class WorkerLifetime:
    """A lease on the right to run workers, which each read of the record renews.

    ``outage_timeout`` seconds after the last renewal, the agent must stop its workers. ``stop_timeout`` seconds later,
    the guard kills them, even if the agent is paused. ``limit`` tells the guard how many seconds remain.
    ``has_expired`` asks it whether it has struck. The agent's own clock cannot tell: it stands still in a suspend.
    """

    def __init__(
        self,
        outage_timeout: float,
        stop_timeout: float,
        limit: Callable[[float | None], None],
        has_expired: Callable[[], bool],
    ) -> None:
        self.outage_timeout = outage_timeout
        self.has_expired = has_expired
        self._until_kill = outage_timeout + stop_timeout + KILL_DELAY_S
        self._limit = limit
        self._renewed_at = self._guard_told_at = -math.inf

    @property
    def seconds(self) -> float:
        """How long after the last renewal all workers have surely ended."""
        return self._until_kill + KILL_MARGIN_S

    @property
    def remaining(self) -> float:
        """The seconds until the agent must stop its workers."""
        return self._renewed_at + self.outage_timeout - time.monotonic()

    @property
    def kill_time(self) -> float:
        """When the guard kills the workers, on the monotonic clock."""
        return self._renewed_at + self._until_kill

    def begin(self) -> None:
        """Start the lease before this node makes its offer. No round can be in doubt before it has been planned."""
        self._renewed_at = time.monotonic()

    def read_record(self, job: JobStore, round_id: str) -> Record:
        """Read the record, and renew the lease if the record allows a member of this round to go on."""
        asked_at = time.monotonic()
        record = job.read_record()
        if renews_lifetime(record, round_id):
            self._renewed_at = asked_at
            if asked_at >= self._guard_told_at + GUARD_UPDATE_INTERVAL_S:
                self._guard_told_at = asked_at
                self._limit(max(0.0, self.kill_time - time.monotonic()))
        return record
