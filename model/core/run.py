"""A run on any protocol: its bounds, its outcomes, and what its members learn about it."""

from __future__ import annotations

from typing import NamedTuple

SUCCEEDED = "succeeded"
FAILED = "failed"

NODE_FAILED = "a node has failed permanently"


def check_bounds(low: int, high: int) -> None:
    """Raises ValueError unless a job can have from ``low`` to ``high`` workers."""
    for name, bound in (("min_workers", low), ("max_workers", high)):
        if type(bound) is not int:
            raise ValueError(f"{name}={bound!r}: must be a whole number")
    if not 1 <= low <= high:
        raise ValueError(f"min_workers={low}, max_workers={high}: must be 1 <= min <= max")


class MembershipStatus(NamedTuple):
    """What a member learns when it asks: how many workers wait (1 at least if it is stale), and why.

    ``stale``: the member's version is no longer what the run believes in, or has lost a member.
    """

    waiting: int
    stale: bool
    reason: str


def may_close_store(joined_in: int, found: int, *, hosts_store: bool) -> bool:
    """An agent that was held up may find the store of the next job, which must not get this job's outcome.

    ``joined_in`` is the incarnation of the store in which the node has made its last step, or 0 if it has made none.
    """
    return hosts_store or joined_in in (0, found)
