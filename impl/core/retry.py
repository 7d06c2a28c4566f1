"""Pauses and repetitions that end by a deadline, in monotonic seconds."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from rallypoint.impl.core.interruption import sleep
from rallypoint.impl.core.owner import get_logger
from rallypoint.model.errors import Unavailable

logger = get_logger(__name__)

RETRY_PAUSE_S = 0.2  # seconds between two attempts of a worker while its store cannot be reached
BACKOFF_PAUSES_S = (0.02, 0.05, 0.1, 0.2, 0.5)  # and of an operation on keys; the last one from then on

_T = TypeVar("_T")


class OutOfTimeError(Exception):
    """The deadline came before a definite reply; the text says what the last attempt met."""


def sleep_within(seconds: float, deadline: float) -> None:
    """Sleep for so many seconds, but not beyond the deadline."""
    sleep(max(0.0, min(seconds, deadline - time.monotonic())))


def retry_while_unavailable(ask: Callable[[], _T], deadline: float) -> _T:
    """Repeat a request until the store answers. Raises the last Unavailable at the deadline."""
    while True:
        try:
            return ask()
        except Unavailable:
            sleep_within(RETRY_PAUSE_S, deadline)
            if time.monotonic() >= deadline:
                raise


def wait_for_store(ask: Callable[[float], _T], timeout: float, advice: str = "") -> _T:
    """Repeat a node's first request, which is given its deadline, and log why the node waits.

    Raises Unavailable with the reason and the ``advice`` if the store has not answered within ``timeout`` seconds.
    """
    deadline, reason = time.monotonic() + timeout, ""
    while True:
        try:
            return ask(deadline)
        except Unavailable as error:
            if not reason:
                reason = f"{error}; {advice}" if advice else str(error)
                logger.warning("%s; trying again for %g s (join_timeout)", reason, timeout)
            sleep_within(RETRY_PAUSE_S, deadline)
            if time.monotonic() >= deadline:
                raise Unavailable(reason) from None
