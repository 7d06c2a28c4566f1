"""Repeats the attempts of an operation on keys, with growing pauses, until its deadline."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, OutOfTimeError
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable

_T = TypeVar("_T")


class HistoryLostError(Exception):
    """Etcd no longer has the events that would tell whether a write took effect."""


def choose_pause(failures: int, error: EtcdUnavailable, deadline: float, *, may_have_written: bool) -> float:
    """Return the seconds to wait after so many failures. Raise OutOfTimeError if there is no time for an attempt."""
    seconds = BACKOFF_PAUSES_S[min(failures, len(BACKOFF_PAUSES_S)) - 1]
    if time.monotonic() + seconds >= deadline:
        raise OutOfTimeError(error.reason + "; it may have taken effect" * may_have_written) from error
    return seconds


def retry_with_backoff(attempt: Callable[[bool], _T], deadline: float, *, writes: bool) -> _T:
    """Repeat an attempt, and tell it whether an earlier one may have taken effect. Raises OutOfTimeError."""
    unsure, failures = False, 0
    while True:
        try:
            return attempt(unsure)
        except EtcdUnavailable as error:
            unsure, failures = unsure or error.maybe_applied, failures + 1
            time.sleep(choose_pause(failures, error, deadline, may_have_written=unsure and writes))
