"""What a member does after the rendezvous: it keeps its lease alive, and learns when it must join again.

Rank 0 has one more duty. It is the only node that watches the keys of the others, so it passes on what it sees.
"""

from __future__ import annotations

from typing import NamedTuple

from rallypoint.model.core.run import FAILED, NODE_FAILED, MembershipStatus
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3.document import FINAL
from rallypoint.model.etcd3.participant import (
    MEMBER,
    ClosedMarker,
    Worker,
    candidates,
    closed_marker,
    find_document,
    is_closed,
    lost_members,
    round_number,
)
from rallypoint.model.etcd3.requests import rewrite, unchanged
from rallypoint.model.etcd3.rules import Rules, root_prefix, run_prefix
from rallypoint.model.etcd3.store import Delete, Request, Revoke, Txn, View
from rallypoint.model.text import count_nodes


def may_finish(worker: Worker, closed: ClosedMarker | None) -> bool:
    """Return whether the run was closed in this member's own round and without a failure, so that it may finish."""
    if closed is None or closed.outcome == FAILED:
        return False
    return closed.version in ("", str(worker.version))


def is_superseded(rules: Rules, worker: Worker, view: View) -> bool:
    """Return whether a round other than this node's has become final, so that the job goes on without the node."""
    found = find_document(rules, view)
    if found is None or found.document.status != FINAL:
        return False
    return round_number(rules, found.entry) != worker.version


def should_abort_wait(rules: Rules, worker: Worker, view: View) -> bool:
    """Return whether this member waits for peers that will not come, because its round is over."""
    superseded = is_superseded(rules, worker, view)
    closed = closed_marker(rules, view)
    if closed is not None:
        return not may_finish(worker, closed)
    return superseded


def membership_status(rules: Rules, worker: Worker, view: View) -> MembershipStatus:
    """Return the answer to a member's ``num_nodes_waiting()``. A count above 0 tells its agent to join again.

    ``view`` must have the keys below ``run_prefix``.
    """
    closed = closed_marker(rules, view)
    if closed is not None and closed.outcome == FAILED:
        return MembershipStatus(waiting=1, stale=True, reason=NODE_FAILED)
    if worker.pc == "closed" or may_finish(worker, closed):
        return MembershipStatus(waiting=0, stale=False, reason="")
    found = find_document(rules, view)
    if found is None or round_number(rules, found.entry) != worker.version:
        return _round_is_over(worker)
    document = found.document
    if worker.id not in document.members or document.members.index(worker.id) != (worker.rank or 0):
        # An etcd that was restored from a backup uses its revisions a second time.
        reason = f"version {worker.version} is another one of this number: etcd was set back"
        return MembershipStatus(waiting=1, stale=True, reason=reason)
    reason = f"{count_nodes(document.waiting)} waiting to join" if document.waiting else ""
    return MembershipStatus(waiting=document.waiting, stale=False, reason=reason)


# TLA+: Stale
def _round_is_over(worker: Worker) -> MembershipStatus:
    return MembershipStatus(waiting=1, stale=True, reason=f"version {worker.version} is over: it has lost a member")


def watched_prefix(rules: Rules, worker: Worker) -> str:
    """Return the prefix that a member watches. Only rank 0 watches the other nodes' keys."""
    return root_prefix(rules) if worker.rank == 0 else run_prefix(rules)


# TLA+: Upkeep, Waiting
def upkeep(rules: Rules, worker: Worker, view: View) -> Request | None:
    """Return the request that a member must send in the background, or None if nothing is due.

    ``view`` has the keys below ``watched_prefix``. The caller ignores the reply, reads again and asks again.
    """
    found = find_document(rules, view)
    if found is None or worker.pc != MEMBER:
        return None
    entry, document = found

    # A delayed registration can put a member into a new round. It must leave, or the others would wait for it.
    is_named = worker.id in (document.leader, *document.members)
    if document.status != FINAL and is_named and worker.lease is not None:
        return Revoke(worker.lease)

    # Rank 0 ends its round when a member is lost, and otherwise publishes how many nodes it could admit.
    if document.leader != worker.id:
        return None
    if lost_members(rules, view, document):
        return Txn(compare=unchanged(entry), then=(Delete(entry.key),))
    newcomers = set(candidates(rules, view, worker.id)) - set(document.members)
    waiting = len(newcomers) if len(document.members) < rules.max_workers else 0
    if waiting == document.waiting or is_closed(rules, view):
        return None
    return rewrite(rules, worker, entry, docs.set_waiting(document, waiting))


class Lease(NamedTuple):
    """A lease that the driver must keep alive."""

    name: str
    ttl: float
    """The driver must renew the lease well within this many seconds."""


# TLA+: Held
def leases(rules: Rules, worker: Worker) -> tuple[Lease, ...]:
    """Return the leases that the node must keep alive. It has none once it has seen the run closed."""
    if worker.lease is None or worker.pc == "closed":
        return ()
    return (Lease(worker.lease, rules.keep_alive_ttl),)
