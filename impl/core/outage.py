"""Rides out an outage of the store: a short one is no reason to stop healthy workers."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from torch.distributed import DistNetworkError
from torch.distributed.elastic.rendezvous import RendezvousConnectionError

from rallypoint.impl.core.owner import get_logger
from rallypoint.impl.core.retry import RETRY_PAUSE_S, sleep_within

logger = get_logger(__name__)

POLL_TIMEOUT_S = 2.0  # For a request that an agent repeats anyway, and that must not keep it from its workers.

PROBE_TIMEOUT_S = 5.0  # seconds for the request that tells a slow store from one that hangs

_T = TypeVar("_T")


class OutageTolerance:
    """Tolerates connection errors of the store called ``where`` for ``limit`` seconds in a row."""

    def __init__(self, limit: float, where: str = "the store") -> None:
        self._limit = limit
        self._where = where
        self._since: float | None = None

    def ask(self, question: Callable[[], _T], meanwhile: _T, limit: float | None = None) -> _T:
        """Return the answer, or ``meanwhile`` during an outage. ``limit`` replaces the usual one for this call.

        Raises RendezvousConnectionError when the outage has lasted longer than the limit.
        """
        asked, limit = time.monotonic(), self._limit if limit is None else limit
        try:
            answer = question()
        except RendezvousConnectionError as error:
            if self._since is None:
                self._since = asked
                if limit:
                    logger.warning("going on without %s, for %g s at most: %s", self._where, limit, error)
                    return meanwhile  # One failure shows no outage, however long this node was held up before it.
            if time.monotonic() - self._since > limit:
                raise
            return meanwhile
        self.note_answer()
        return answer

    def note_answer(self) -> None:
        """Note that the store has answered, so that the next outage gets the whole limit."""
        if self._since is not None:
            logger.warning("%s is back after %.1f s", self._where, time.monotonic() - self._since)
            self._since = None


def retry_during_outage(request: Callable[[], _T], timeout: float, where: str) -> _T:
    """Repeat a request while the store called ``where`` cannot be used, and say so in the log.

    Raises the last RendezvousConnectionError after ``timeout`` seconds.
    """
    deadline, has_warned = time.monotonic() + timeout, False
    while True:
        try:
            return request()
        except RendezvousConnectionError as error:
            if time.monotonic() >= deadline:
                raise
            if not has_warned:
                has_warned = True
                logger.warning("waiting for %s, for %.0f s at most: %s", where, deadline - time.monotonic(), error)
            sleep_within(RETRY_PAUSE_S, deadline)


def retry_once(request: Callable[[], _T], until: float = math.inf) -> _T:
    """Repeat a request whose reply may have been lost, but not after the monotonic time ``until``."""
    try:
        return request()
    except (RendezvousConnectionError, DistNetworkError):
        if time.monotonic() >= until:
            raise
    return request()


class OutageMemory:
    """Remembers that this node could not keep its heartbeat, because the other nodes may have had the same trouble.

    A renewal counts as trouble if it fails, or takes more than a third of the ``heartbeat_timeout``.
    """

    def __init__(self, heartbeat_timeout: float) -> None:
        self._heartbeat_timeout = heartbeat_timeout
        self._trouble_at = -math.inf
        self._slow_at = math.inf
        self._has_failed = False

    def is_recent(self) -> bool:
        """Return whether there is trouble now, or has been within one heartbeat timeout."""
        now = time.monotonic()
        return now > self._slow_at or now < self._trouble_at + self._heartbeat_timeout

    def note_failure(self) -> None:
        self._trouble_at = time.monotonic()

    @contextmanager
    def timing_renewal(self, scale: float = 1.0) -> Iterator[None]:
        """``scale`` is the factor by which the protocol has lengthened the heartbeat timeout."""
        had_failed, self._has_failed = self._has_failed, True
        self._slow_at = time.monotonic() + scale * self._heartbeat_timeout / 3
        try:
            yield
            self._has_failed = False
        finally:
            if had_failed or self._has_failed or time.monotonic() > self._slow_at:
                self.note_failure()
            self._slow_at = math.inf
