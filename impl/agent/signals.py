"""The signals that tell an agent to leave. Each one is recorded, so that no ``except`` can lose it."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from torch.distributed.elastic.multiprocessing.api import SignalException

SIGNALS_VARIABLE = "TORCHELASTIC_SIGNALS_TO_HANDLE"  # PyTorch's launcher sets it from --signals-to-handle.
DEFAULT_SIGNALS = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
REPEAT_INTERVAL_S = 0.25


class Signals:
    """Handles signals while its ``with`` block runs, if that is in the main thread.

    A signal raises SignalException, which interrupts whatever the agent waits for. Code such as ``logging`` swallows
    exceptions, so it is raised again and again until the agent calls ``acknowledge``.
    """

    def __init__(self) -> None:
        names = {name.strip() for name in os.environ.get(SIGNALS_VARIABLE, DEFAULT_SIGNALS).split(",")}
        self.handled = {number for name, number in signal.Signals.__members__.items() if name in names}
        self.received: list[signal.Signals] = []
        self._acknowledged = 0
        self._is_deferring = self._is_holding = self._is_repeating = False
        self._pid = os.getpid()
        self._previous: dict[signal.Signals, Any] = {}
        self._ignored: set[signal.Signals] = set()
        self._closed = threading.Event()
        self._repeater_is_needed = threading.Event()
        self._repeater = threading.Thread(target=self._repeat, name="rallypoint-signals", daemon=True)

    @property
    def is_active(self) -> bool:
        return bool(self._previous)

    def __enter__(self) -> Signals:
        """Until the first workers start, PyTorch leaves the program's own handlers in place, and so does this."""
        if threading.current_thread() is threading.main_thread():
            self._previous = {number: signal.getsignal(number) for number in {*self.handled, signal.SIGTERM}}
            self._ignored = {number for number, handler in self._previous.items() if handler == signal.SIG_IGN}
            for number, handler in self._previous.items():
                if handler == signal.SIG_DFL:
                    self._install(number)
            self._repeater.start()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._is_deferring = True
        self._closed.set()
        self._repeater_is_needed.set()
        if self.is_active:
            self._repeater.join()
        for number, handler in self._previous.items():
            if handler is not None and signal.getsignal(number) == self.handle:
                signal.signal(number, handler)
        if kind is None:
            self.check()

    def take_over(self) -> None:
        """Handle all signals of ``--signals-to-handle`` from now on, except those that were ignored, as under nohup."""
        for number in self.handled & self._previous.keys():
            self._install(number)

    def handle(self, number: int, frame: object) -> None:
        if number in self._ignored:  # PyTorch installs this handler for a moment whenever it starts workers.
            return
        if os.getpid() != self._pid:  # A forked worker has inherited this handler, as it would inherit PyTorch's.
            raise _exception_for(signal.Signals(number))
        if self._is_repeating and number == self.received[-1]:
            self._is_repeating = False
            if _is_raised_already():
                return
        else:
            self.received.append(signal.Signals(number))
            if len(self.received) == 1 and not self._closed.is_set():  # Then the interrupted code is not in ``set``.
                self._repeater_is_needed.set()
        if not (self._is_deferring or self._is_holding):
            self.check()

    def handles_sigterm(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self.handle

    def interrupt(self) -> None:
        """Send SIGTERM to the main thread."""
        _signal_main_thread(signal.SIGTERM)

    def check(self) -> None:
        """Raise SignalException if a signal has not been acknowledged."""
        if len(self.received) > self._acknowledged:
            raise _exception_for(self.received[self._acknowledged])

    def follow(self, *, skips_first: bool) -> Callable[[], list[signal.Signals]]:
        """Return a function that returns the signals which it has not returned yet."""
        known = min(1, len(self.received)) if skips_first else 0

        def take_new() -> list[signal.Signals]:
            nonlocal known
            new = self.received[known:]
            known += len(new)
            return new

        return take_new

    def acknowledge(self) -> None:
        self._acknowledged, self._is_holding = len(self.received), False

    @contextmanager
    def held(self) -> Iterator[None]:
        """Only record further signals until ``acknowledge``, so that the workers get the first one first."""
        self._is_holding = len(self.received) > self._acknowledged
        try:
            yield
        finally:
            self._is_holding = False

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Only record the signals that arrive in this block, and raise SignalException at its end."""
        was_deferring, self._is_deferring = self._is_deferring, True
        try:
            yield
        finally:
            self._is_deferring = was_deferring
        if not was_deferring:
            self.check()

    def _install(self, number: signal.Signals) -> None:
        with suppress(OSError):  # SIGKILL and SIGSTOP cannot be handled.
            signal.signal(number, signal.SIG_IGN if number in self._ignored else self.handle)

    def _repeat(self) -> None:
        self._repeater_is_needed.wait()
        while not self._closed.wait(REPEAT_INTERVAL_S):
            if len(self.received) > self._acknowledged and not self._is_deferring and not self._is_repeating:
                self._is_repeating = True
                _signal_main_thread(self.received[-1])


def _signal_main_thread(number: signal.Signals) -> None:
    main_thread = threading.main_thread().ident
    assert main_thread is not None
    signal.pthread_kill(main_thread, number)


def _exception_for(number: signal.Signals) -> SignalException:
    return SignalException(f"process {os.getpid()} has received {number.name}", number)


def _is_raised_already() -> bool:
    """Is the interrupted code cleaning up after a SignalException?"""
    error = sys.exc_info()[1]
    while error is not None and not isinstance(error, SignalException):
        error = error.__context__
    return error is not None
