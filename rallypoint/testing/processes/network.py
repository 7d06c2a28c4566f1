"""Calls a function in a network of its own, in which there is nothing but loopback.

torch's TCPStore listens on every address of a machine. In such a network that is loopback, every port is free, and
nothing outside can be reached. When the call is over, its processes have ended and its temporary files are gone.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from rallypoint.testing.processes.child import ChildError, ChildTimeoutError, call_in_fork
from rallypoint.testing.processes.namespaces import NoNetworkError

__all__ = ["ENDPOINT", "PORT", "NoNetworkError", "isolated", "why_unavailable"]

PORT = 29400
ENDPOINT = f"127.0.0.1:{PORT}"
"""Where the jobs in such a network have their TCPStore."""
Result = TypeVar("Result")
Given = ParamSpec("Given")


def isolated(seconds: float) -> Callable[[Callable[Given, Result]], Callable[Given, Result]]:
    """Make a function, such as a test, run in a fork with a network of its own. Its result is pickled.

    The call raises NoNetworkError if the system allows no such network, and TimeoutError after so many seconds.
    An UnusableError is passed on, and any other error becomes an AssertionError with the traceback as its text.
    """

    def decorate(function: Callable[Given, Result]) -> Callable[Given, Result]:
        @functools.wraps(function)
        def run(*args: Given.args, **kwargs: Given.kwargs) -> Result:
            try:
                return call_in_fork(lambda: function(*args, **kwargs), seconds, own_network=True)
            except ChildTimeoutError:
                raise
            except ChildError as error:
                raise AssertionError(str(error)) from None

        return run

    return decorate


def why_unavailable() -> str:
    """Return why this system allows no isolated network, or "" if it does."""
    try:
        return isolated(60)(lambda: "")()
    except NoNetworkError as error:
        return str(error)
