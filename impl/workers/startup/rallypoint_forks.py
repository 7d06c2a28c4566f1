"""Shields a fork of a worker from the signal handlers that it has inherited. ``model/workers/forks.py`` has the rule.

The agent sees in ``/proc`` that a fork catches the relay signals, and sends those. Other senders notice no difference.

So a signal that the script or a scheduler sends to a fork arrives unchanged. In a stop, the files from that stop are
then still protected from the inherited handler, and in a ``Pool`` the older ones, too. That needs a fork that has run
Python code since the stop began. The delayed signal is dropped if that handler or its exception is still under way.

A handler that exits ends the fork's work, as it does under torchrun. Only a process of a ``Pool`` does not exit,
because its task would be lost.

With ``hook=off``, no fork is shielded, except those of a worker that ``keep_workers`` has started in advance.
"""

import atexit
import sys

TYPE_CHECKING = False
if TYPE_CHECKING or __package__:  # The agent imports this file, too.
    from .rallypoint_writes import WriteFilter
else:
    from rallypoint_writes import WriteFilter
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
    caller = sys._getframe().f_back
    shield = Shield(inherited, is_bare=caller is None or not caller.f_code.co_filename.endswith("/popen_fork.py"))
    for number in inherited:
        _signal.signal = shield.install
        _install(DUE_SIGNAL, shield.run_delayed)
        _install(END_SIGNAL, shield.end)
        _install(RELAY_BASE + number, shield.relay)


class Shield:
    """A fork's handlers for the relay signals. A fork is *bare* unless ``multiprocessing`` has started it."""

    def __init__(self, inherited: "dict[int, Callable[..., object]]", *, is_bare: bool) -> None:
        self._inherited, self._is_bare = inherited, is_bare
        self._adopted: set[int] = set()
        self._delayed: set[int] = set()
        self._has_delivered = self._has_run_late = False
        self._writes = WriteFilter(self._is_late)

    def install(self, number: int, handler: object, /) -> object:
        """A fork that installs the very handler that it has, as asyncio does, makes it its own."""
        previous = _install(number, handler)
        if previous == handler:
            self._adopted.add(number)
        return previous

    def relay(self, relay_number: int, frame: "FrameType | None") -> None:
        number = relay_number - RELAY_BASE
        if not self._is_inherited(number):
            self._has_delivered = True
            _signal.raise_signal(number)
            return
        self._delayed.add(number)
        blocked = _signal.pthread_sigmask(_signal.SIG_BLOCK, (*RELAYED_SIGNALS, DUE_SIGNAL))
        try:
            self._writes.start()
            if number == _signal.SIGTERM and _is_in_pool(frame):
                _install(number, self._leave_pool)
        finally:
            _signal.pthread_sigmask(_signal.SIG_SETMASK, blocked)

    def run_delayed(self, _: int, frame: "FrameType | None") -> None:
        while self._delayed:
            number = self._delayed.pop()
            if not self._is_inherited(number):
                self.relay(RELAY_BASE + number, frame)
            elif not _is_under_way(self._inherited[number], frame):
                self._has_run_late = True
                self._run_inherited(number, frame)

    def end(self, *_: object) -> None:
        if not self._has_delivered:
            if self._is_inherited(_signal.SIGTERM):
                _install(_signal.SIGTERM, _signal.SIG_DFL)
            _signal.raise_signal(_signal.SIGTERM)

    def _is_inherited(self, number: int) -> bool:
        handler = _signal.getsignal(number)
        return number not in self._adopted and (handler is self._inherited.get(number) or handler == self._leave_pool)

    def _is_late(self) -> bool:
        """An inherited handler also runs late when the script terminates its daemons, after its own save."""
        return self._has_run_late or any(_is_under_way(it, sys._getframe()) for it in self._inherited.values())

    def _leave_pool(self, number: int, frame: "FrameType | None") -> None:
        """The script terminates its pool in a stop, and so after its own save."""
        self._writes.enter_handler()
        try:
            self._inherited[number](number, frame)
        finally:
            self._writes.leave_handler()

    def _run_inherited(self, number: int, frame: "FrameType | None") -> None:
        """Run the script's handler in this fork, where it cannot replace a checkpoint by the stale model.

        Unlike a process of ``multiprocessing``, a bare fork exits through the script's ``finally`` blocks and exit
        handlers. They may save, too, so they count as part of the handler.
        """
        self._writes.enter_handler()
        try:
            self._inherited[number](number, frame)
        except BaseException as error:
            if self._is_bare:
                raise
            self._writes.leave_handler()
            if isinstance(error, Exception) or not _is_in_pool(frame):
                raise
        else:
            self._writes.leave_handler()
            if self._is_bare:
                atexit.register(self._writes.enter_handler)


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


def _is_in_pool(frame: "FrameType | None") -> bool:
    """A pool would only replace a process that exits, and wait forever for its task, which may be part of a save."""
    while frame is not None and not frame.f_code.co_filename.endswith("/popen_fork.py"):
        if frame.f_code.co_name == "worker" and frame.f_code.co_filename.endswith("/pool.py"):
            return True
        frame = frame.f_back
    return False
