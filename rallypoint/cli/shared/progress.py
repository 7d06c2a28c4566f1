"""Shows that a long command is still at work, and what it is doing.

``main`` runs a command under ``report_progress``, which writes a line to stderr from time to time. So stdout has only
the results. A command names its present work with ``activity``.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from rallypoint.model.text import printable

FIRST_REPORT_S = 10.0
REPORT_INTERVAL_S = 20.0
STOP_TIMEOUT_S = 1.0
"""The reporting thread can be blocked by a pipe that nobody reads."""

_activities: dict[object, str] = {None: "still running"}  # The innermost one is the last.


@contextmanager
def report_progress(command: str) -> Iterator[None]:
    """Write the elapsed time and the present activity to stderr, until the block ends."""
    started, is_over = time.monotonic(), threading.Event()

    def report() -> None:
        pause_s = FIRST_REPORT_S
        while not is_over.wait(pause_s):
            pause_s = REPORT_INTERVAL_S
            line = f"{command}, after {time.monotonic() - started:.0f} s: {printable([*_activities.values()][-1])}\n"
            with suppress(OSError):  # sys.stderr has a lock, which a fork must not inherit while it is held.
                os.write(2, line.encode(errors="backslashreplace"))

    reporter = threading.Thread(target=report, name="progress", daemon=True)
    reporter.start()
    try:
        yield
    finally:
        is_over.set()
        reporter.join(STOP_TIMEOUT_S)


@contextmanager
def activity(text: str) -> Iterator[Callable[[str], None]]:
    """Say what the command is doing, and yield a function that changes this text."""
    key = object()
    _activities[key] = text
    try:
        yield partial(_activities.__setitem__, key)
    finally:
        del _activities[key]
