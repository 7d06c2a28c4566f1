"""The threads that work for a handler's callers."""

from __future__ import annotations

import _thread
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue

IDLE_S = 10.0  # For so long a thread waits for the next call.
MAX_JOINED_THREADS = 16


class CallThreads:
    """Runs ``work`` after each ``summon``, in a thread in which Python runs no signal handler.

    To start a thread costs more than most calls, so one stays for a while if it ``is_needed_again``. It does the work
    once more after it has stopped being idle, so a caller that has seen it idle can rely on it.
    Where no thread can run any more, as at the interpreter's exit, the caller does the work itself.
    """

    def __init__(self, work: Callable[[], None], is_needed_again: Callable[[], bool]) -> None:
        self._work = work
        self._is_needed_again = is_needed_again
        self._wake_ups: SimpleQueue[None] = SimpleQueue()
        self._idle: set[threading.Thread] = set()
        self._started: deque[threading.Thread] = deque(maxlen=MAX_JOINED_THREADS)

    def summon(self) -> None:
        """A signal handler could find a lock of ``Thread.start`` held, so a bare thread calls that."""
        if sys.is_finalizing():
            self._work()
        elif self._idle:
            self._wake_ups.put(None)
        else:
            try:
                _thread.start_new_thread(self._start, ())
            except RuntimeError:
                self._work()

    def join(self, timeout: float) -> None:
        """Wait until the threads have ended, which are no longer needed."""
        deadline = time.monotonic() + timeout
        for _ in tuple(self._idle):
            self._wake_ups.put(None)
        for thread in tuple(self._started):
            thread.join(max(0.0, deadline - time.monotonic()))

    def _start(self) -> None:
        try:
            threading.Thread(target=self._serve, name="rallypoint-call", daemon=True).start()
        except RuntimeError:
            self._work()

    def _serve(self) -> None:
        self._started.append(thread := threading.current_thread())
        self._work()
        is_woken = True
        while is_woken and self._is_needed_again():
            self._idle.add(thread)
            is_woken = False
            with suppress(Empty):
                if self._is_needed_again():  # Otherwise ``join`` may have missed this thread.
                    self._wake_ups.get(timeout=IDLE_S)
                    is_woken = True
            self._idle.discard(thread)
            self._work()
