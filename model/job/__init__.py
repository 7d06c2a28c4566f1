"""The job above any protocol: its size and outcomes here, and its rules in the modules beside this one."""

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
