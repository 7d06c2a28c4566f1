"""Shows that a long command is still at work, and what it is doing.

``main`` runs each verifying command under ``report_progress``, which writes a line to stderr from time to time. So no
such command is silent in a pipe, and stdout has only the results. A command names its present work with ``activity``.
On a terminal, that shows a spinner in place of the lines.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rallypoint.model.text import printable

if TYPE_CHECKING:
    from rich.console import Console

FIRST_REPORT_S = 10.0
REPORT_INTERVAL_S = 20.0
COLUMNS_IN_A_PIPE = 80
STOP_TIMEOUT_S = 1.0
"""The reporting thread can be blocked by a pipe that nobody reads."""


@dataclass(eq=False)
class _Activity:
    text: str
    has_spinner: bool


_activities: list[_Activity] = []  # The innermost one is the last.


@contextmanager
def report_progress(command: str) -> Iterator[None]:
    """Write the elapsed time and the present activity to stderr, until the block ends."""
    started, is_over = time.monotonic(), threading.Event()

    def report() -> None:
        pause_s = FIRST_REPORT_S
        while not is_over.wait(pause_s):
            pause_s = REPORT_INTERVAL_S
            current = [_Activity("still running", has_spinner=False), *_activities][-1]
            if not current.has_spinner:
                line = f"{command}, after {time.monotonic() - started:.0f} s: {printable(current.text)}"
                with suppress(OSError):  # sys.stderr has a lock, which a fork must not inherit while it is held.
                    os.write(2, f"{_fit_terminal(line)}\n".encode(errors="backslashreplace"))

    reporter = threading.Thread(target=report, name="progress", daemon=True)
    reporter.start()
    try:
        yield
    finally:
        is_over.set()
        reporter.join(STOP_TIMEOUT_S)


def _fit_terminal(line: str) -> str:
    columns = (os.isatty(2) and os.get_terminal_size(2).columns) or COLUMNS_IN_A_PIPE
    return line if len(line) <= columns else f"{line[: columns - 3]}..."


@contextmanager
def activity(text: str, console: Console | None = None) -> Iterator[Callable[[str], None]]:
    """Say what the command is doing, and yield a function that changes this text.

    If ``console`` is a terminal, it shows a spinner. Give none if anything else prints meanwhile, such as a fork.
    """
    from rallypoint.cli.shared.console import spinners, wide_console  # `rallypoint --help` need not import rich.

    current = _Activity(text, has_spinner=console is not None and console.is_terminal)
    spinner = spinners(console or wide_console())
    task = spinner.add_task(text)

    def update(text: str) -> None:
        current.text = text
        spinner.update(task, description=text)

    _activities.append(current)
    try:
        with spinner if current.has_spinner else nullcontext():
            yield update
    finally:
        _activities.remove(current)
