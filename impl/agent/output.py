"""Makes our log and our errors look like those of torchrun."""

from __future__ import annotations

import logging
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import TracebackType

from rallypoint.impl.agent.launch_line import is_under_torchrun
from rallypoint.impl.core.log import logger


def log_like_torchrun() -> None:
    """Give our loggers torchrun's format and ``LOGLEVEL``, as far as the program has not configured them itself."""
    package, level = logging.getLogger("rallypoint"), os.environ.get("LOGLEVEL")
    if level and not package.level:
        package.setLevel(level)
    if not package.level and not logger.level:
        logger.setLevel(logging.INFO)
    if not package.hasHandlers():
        handler = logging.StreamHandler()
        handler.setFormatter(next((known.formatter for known in logging.getLogger("torch").handlers), None))
        package.addHandler(handler)


@contextmanager
def without_traceback(*kinds: type[BaseException]) -> Iterator[None]:
    """If such an error ends torchrun, print only its message and that of its cause. It is raised all the same."""
    try:
        yield
    except kinds as error:
        explained, previous = error, sys.excepthook

        def show(kind: type[BaseException], value: BaseException, stack: TracebackType | None) -> None:
            if value is not explained:
                previous(kind, value, stack)
                return
            if value.__cause__ is not None and str(value.__cause__) not in str(value):
                sys.stderr.writelines(traceback.format_exception_only(value.__cause__))
            sys.stderr.writelines(traceback.format_exception_only(value))

        if is_under_torchrun() and os.environ.get("LOGLEVEL") != "DEBUG":
            sys.excepthook = show
        raise


def exit_with(code: int, is_meant: Callable[[BaseException], bool]) -> None:
    """If this error ends the program, let it be printed as usual, and then exit with ``code`` in place of 1.

    The error itself stays as it is, because torchrun writes it to its error file, and other launchers may catch it.
    """
    previous = sys.excepthook

    def show_and_exit(kind: type[BaseException], value: BaseException, stack: TracebackType | None) -> None:
        try:
            previous(kind, value, stack)
        finally:
            if is_meant(value):
                sys.exit(code)

    sys.excepthook = show_and_exit
