"""Pauses and repetitions that end by a deadline, in monotonic seconds."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from rallypoint.model.errors import Unavailable

PAUSE = 0.2  # seconds between two attempts of a worker while its store cannot be reached
PAUSES = (0.02, 0.05, 0.1, 0.2, 0.5)  # and of an operation on keys; the last one from then on

_T = TypeVar("_T")


class OutOfTimeError(Exception):
    """The deadline came before a definite reply; the text says what the last attempt met."""


def rest(seconds: float, deadline: float) -> None:
    time.sleep(max(0.0, min(seconds, deadline - time.monotonic())))


def answered(ask: Callable[[], _T], deadline: float) -> _T:
    """What etcd answers, asked again until the deadline while it is away. Raises Unavailable, saying why."""
    while True:
        try:
            return ask()
        except Unavailable:
            rest(PAUSE, deadline)
            if time.monotonic() >= deadline:
                raise
