"""What a training script can tell its agent. Importing this is cheap, and it works under any launcher."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["long_phase"]

_open_phases: list[None] = []  # The agent's hook reads this from its own thread.


@contextmanager
def long_phase() -> Iterator[None]:
    """Suspend ``hang_timeout`` on all nodes while this block or decorated function runs. One rank's call is enough."""
    _open_phases.append(None)
    try:
        yield
    finally:
        _open_phases.pop()
