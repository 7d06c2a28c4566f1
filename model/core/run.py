"""What all protocols share about a run: its bounds, its outcomes, a member's status, and who may close it.

As in PyTorch's etcd handler, ``min_workers`` and ``max_workers`` count nodes, and not training processes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from typing import NamedTuple

SUCCEEDED = "succeeded"
FAILED = "failed"

NODE_FAILED = "a node has failed permanently"


def check_bounds(low: int, high: int) -> None:
    """Raise ValueError unless ``low`` and ``high`` are valid as the fewest and the most nodes of a round."""
    for name, bound in (("min_workers", low), ("max_workers", high)):
        if type(bound) is not int:
            raise ValueError(f"{name}={bound!r}: must be a whole number")
    if not 1 <= low <= high:
        raise ValueError(f"min_workers={low}, max_workers={high}: must be 1 <= min <= max")


class MembershipStatus(NamedTuple):
    """The answer to a node that asks whether it must join a new round."""

    waiting: int
    """The result of ``num_nodes_waiting``. It is at least 1 if the round is stale."""
    stale: bool
    """Whether the node's round has lost a member, or a later round has replaced it."""
    reason: str
    """The cause in words, for the log. It may be empty."""


STATUS_AFTER_LEAVE = MembershipStatus(waiting=1, stale=True, reason="")
"""The status of a node after ``leave``. It is stale, so that a loop which polls the status stops its workers."""


def status_without_round(waiting: int) -> MembershipStatus:
    """Return the status of a node that is in no round. It is never stale, but other nodes may be waiting."""
    return MembershipStatus(waiting, stale=False, reason="")


class NodeFacts(NamedTuple):
    """What a node knows about its store and its own join without sending a request."""

    had_outage: bool
    """Whether the node has had trouble with the store within the last heartbeat timeout."""
    is_cut_off: bool
    """Whether the store has not answered the last request of the node's join."""
    waits_behind_round: bool
    """Whether the node waits for a place in a complete round, and the store answers."""
    standby_until: float
    """When the node was last a standby, on the monotonic clock, or 0 if it has never been one."""
    store_outlives_job: bool = True
    """Whether the store is a server of its own. A TCPStore ends with the node that hosts it."""
    lists_every_node: bool = False
    """Whether the protocol's state lists every living node at all times."""
    has_outlived_store: bool = False
    """Whether the store has lost the round for which the node was a standby."""
    is_stranger: bool = False
    """Whether the node has seen an earlier store at this address, and has never registered in the present one."""
    former_members: frozenset[str] = frozenset()
    """The members of the node's last round, if the store has lost that round."""


def may_close_store(joined_in: int, found: int, *, hosts_store: bool) -> bool:
    """Return whether a node may write its job's outcome into the store that it finds.

    An agent that was held up may find the store of the next job at the same address, and must not close that job.
    ``joined_in`` is the incarnation of the store in which the node has made its last step, or 0 if it has made none.
    ``found`` is the incarnation that answers now.
    """
    return hosts_store or joined_in in (0, found)


def is_left_behind(others: Set[str], min_nodes: int, has_lost_round: Callable[[], bool]) -> bool:
    """Return whether the job goes on without a member: it has lost its round, and enough ``others`` are alive.

    ``has_lost_round`` says whether the member's round is over, and nobody will write the keys that the member awaits.
    """
    return len(others) >= min_nodes and has_lost_round()


def shutdown_closes(*, is_member: bool, is_new: bool, goes_on_without_it: Callable[[], bool]) -> bool:
    """Return whether a node's ``shutdown`` closes the run for all, as it always does in PyTorch.

    A member closes the run unless the job goes on without it. A node that waits, has given up or has left must not end
    the job of the others. A handler that has neither joined nor left ``is_new``, and does close the run, because
    programs create a handler for just that purpose.
    """
    return not goes_on_without_it() if is_member else is_new


def with_shutdown(
    results: Mapping[str, int | bool], others: Set[str], min_nodes: int, *, is_member: bool
) -> dict[str, int | bool]:
    """Return ``results`` together with the entry ``shutdown_closes``, for a node that has tried to join.

    Each protocol's ``results_of`` calls this, so that the checks see the same decision as the live code.
    """
    has_lost_round = bool(results["is_round_over"] and results["should_abort_wait"])
    is_behind = is_left_behind(others, min_nodes, lambda: has_lost_round)
    closes = shutdown_closes(is_member=is_member, is_new=False, goes_on_without_it=lambda: is_behind)
    return {**results, "shutdown_closes": closes}
