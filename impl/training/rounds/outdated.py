"""Keeps a script from saving while its state may be older than the job's checkpoint.

That is so in a process that waits for a round, until it has that round's state: others may have trained meanwhile. A
script saves in a signal handler, in a ``finally`` block or at its exit, so these are *suspended* in that time.

* ``ENDING_SIGNALS`` end the process without running the script's handlers.
* The handlers of ``DELAYED_SIGNALS`` run after the next committed step. A signal from before the hand-over is dropped,
  unless this worker's own state wins. So such a handler may run on some ranks only.
* An exception during the wait or the hand-over ends the process without ``finally`` blocks or ``atexit`` functions.
* If the agent exits or dies, the process gets SIGKILL.

Only the main thread can suspend the handlers, and saves by a thread or a timer are not suspended. Nor is a worker that
was started for its round, or one that has yet to load its round's checkpoint.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, NoReturn

ENDING_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
"""They end the process. A handler that ran much later could end a healthy round with exit code 0."""
DELAYED_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
SIGACTION_BYTES = 256  # This is more than a ``struct sigaction`` has.

_install = signal.signal
_suspended: set[int] = set()
"""It holds the id of this process while that is suspended. A fork has another id."""
_delayed: set[int] = set()
_fork_flags: list[mmap.mmap] = []
"""A process that starts in advance has one byte here, which tells its forks whether it is still suspended."""


class _SuspendedHandler:
    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        is_worker_suspended = any(flag[0] for flag in _fork_flags)
        if not (is_suspended() or (is_worker_suspended and number in ENDING_SIGNALS)):
            self.handler(number, frame)
        elif number in DELAYED_SIGNALS:
            _delayed.add(number)
        else:
            _install(number, signal.SIG_DFL)
            signal.raise_signal(number)


def is_suspended() -> bool:
    """Return whether this process is suspended.

    The hook asks this, too, so that the agent passes on no signal for a save.
    """
    return os.getpid() in _suspended


def suspend() -> None:
    _suspended.add(os.getpid())
    for number in (*ENDING_SIGNALS, *DELAYED_SIGNALS):
        if callable(handler := signal.getsignal(number)) and not isinstance(handler, _SuspendedHandler):
            _replace_handler(number, _SuspendedHandler(handler))


def suspend_later_handlers() -> None:
    """Patch ``signal.signal`` so that new handlers are suspended, too.

    A script that runs in advance installs its handlers while it is suspended.
    """

    def install(signalnum: Any, handler: Any) -> Any:
        is_affected = callable(handler) and signalnum in (*ENDING_SIGNALS, *DELAYED_SIGNALS) and is_suspended()
        previous = _install(signalnum, _SuspendedHandler(handler) if is_affected else handler)
        return previous.handler if isinstance(previous, _SuspendedHandler) else previous

    signal.signal = install


def suspend_forks() -> None:
    """Suspend the forks' handlers of ``ENDING_SIGNALS`` for as long as this process is suspended.

    Forks inherit the script's handlers, and a pool of ``multiprocessing`` ends its forks with SIGTERM.
    """
    _fork_flags.append(flag := mmap.mmap(-1, 1))
    flag[0] = True


def resume() -> None:
    for flag in _fork_flags:
        flag[0] = False
    if is_suspended():
        _suspended.clear()
        for number in (*ENDING_SIGNALS, *DELAYED_SIGNALS):
            if isinstance(wrapper := signal.getsignal(number), _SuspendedHandler):
                _replace_handler(number, wrapper.handler)


def drop_delayed_signals() -> None:
    _delayed.clear()


def raise_delayed_signals() -> None:
    while _delayed:
        signal.raise_signal(_delayed.pop())


@contextmanager
def exiting_on_error() -> Iterator[None]:
    """Exit without saving if the block raises while the script is suspended.

    Any exception would lead a suspended script into its ``finally`` blocks, even that of a handler for SIGALRM.
    """
    try:
        yield
    except BaseException as error:
        if is_suspended():
            exit_without_saving(error)
        raise


def exit_without_saving(error: BaseException | None = None) -> NoReturn:
    """Report the error as if nothing had caught it. Pass none if Python has already reported why the script ends."""
    try:
        for hook in getattr(sys.modules.get("rallypoint_hook"), "hooks", ()):
            hook.function_error = error
            hook.finish()
        if error is not None:
            sys.__excepthook__(type(error), error, error.__traceback__)
        flush_outputs()
    finally:
        os._exit(1)


def flush_outputs() -> None:
    for stream in sys.stdout, sys.stderr:
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()


def _replace_handler(number: int, handler: Callable[[int, FrameType | None], object]) -> None:
    """Replace Python's handler of a signal.

    The kernel's action stays, because a native handler, such as faulthandler's, may come before Python's.
    """
    sigaction, action = ctypes.CDLL(None).sigaction, ctypes.create_string_buffer(SIGACTION_BYTES)
    sigaction(number, None, action)
    with suppress(ValueError):  # Only the main thread can do this.
        _install(number, handler)
        sigaction(number, action, None)
