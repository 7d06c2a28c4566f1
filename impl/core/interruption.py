"""Lets one thread end the waits of another, as Ctrl-C ends those of the main thread."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

_T = TypeVar("_T")
_of_thread = threading.local()


class Interrupted(BaseException):
    """Like ``KeyboardInterrupt``, it passes through all code that repeats a failed request."""


class Interruption:
    """Once it is set, each wait of the thread that is ``interrupted_by`` it raises ``Interrupted``.

    Only an urgent one ends a wait that is ``finishing_request``.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_set = self._is_urgent = False
        self._wake: Callable[[], object] | None = None
        self.is_finishing = False

    def set(self, *, is_urgent: bool) -> None:
        with self._lock:
            self._is_set, self._is_urgent = True, self._is_urgent or is_urgent
            if self._wake is not None and self._is_due():
                self._wake()

    def wake_with(self, wake: Callable[[], object] | None) -> None:
        """Say what ends the thread's present wait. Raises Interrupted."""
        with self._lock:
            self._wake = None if self._is_due() else wake
            if self._is_due():
                raise Interrupted

    def _is_due(self) -> bool:
        return self._is_urgent or (self._is_set and not self.is_finishing)


@contextmanager
def interrupted_by(interruption: Interruption | None) -> Iterator[None]:
    """Let this interruption end the calling thread's waits. With None, nothing ends them."""
    outer, _of_thread.interruption = getattr(_of_thread, "interruption", None), interruption
    try:
        yield
    finally:
        _of_thread.interruption = outer


@contextmanager
def finishing_request() -> Iterator[None]:
    """Wait for the reply to a request that may write. A departure that overtook it would leave that write behind."""
    interruption = getattr(_of_thread, "interruption", None) or Interruption()
    interruption.is_finishing = True
    try:
        yield
    finally:
        interruption.is_finishing = False


def wait(block: Callable[[], _T], wake: Callable[[], object]) -> _T:
    """Call ``block``, which returns or raises as soon as another thread calls ``wake``."""
    interruption: Interruption | None = getattr(_of_thread, "interruption", None)
    if interruption is None:
        return block()
    interruption.wake_with(wake)
    try:
        return block()
    finally:
        interruption.wake_with(None)


def check() -> None:
    """Raise Interrupted if the calling thread has been interrupted."""
    if (interruption := getattr(_of_thread, "interruption", None)) is not None:
        interruption.wake_with(None)


def sleep(seconds: float) -> None:
    if getattr(_of_thread, "interruption", None) is None:
        time.sleep(seconds)
    else:
        woken = threading.Event()
        wait(lambda: woken.wait(seconds), woken.set)


def wait_on(line: socket.socket, block: Callable[[], _T]) -> _T:
    """Call ``block``, which waits for input on this connection. An interruption ends the connection."""

    def end_connection() -> None:
        with suppress(OSError):
            line.shutdown(socket.SHUT_RDWR)

    return wait(block, end_connection)
