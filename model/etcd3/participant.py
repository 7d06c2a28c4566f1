"""The state of one node, and the questions that it asks about the keys that it has read.

Nothing here changes a node's state. Its decisions are in ``worker.py``.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, Literal, NamedTuple, TypeAlias

from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3.document import Document
from rallypoint.model.etcd3.rules import Rules, closed_key, confirmed_key, version_key, worker_key
from rallypoint.model.etcd3.store import Node, View

ActiveState: TypeAlias = Literal[
    "grant",
    "join",
    "wait",
    "foreign",
    "confirm",
    "gather",
    "look",
    "freeze",
    "thaw",
    "finalise",
    "leave",
    "close_read",
    "close_grant",
    "close",
]
"""The states in which a node has a request to send. Each has a row in ``worker.TABLE``."""

EndState: TypeAlias = Literal[
    "member",  # The node has a rank in a final round.
    "closed",  # The run is closed.
    "overruled",  # The node wanted to close the run, but the job has gone on without it.
    "timed_out",  # The rendezvous did not complete in time.
    "mismatch",  # The run belongs to nodes with another --nnodes.
    "crashed",  # The node's process is gone.
]
"""The states in which an attempt to join, or to close the run, has ended."""

NodeState: TypeAlias = ActiveState | EndState

MEMBER: Final = "member"
# TLA+: Ended
ENDED: tuple[NodeState, ...] = (MEMBER, "closed", "overruled", "timed_out", "mismatch", "crashed")
CLOSING: tuple[NodeState, ...] = ("close_read", "close_grant", "close")
# TLA+: Between
BETWEEN: tuple[NodeState, ...] = ("leave", *CLOSING)
"""The states in which a node is busy, but does not wait for a rendezvous."""


@dataclass(frozen=True, slots=True)
class Worker:
    """The state of one node. As in PyTorch's etcd handler, the class is called a worker; it is no training process."""

    id: str
    """Names one attempt to join, and its lease. A node gets a new id when it restarts, and for each new round."""
    pc: NodeState = "grant"
    """The program counter: it says which request is next, or how the attempt has ended."""
    seen: View | None = None
    """The keys that the node has read last. It builds its next write from them, or waits until they change."""
    version: int | None = None
    """The number of the round that the node is joining, or is a member of."""
    rank: int | None = None
    """The node's rank, once it is a member."""
    world: int | None = None
    """The number of nodes in its round, once it is a member."""
    lease: str | None = None
    """The lease that the node must keep alive."""
    then: NodeState | Literal[""] = ""
    """In the state "leave": the state that follows when the lease has been revoked."""
    address: str = ""
    """While it joins: where it would serve the workers' store as rank 0. For a member: the address of rank 0."""
    outcome: str = ""
    """The job's outcome with which the node closes the run, or has found it closed. It is empty if unknown."""

    def is_at(self, *states: NodeState) -> bool:
        """Return whether the node is in one of these states. Unlike ``in``, this lets mypy check their spelling."""
        return self.pc in states


class StoredDocument(NamedTuple):
    """The document as it was read from etcd."""

    entry: Node
    """The document's key, with the revisions that created and last modified it."""
    document: Document


class ClosedMarker(NamedTuple):
    """The value of the key that marks a run as closed. Both fields are empty in an empty marker."""

    outcome: str
    """The outcome of the job."""
    version: str
    """The number of the round that was current, as text. It is "0" if there was none."""


_LAST_CHARACTER = "\U0010ffff"


def keys_below(view: View, prefix: str) -> View:
    """Return the entries whose keys begin with ``prefix``. A view is sorted by key, so they are adjacent."""
    start = bisect_left(view, (prefix,))
    end = bisect_left(view, (prefix + _LAST_CHARACTER,))
    return view[start:end]


def _find(view: View, key: str) -> Node | None:
    index = bisect_left(view, (key,))
    if index < len(view) and view[index].key == key:
        return view[index]
    return None


