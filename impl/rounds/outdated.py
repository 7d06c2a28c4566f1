"""Keeps a script from saving while its state may be older than the job's checkpoint.

That is so in a process that waits for a round, until it has that round's state: others may have trained meanwhile. A
script saves in a signal handler, in a ``finally`` block or at its exit, so such a process runs none of these.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from contextlib import suppress
from typing import Any, NoReturn

from rallypoint.impl.workers.startup.rallypoint_hook import RELAYED_SIGNALS

SIGACTION_BYTES = 256  # This is more than a ``struct sigaction`` has. All zeros mean the default action.

suspended: dict[int, ctypes.Array[ctypes.c_char]] = {}
"""The actions that the kernel had for these signals. The hook does not report their handlers to the agent."""
_suspended_pid: int | None = None
_sigaction = ctypes.CDLL(None).sigaction


def suspend_handlers() -> None:
    """Let a signal end the process, as it does before a script has installed its handlers.

    Only the kernel is told, so any thread can call this, and ``signal.getsignal`` still returns the script's handlers.
    """
    global _suspended_pid  # noqa: PLW0603
    if _suspended_pid is None:
        _suspended_pid = os.getpid()
        for number in RELAYED_SIGNALS:
            _suspend(number)


def suspend_later_handlers() -> None:
    """A script that runs in advance installs its handlers while they are suspended."""
    install = signal.signal

    def install_and_suspend(signalnum: Any, handler: Any) -> Any:
        previous = install(signalnum, handler)
        suspended.pop(signalnum, None)
        if _suspended_pid == os.getpid() and signalnum in RELAYED_SIGNALS:
            _suspend(signalnum)
        return previous

    signal.signal = install_and_suspend


def resume_handlers() -> None:
    global _suspended_pid  # noqa: PLW0603
    _suspended_pid = None
    while suspended:
        number, action = suspended.popitem()
        _sigaction(number, action, None)


def exit_without_saving(error: BaseException) -> NoReturn:
    """Report the error as if nothing had caught it."""
    try:
        for hook in getattr(sys.modules.get("rallypoint_hook"), "hooks", ()):
            hook.function_error = error
            hook.finish()
        sys.__excepthook__(type(error), error, error.__traceback__)
        for stream in sys.stdout, sys.stderr:
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()
    finally:
        os._exit(1)


def _suspend(number: int) -> None:
    if callable(signal.getsignal(number)):
        suspended[number] = action = ctypes.create_string_buffer(SIGACTION_BYTES)
        _sigaction(number, bytes(SIGACTION_BYTES), action)
