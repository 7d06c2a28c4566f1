"""Shields a fork of a worker from the signal handlers that it has inherited. ``model/workers/forks.py`` has the rule.

The agent sees in ``/proc`` that a fork catches the relay signals, and sends those. Other senders notice no difference.
"""

import atexit
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING or __package__:  # The agent imports this file, too.
    from .rallypoint_writes import NewerFiles, WriteBarrier
else:
    from rallypoint_writes import NewerFiles, WriteBarrier
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType
    from typing import Any

# These real-time signals are far from those that libraries take at either end of the range.
RELAY_BASE = 40  # A fork gets this plus the number of a signal for which it has inherited a handler.
RELAYED_SIGNALS = (1, 2, 3, 10, 12, 15)
END_SIGNAL = 56  # It ends such a fork, unless that has installed its own handler for SIGTERM.
DUE_SIGNAL = 58  # The fork now runs its inherited handlers of the signals that were relayed.
SAME_SIGNAL_S = 1.0  # A script that passes its signal on to a fork can be faster than the agent's relay.

_signal: "Any" = __import__("_signal")


class InheritedHandler:
    """Stands for the script's handler in a fork, until the fork installs a function itself, even the same one."""

    def __init__(self, function: "Callable[..., object]") -> None:
        self.function: Callable[..., object] = function.function if isinstance(function, InheritedHandler) else function
        self.ran_until = float("-inf")

    def __call__(self, number: int, frame: "FrameType | None") -> object:
        self.ran_until = float("inf")
        try:
            return self.function(number, frame)
        finally:
            self.ran_until = time.monotonic()


def shield_inherited_handlers() -> None:
    """Install the handlers of the relay signals in a new fork."""
    handlers = {number: _signal.getsignal(number) for number in RELAYED_SIGNALS}
    inherited = {
        number: InheritedHandler(handler)
        for number, handler in handlers.items()
        if callable(handler) and handler is not _signal.default_int_handler
    }
    delivered: set[int] = set()
    delayed_at: dict[int, float] = {}
    newer_files: NewerFiles | None = None
    caller = sys._getframe().f_back
    is_bare = caller is None or not caller.f_code.co_filename.endswith("/popen_fork.py")

    def relay(relay_number: int, frame: object) -> None:
        nonlocal newer_files
        number = relay_number - RELAY_BASE
        if _signal.getsignal(number) is inherited[number]:
            delayed_at[number] = time.monotonic()
            newer_files = newer_files or NewerFiles()
        else:
            delivered.add(number)
            _signal.raise_signal(number)

    def run_delayed(_: int, frame: "FrameType | None") -> None:
        while delayed_at and newer_files:
            number, relayed_at = delayed_at.popitem()
            if inherited[number].ran_until > relayed_at - SAME_SIGNAL_S:
                continue
            if _signal.getsignal(number) is inherited[number]:
                newer_files.are_protected = True
                _run_inherited(inherited[number].function, number, frame, is_bare=is_bare)
            else:
                relay(RELAY_BASE + number, frame)

    def end(*_: object) -> None:
        if not delivered:
            if _signal.getsignal(_signal.SIGTERM) is inherited.get(_signal.SIGTERM):
                _signal.signal(_signal.SIGTERM, _signal.SIG_DFL)
            _signal.raise_signal(_signal.SIGTERM)

    for number, handler in inherited.items():
        _signal.signal(number, handler)
        _signal.signal(DUE_SIGNAL, run_delayed)
        _signal.signal(END_SIGNAL, end)
        _signal.signal(RELAY_BASE + number, relay)


def _run_inherited(handler: "Callable[..., object]", number: int, frame: "FrameType | None", *, is_bare: bool) -> None:
    """Run the script's handler in this fork, where it can set a flag or exit, but cannot save the stale model.

    Unlike a process of ``multiprocessing``, a bare fork exits through the script's ``finally`` blocks and exit
    handlers, which may save, too.
    """
    barrier = WriteBarrier()
    try:
        handler(number, frame)
    except BaseException as error:
        if is_bare:
            raise
        barrier.lift()
        if isinstance(error, Exception) or not _is_in_pool(frame):
            raise
    else:
        barrier.lift()
        if is_bare:
            atexit.register(WriteBarrier)


def _is_in_pool(frame: "FrameType | None") -> bool:
    """A pool would only replace a process that exits, and wait forever for its task, which may be part of a save."""
    while frame is not None and not frame.f_code.co_filename.endswith("/popen_fork.py"):
        if frame.f_code.co_name == "worker" and frame.f_code.co_filename.endswith("/pool.py"):
            return True
        frame = frame.f_back
    return False