def find_document(rules: Rules, view: View) -> StoredDocument | None:
    """Return the document in a view, or None if no round is open. Raises BrokenDocumentError."""
    entry = _find(view, version_key(rules))
    if entry is None:
        return None
    return StoredDocument(entry, docs.parse(entry.value))


def seen_document(rules: Rules, worker: Worker) -> StoredDocument:
    """Return the document that the node has read last. The node must be in a state in which it has read one."""
    assert worker.seen is not None
    found = find_document(rules, worker.seen)
    assert found is not None
    return found


# TLA+: Number
def round_number(rules: Rules, node: Node) -> int:
    """Return the number of the round whose document is in this key: the revision at which etcd created the key."""
    return node.created


# TLA+: none
def is_closed(rules: Rules, view: View) -> bool:
    """Return whether the run is closed, so that no node may join it."""
    return _find(view, closed_key(rules)) is not None


# TLA+: Told
def closed_marker(rules: Rules, view: View) -> ClosedMarker | None:
    """Return why the run was closed, or None if it is open."""
    entry = _find(view, closed_key(rules))
    if entry is None:
        return None
    outcome, _, version = entry.value.partition(" ")
    return ClosedMarker(outcome, version)


@lru_cache(maxsize=256)
def bounds_text(low: int, high: int) -> str:
    """Return the value with which a node registers: its minimum and maximum number of nodes."""
    return json.dumps({"min": low, "max": high}, separators=(",", ":"))


# TLA+: Agree
def has_other_bounds(rules: Rules, document: Document) -> bool:
    """Return whether the round was opened by a node whose ``--nnodes`` differs from this node's."""
    return (document.min, document.max) != (rules.min_workers, rules.max_workers)


# TLA+: Agree
def _with_same_bounds(rules: Rules, registrations: View) -> list[Node]:
    own_bounds = bounds_text(rules.min_workers, rules.max_workers)
    return [entry for entry in registrations if entry.value == own_bounds]


# TLA+: AskedAnew
def _opened_at(rules: Rules, view: View) -> int:
    """Return the revision at which the current round was opened, or 0 if there is none."""
    entry = _find(view, version_key(rules))
    return 0 if entry is None else entry.created


# TLA+: Candidates, AskedAnew
def other_candidates(rules: Rules, view: View, leader: str) -> list[Node]:
    """Return the registrations of the nodes that could join the leader's round, without the leader's own.

    Every node registers again when its round is over. A registration that is older than the current round belongs to a
    member of the previous one, which may not notice for a long time that its round has ended. It does not count.
    """
    opened_at = _opened_at(rules, view)
    leader_key = worker_key(rules, leader)
    registrations = _with_same_bounds(rules, keys_below(view, worker_key(rules, "")))
    return [entry for entry in registrations if entry.key != leader_key and entry.modified > opened_at]


def candidates(rules: Rules, view: View, leader: str) -> tuple[str, ...]:
    """Return the ids of the nodes that could form the round: the leader, then the others as they first registered."""
    others = sorted(other_candidates(rules, view, leader), key=lambda entry: entry.created)
    return (leader, *(entry.key.rpartition("/")[2] for entry in others))


def lost_members(rules: Rules, view: View, document: Document) -> tuple[str, ...]:
    """Return the members whose registration is gone, because their lease has expired or was revoked."""
    prefix = worker_key(rules, "")
    registered = {entry.key for entry in keys_below(view, prefix)}
    return tuple(name for name in document.members if prefix + name not in registered)


# TLA+: Unconfirmed
def unconfirmed_members(rules: Rules, view: View, document: Document, revision: int) -> tuple[str, ...]:
    """Return the members that have not confirmed the list of members that was written at ``revision``.

    The leader is never among them: it confirms by making the round final.
    """
    prefix = confirmed_key(rules, "")
    expected_value = str(revision)
    confirmed = {entry.key for entry in keys_below(view, prefix) if entry.value == expected_value}
    return tuple(name for name in document.members[1:] if prefix + name not in confirmed)
