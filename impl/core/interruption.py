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
    """Once it is set, each wait of the thread that is ``interrupted_by`` it raises ``Interrupted``."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_set = False
        self._wake: Callable[[], object] | None = None

    def set(self) -> None:
        with self._lock:
            self._is_set = True
            if self._wake is not None:
                self._wake()

    def wake_with(self, wake: Callable[[], object] | None) -> None:
        """Say what ends the thread's present wait. Raises Interrupted."""
        with self._lock:
            self._wake = None if self._is_set else wake
            if self._is_set:
                raise Interrupted


@contextmanager
def interrupted_by(interruption: Interruption | None) -> Iterator[None]:
    """Let this interruption end the calling thread's waits. With None, nothing ends them."""
    outer, _of_thread.interruption = getattr(_of_thread, "interruption", None), interruption
    try:
        yield
    finally:
        _of_thread.interruption = outer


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
