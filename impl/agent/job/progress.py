"""Tells the user what a joining node waits for."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rallypoint.impl.core.log import tell

PROGRESS_INTERVAL_S = 2.0
FIRST_REMINDER_S = 30.0


@contextmanager
def progress_logged(describe_wait: Callable[[], str], advise: Callable[[], str] = str) -> Iterator[None]:
    """Log what the node waits for whenever that changes, and remind of it at growing intervals.

    From the first reminder on, the line also has the advice that the node would give at its timeout.
    """
    done, started = threading.Event(), time.monotonic()

    def report() -> None:
        told, reminder = "", FIRST_REMINDER_S
        while not done.wait(PROGRESS_INTERVAL_S):
            line, waited = describe_wait(), time.monotonic() - started
            if line != told or waited >= reminder:
                advice = advise() if waited >= FIRST_REMINDER_S else ""
                tell(f"{line}{f'; {advice}' * bool(advice)} ({waited:.0f} s)")
                told, reminder = line, max(FIRST_REMINDER_S, 2 * waited)

    thread = threading.Thread(target=report, name="rallypoint-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(PROGRESS_INTERVAL_S)
