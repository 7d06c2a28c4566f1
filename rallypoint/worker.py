"""What a training script can tell its agent. Importing this is cheap, and it works under any launcher."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["long_phase", "saving"]

_open_phases: list[str] = []  # The agent's hook reads this from its own thread.


@contextmanager
def long_phase() -> Iterator[None]:
    """Suspend ``hang_timeout`` on all nodes while this block or decorated function runs. One rank's call is enough."""
    yield from _mark("long")


@contextmanager
def saving() -> Iterator[None]:
    """Keep a node that joins from restarting the workers while this block runs. It is a long phase, too."""
    yield from _mark("saving")


def _mark(phase: str) -> Iterator[None]:
    _open_phases.append(phase)
    try:
        _tell_agent()
        yield
    finally:
        _open_phases.remove(phase)
        _tell_agent()


def _tell_agent() -> None:
    for hook in getattr(sys.modules.get("rallypoint_hook"), "hooks", ()):
        hook.tell_of_phases()
