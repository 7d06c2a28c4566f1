"""What a member does after the rendezvous: it sends heartbeats, records lost nodes, and learns when to join again.

A member acts on a loss only when the shared state records it, never on its own clock alone. So all members agree on it,
and a node that was merely paused learns that the others have gone on without it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rallypoint.model.core.run import FAILED, NODE_FAILED, MembershipStatus
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.participant import ENDED, MEMBER, REJOIN, Worker
from rallypoint.model.dynamic.rules import Rules
from rallypoint.model.dynamic.store import Request, Swap, View
from rallypoint.model.text import abbreviate_names, count_nodes


def without_lost(rules: Rules, worker: Worker, view: View) -> Document:
    """Return the shared state without the nodes that are lost in this view. A node never counts itself as lost."""
    return docs.remove_nodes(view.document, set(view.lost) - {worker.id}, rules.min_workers)


def may_finish(worker: Worker, document: Document) -> bool:
    """Return whether the run was closed in this member's own round and without a failure, so that it may finish."""
    is_own_round = document.round == worker.version and worker.id in docs.participant_names(document)
    return document.closed and document.outcome != FAILED and is_own_round


def notice(rules: Rules, worker: Worker, view: View) -> Worker:
    """Update a member that has read the shared state. It remembers that it may finish, even if the store is lost."""
    if worker.pc == MEMBER and may_finish(worker, view.document):
        return replace(worker, pc="closed")
    return worker


def membership_status(rules: Rules, worker: Worker, view: View) -> MembershipStatus:
    """Return the answer to a member's ``num_nodes_waiting()``. A count above 0 tells its agent to join again."""
    document = view.document
    if document.closed and document.outcome == FAILED:
        return MembershipStatus(waiting=1, stale=True, reason=NODE_FAILED)
    if worker.then == REJOIN:
        reason = f"the exchange of ranks in round {worker.version} was broken off"
        return MembershipStatus(waiting=1, stale=True, reason=reason)
    if worker.pc == "closed" or may_finish(worker, document):
        return MembershipStatus(waiting=0, stale=False, reason="")
    if document.closed or rules.must_rejoin(worker, document):
        return MembershipStatus(waiting=1, stale=True, reason=_describe_loss(worker, document))
    count = rules.count_admissible(document)
    return MembershipStatus(waiting=count, stale=False, reason=f"{count_nodes(count)} waiting to join" if count else "")


def _describe_loss(worker: Worker, document: Document) -> str:
    if document.round != worker.version or not document.complete:
        return f"round {worker.version} is over"
    remaining = set(docs.participant_names(document))
    lost = [node for node in worker.roster if node not in remaining]
    return f"round {worker.version} has lost {abbreviate_names(lost)}"


def should_abort_wait(rules: Rules, worker: Worker, view: View) -> bool:
    """Return whether this member waits for peers that will not come, because its round is over."""
    if worker.then == REJOIN:
        return True
    if view.document.closed:  # Peers that have finished leave a closed run, so a missing one need not be lost.
        return not may_finish(worker, view.document)
    return rules.should_stop_waiting(worker, view.document)


def upkeep(rules: Rules, worker: Worker, view: View) -> Request | None:
    """Return the write that a member must make in the background, or None if nothing is due.

    It removes the lost nodes. It also turns nodes that wait behind a full round into standbys, because PyTorch's
    members would restart for them.
    """
    document = without_lost(rules, worker, view)
    if worker.pc != MEMBER or document.closed:
        return None
    if document.complete and not rules.count_admissible(document):
        for node in document.waiting:
            document = docs.add_standby(document, node)
    return None if document == view.document else Swap(view.document, document)


class Lease(NamedTuple):
    """A heartbeat that the driver must send for as long as the shared state names the node."""

    name: str
    ttl: float
    """The driver must send it well within this many seconds."""


def leases(rules: Rules, worker: Worker) -> tuple[Lease, ...]:
    """Return the node's heartbeat while it is a member or tries to become one."""
    if worker.pc in ENDED and worker.pc != MEMBER:
        return ()
    return (Lease(worker.id, rules.keep_alive_ttl),)
