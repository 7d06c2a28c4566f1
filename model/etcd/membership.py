"""What a node must keep alive, and what a member learns when it asks whether it must join again.

These functions only answer questions. The decisions that change a node's state are in ``worker.py``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rallypoint.model.core.run import FAILED, NODE_FAILED, MembershipStatus
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.document import CLOSED, FINAL, Document
from rallypoint.model.etcd.participant import (
    NodeState,
    Worker,
    document_ttl,
    is_leader,
    is_mixed,
    owns_last_call,
    setup_text,
)
from rallypoint.model.etcd.rules import Rules, active_version_key, version_directory
from rallypoint.model.text import count_nodes


class Lease(NamedTuple):
    """A key that the driver must keep alive."""

    key: str
    ttl: float
    """The driver must renew the key well within this many seconds."""
    guard: str | None = None
    """If it is set, the key is renewed only while it has this value."""


CREATING: tuple[NodeState, ...] = ("counter", "recount", "bump", "register", "publish")
"""The states that a node passes through while it opens a round."""


def _is_opening(worker: Worker) -> bool:
    """Return whether the node is opening a round. One that has read a document registers in an existing round."""
    if worker.pc == "register":
        return worker.seen is None
    return worker.pc in CREATING


# TLA+: KeepsDocument
def leases(rules: Rules, worker: Worker) -> tuple[Lease, ...]:
    """Return the keys that the node must keep alive: its own, and the document while the round depends on the node."""
    own = () if worker.lease is None else (Lease(worker.lease, rules.keep_alive_ttl),)
    document_key = active_version_key(rules)
    if owns_last_call(rules, worker):
        return (*own, Lease(document_key, rules.joinable_ttl, guard=worker.seen))
    if _is_opening(worker):
        return (*own, Lease(document_key, rules.setup_ttl, guard=setup_text(worker)))
    if worker.rank is None or worker.seen is None:
        return own
    document = docs.parse(worker.seen)
    ttl = document_ttl(rules, document)
    # PyTorch's nodes have no keep-alive before they confirm. If one of them is lost, only the document's expiry frees
    # the others, so the leader of a mixed round must not renew it.
    if ttl is None or not is_leader(worker, document) or is_mixed(document):
        return own
    return (*own, Lease(document_key, ttl, guard=worker.seen))


# TLA+: HeldBy
def held_key(rules: Rules, worker: Worker) -> str | None:
    """Return the node's key that does not expire in the model, except by the fault ``lost_leases``."""
    return worker.lease


def membership_status(rules: Rules, worker: Worker, text: str | None, keys: tuple[str, ...]) -> MembershipStatus:
    """Return the answer to a member's ``num_nodes_waiting()``. A count above 0 tells its agent to join again.

    ``text`` is the document, and ``keys`` are the keys in the directory of the member's round.

    The count is 1 if that round is gone or has lost a member, or if the job has failed. If the round was closed for
    another reason, the member may finish its work. Nodes that wait behind a full round are not counted (report R63).
    """
    document = None if text is None else docs.parse(text)
    if worker.pc == "closed":
        return MembershipStatus(waiting=0, stale=False, reason="")
    if reason := _why_stale(worker, document, keys):
        return MembershipStatus(waiting=1, stale=True, reason=reason)
    if document is None or document.status != FINAL or not has_room(rules, document):
        return MembershipStatus(waiting=0, stale=False, reason="")
    count = count_waiting(rules, document, keys)
    return MembershipStatus(waiting=count, stale=False, reason=f"{count_nodes(count)} waiting to join" if count else "")


# TLA+: Stale
def _why_stale(worker: Worker, document: Document | None, keys: tuple[str, ...]) -> str:
    """Say why the member's round is over. Return an empty text if it is not."""
    if document is not None and document.status == CLOSED and document.outcome == FAILED:
        return NODE_FAILED
    if document is None or document.version != worker.version or document.status not in (FINAL, CLOSED):
        return f"version {worker.version} is over: the run is {document.status if document else docs.ABSENT} now"
    if document.status == CLOSED:
        return ""
    if lost := [key for key in document.keep_alives or () if key not in keys]:
        return f"the keep-alive of {lost[0]} is gone: version {document.version} has lost a member"
    if _is_set_back(worker, document):
        return f"version {document.version} is another one of this number: etcd was set back"
    return ""


def _is_set_back(worker: Worker, document: Document) -> bool:
    """Return whether another round has the number of the member's own, as after etcd was restored from a backup."""
    return docs.rank_of(document, worker.id) != worker.rank


def has_room(rules: Rules, document: Document) -> bool:
    """Return whether a new round could be larger than this one. If not, the waiting nodes are standbys."""
    return docs.size(document) < rules.max_workers


def count_waiting(rules: Rules, document: Document, keys: tuple[str, ...]) -> int:
    """Return how many nodes wait behind a final round, without those of ours whose key has expired."""
    directory = version_directory(rules, document.version)
    dead = [waiter for waiter in document.waiters or () if f"{directory}/waiter_{waiter}" not in keys]
    return max(0, (document.num_workers_waiting or 0) - len(dead))


def living_nodes(keys: Iterable[str]) -> frozenset[str]:
    """Return the ids of the nodes that have a keep-alive or a waiter's key among these."""
    names = (key.rpartition("/")[2].partition("_") for key in keys)
    return frozenset(node_id for kind, _, node_id in names if kind in ("alive", "waiter"))
