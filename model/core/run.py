"""A run on any protocol: its bounds, its outcomes, and what its members learn about it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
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

    ``stale``: a later round has replaced the member's round, or that has lost a member.
    """

    waiting: int
    stale: bool
    reason: str


STATUS_AFTER_LEAVE = MembershipStatus(waiting=1, stale=True, reason="")
"""What a node learns after ``leave``, so that a loop which polls it stops its workers."""


def status_without_round(waiting: int) -> MembershipStatus:
    """Return what a node learns that has no round: it has none to lose, but others may wait behind the current one."""
    return MembershipStatus(waiting, stale=False, reason="")


class NodeFacts(NamedTuple):
    """What a node knows about its store and its wait without a request."""

    had_outage: bool
    """Whether it has had trouble with the store within one heartbeat timeout."""
    is_cut_off: bool
    """Whether the store has not answered the last request of its join."""
    waits_behind_round: bool
    """Whether it waits behind a complete round, in a store that answers."""
    standby_until: float
    """When it last stopped waiting as a standby, on the monotonic clock, or 0."""
    store_outlives_job: bool = True
    """Whether the store is a server of its own. A TCPStore ends with the node that hosts it."""
    lists_every_node: bool = False
    """Whether the protocol names each living node at all times."""
    has_outlived_store: bool = False
    """Whether the store has lost the round behind which it was waiting as a standby."""
    is_stranger: bool = False
    """Whether it has seen an earlier store at this address, and has never registered in the present one."""
    former_members: frozenset[str] = frozenset()
    """The nodes of its last round, if the store has lost that."""


def may_close_store(joined_in: int, found: int, *, hosts_store: bool) -> bool:
    """An agent that was held up may find the store of the next job, which must not get this job's outcome.

    ``joined_in`` is the incarnation of the store in which the node has made its last step, or 0 if it has made none.
    """
    return hosts_store or joined_in in (0, found)


def is_left_behind(others: Set[str], min_nodes: int, has_lost_round: Callable[[], bool]) -> bool:
    """Return whether the job goes on without a member, beside which these ``others`` are alive.

    A member has lost its round if that is over, and nobody will write the keys for which it waits there.
    """
    return len(others) >= min_nodes and has_lost_round()


def shutdown_closes(*, is_member: bool, is_new: bool, goes_on_without_it: Callable[[], bool]) -> bool:
    """Return whether a node's ``shutdown`` closes the run for all, as it always does in PyTorch.

    A node that waits, has given up or has left must not end the job of the others. A handler ``is_new`` until it joins
    or leaves, and programs create one just to close a run.
    """
    return not goes_on_without_it() if is_member else is_new


def with_shutdown(
    results: Mapping[str, int | bool], others: Set[str], min_nodes: int, *, is_member: bool
) -> dict[str, int | bool]:
    """Add what ``shutdown`` decides to the other results of a node that has tried to join, for a ``results_of``."""
    has_lost_round = bool(results["is_round_over"] and results["should_abort_wait"])
    is_behind = is_left_behind(others, min_nodes, lambda: has_lost_round)
    closes = shutdown_closes(is_member=is_member, is_new=False, goes_on_without_it=lambda: is_behind)
    return {**results, "shutdown_closes": closes}
