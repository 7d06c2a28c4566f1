"""Shields a fork of a worker from the signal handlers that it has inherited. ``model/workers/forks.py`` has the rule.

The agent sees in ``/proc`` that a fork catches the relay signals, and sends those. Other senders notice no difference.
"""

import atexit
import sys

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

_signal: "Any" = __import__("_signal")
_install = _signal.signal


def shield_inherited_handlers() -> None:
    """Install the handlers of the relay signals in a new fork."""
    handlers = {number: _signal.getsignal(number) for number in RELAYED_SIGNALS}
    inherited = {n: it for n, it in handlers.items() if callable(it) and it is not _signal.default_int_handler}
    adopted: set[int] = set()
    delivered: set[int] = set()
    delayed: set[int] = set()
    newer_files: NewerFiles | None = None
    caller = sys._getframe().f_back
    is_bare = caller is None or not caller.f_code.co_filename.endswith("/popen_fork.py")

    def is_inherited(number: int) -> bool:
        return number not in adopted and _signal.getsignal(number) is inherited.get(number)

    def install(number: int, handler: object, /) -> object:
        """A fork that installs the very handler that it has, as asyncio does, makes it its own."""
        previous = _install(number, handler)
        if previous == handler:
            adopted.add(number)
        return previous

    def relay(relay_number: int, frame: object) -> None:
        nonlocal newer_files
        number = relay_number - RELAY_BASE
        if is_inherited(number):
            delayed.add(number)
            newer_files = newer_files or NewerFiles()
        else:
            delivered.add(number)
            _signal.raise_signal(number)

    def run_delayed(_: int, frame: "FrameType | None") -> None:
        while delayed and newer_files:
            number = delayed.pop()
            if not is_inherited(number):
                relay(RELAY_BASE + number, frame)
            elif not _is_under_way(inherited[number], frame):
                newer_files.are_protected = True
                _run_inherited(inherited[number], number, frame, is_bare=is_bare)

    def end(*_: object) -> None:
        if not delivered:
            if is_inherited(_signal.SIGTERM):
                _install(_signal.SIGTERM, _signal.SIG_DFL)
            _signal.raise_signal(_signal.SIGTERM)

    for number in inherited:
        _signal.signal = install
        _install(DUE_SIGNAL, run_delayed)
        _install(END_SIGNAL, end)
        _install(RELAY_BASE + number, relay)


def _is_under_way(handler: "Any", frame: "FrameType | None") -> bool:
    """Return whether the handler runs, or its exception is being handled, because the script has sent a signal, too."""
    function = getattr(handler, "func", handler)
    code = getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
    entry = sys.exc_info()[2]
    while entry is not None and entry.tb_frame.f_code is not code:
        entry = entry.tb_next
    while frame is not None and frame.f_code is not code:
        frame = frame.f_back
    return entry is not None or frame is not None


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
