"""What an agent is told while etcd is away: a short outage is no reason to end healthy workers (defect G-A)."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import TypeVar

from torch.distributed.elastic.rendezvous import RendezvousConnectionError

logger = logging.getLogger(__name__)

POLL_TIMEOUT_S = (
    2.0  # seconds for a question that an agent asks again and again, and that must not keep it from its workers
)

_T = TypeVar("_T")


class OutageTolerance:
    """Answers in the place of ``where`` for ``limit`` seconds after its last answer."""

    def __init__(self, limit: float, where: str = "etcd") -> None:
        self._limit = limit
        self._where = where
        self._since: float | None = None

    def ask(self, question: Callable[[], _T], meanwhile: _T) -> _T:
        """The answer, or ``meanwhile``. Raises RendezvousConnectionError when the outage is longer than the limit."""
        asked = time.monotonic()
        try:
            answer = question()
        except RendezvousConnectionError as error:
            if self._since is None:
                self._since = asked
                logger.warning("going on without %s, for %g s at most: %s", self._where, self._limit, error)
            if time.monotonic() - self._since > self._limit:
                raise
            return meanwhile
        if self._since is not None:
            logger.warning("%s is back after %.1f s", self._where, time.monotonic() - self._since)
            self._since = None
        return answer
