"""What the nodes store about the end of a member, and what each such mark proves. A member without a mark has b""."""

from __future__ import annotations

REFUSED = b"1"  # Its machine refuses connections.
PROCESS_ENDED = b"ended"  # Its agent has died, and its workers with it.
WORKERS_STOPPED = b"stopped"  # Its workers have stopped, and its agent may live.


def proves_stop(mark: bytes) -> bool:
    """A refused connection is only a hint."""
    return mark not in (b"", REFUSED)


def suggests_death(mark: bytes) -> bool:
    return mark in (REFUSED, PROCESS_ENDED)


def for_death(*, is_proved: bool) -> bytes:
    return PROCESS_ENDED if is_proved else REFUSED


def may_overwrite(mark: bytes) -> bool:
    """May this mark be written without a look at the stored one? A hint must never replace proof."""
    return mark == PROCESS_ENDED


def with_stopped_workers(mark: bytes) -> bytes:
    """Return the mark of this member once its workers are known to have stopped."""
    return PROCESS_ENDED if suggests_death(mark) else mark or WORKERS_STOPPED
