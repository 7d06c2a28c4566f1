"""Runs the shares of a long run side by side."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing

from rallypoint.testing.processes.parallel import NoResultError, Result, Share, run_as_completed

AT_ONCE = 2 * (os.cpu_count() or 1)
TIMEOUT_S = 7 * 3600.0
"""The walks of the deep profile may take 6 hours."""


def run_in_processes(
    play: Callable[[Share], Result], shares: Iterable[Share], seconds: float = TIMEOUT_S
) -> Iterator[Result]:
    """Yield the results of ``run_as_completed`` in the order of the shares, and raise its first NoResultError."""
    results: dict[int, Result] = {}
    following = 0
    with closing(run_as_completed(play, shares, seconds, AT_ONCE)) as completed:
        for index, result in completed:
            if isinstance(result, NoResultError):
                raise result
            results[index] = result
            while following in results:
                yield results.pop(following)
                following += 1
