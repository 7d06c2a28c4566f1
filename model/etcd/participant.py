"""The state of one node, the names of its own keys, and the questions that it asks about a document.

Our node and PyTorch's share this data. Their decisions are in ``worker.py`` and ``pytorch.py``.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, Literal, TypeAlias

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.document import FINAL, FROZEN, JOINABLE, Document
from rallypoint.model.etcd.rules import Rules, version_directory

ActiveState: TypeAlias = Literal[
    # Finding the current round.
    "read",
    "wait",
    "foreign",
    # Opening a round.
    "create",
    "counter",
    "recount",
    "bump",
    "publish",
    # Joining and confirming it.
    "register",
    "join",
    "peers",
    "freeze",
    "ready",
    "confirm",
    "wait_final",
    "publish_address",
    "await_address",
    # Waiting behind a final round.
    "alive",
    "queue",
    "announce",
    "monitor",
    "destroy",
    # Leaving, and closing the run.
    "leave",
    "withdraw",
    "close_read",
    "close",
    "close_create",
]
"""The states in which our node has a request to send. Each has a row in ``worker.TABLE``."""

PyTorchState: TypeAlias = Literal[
    "init",
    "mkdir",
    "join_read",
    "peers_read",
    "confirm_read",
    "keep_alive",
    "final_read",
    "announce_read",
    "monitor_read",
]
"""The additional states of PyTorch's node. Each has a row in ``pytorch.TABLE``."""

EndState: TypeAlias = Literal[
    "member",  # The node has a rank in a final round.
    "closed",  # The run is closed.
    "overruled",  # The node wanted to close the run, but the job has gone on without it.
    "timed_out",  # The rendezvous did not complete in time.
    "mismatch",  # The run belongs to nodes with another --nnodes.
    "fatal",  # PyTorch's handler has raised an exception that ends its agent.
    "crashed",  # The node's process is gone.
]
"""The states in which an attempt to join, or to close the run, has ended."""

NodeState: TypeAlias = ActiveState | PyTorchState | EndState

MEMBER: Final = "member"
# TLA+: Ended
ENDED: tuple[NodeState, ...] = (MEMBER, "closed", "overruled", "timed_out", "mismatch", "fatal", "crashed")

READY = "ready"
"""The value that a participant writes into its keep-alive, in place of its id, once it has seen its round frozen."""


@dataclass(frozen=True, slots=True)
class Worker:
    """The state of one node. As in PyTorch's etcd handler, the class is called a worker; it is no training process."""

    id: str
    """Names one attempt to join. A node gets a new id when it restarts, and for each new round."""
    pc: NodeState = "create"
    """The program counter: it says which request is next, or how the attempt has ended."""
    seen: str | None = None
    """The text of the document or the counter as last read. The next compare-and-swap, or wait, compares with it."""
    version: int | None = None
    """The number of the round that the node is opening, joining, waiting behind, or a member of."""
    rank: int | None = None
    """The node's rank, once it is a participant."""
    world: int | None = None
    """The number of nodes in its round, once it is a member."""
    lease: str | None = None
    """The key that the node must keep alive: its keep-alive, or its key as a waiting node."""
    guests: tuple[str, ...] = ()
    """In the state "join": the ids of the nodes that this leader is about to admit."""
    mixed: bool = False
    """Whether the member's round includes nodes of PyTorch, which do not watch the other members' keep-alives."""
    address: str = ""
    """At "confirm": the address that rank 0 publishes. For a member: rank 0's address, if the document had it."""
    outcome: str = ""
    """The job's outcome with which the node closes the run, or has found it closed. It is empty if unknown."""
    serial: int = 0
    """The serial number of the next reservation that the node tries to create."""
    reserved: int = 0
    """The serial number of the reservation that it has last created or found."""

    def is_at(self, *states: NodeState) -> bool:
        """Return whether the node is in one of these states. Unlike ``in``, this lets mypy check their spelling."""
        return self.pc in states


# --- keys and texts -----------------------------------------------------------------------------------------------


def keep_alive_key(rules: Rules, worker: Worker) -> str:
    """Return the key that shows that a participant is alive.

    It is named after the node's id and not its rank, so that it can exist before the node has a rank.
    """
    return f"{version_directory(rules, worker.version)}/alive_{worker.id}"


def waiter_key(rules: Rules, worker: Worker) -> str:
    """Return the key that shows that a node which waits behind a final round is alive."""
    return f"{version_directory(rules, worker.version)}/waiter_{worker.id}"


def address_key(rules: Rules, worker: Worker) -> str:
    """Return the key under which rank 0 publishes its address if the final document does not have it.

    In the model, it stands for the two keys that PyTorch writes into the round's store: the host and the port.
    """
    return f"{version_directory(rules, worker.version)}/address"


def seen_text(worker: Worker) -> str:
    """Return the text that the node has read last. The node must be in a state in which it has read one."""
    assert worker.seen is not None
    return worker.seen


def seen_document(worker: Worker) -> Document:
    """Return the document that the node has read last."""
    return docs.parse(seen_text(worker))


# TLA+: Owner
def owner_name(worker: Worker) -> str | None:
    """Return the name with which the node signs its rank and a round that it opens.

    The signature lets it recognise its own write after a lost reply. PyTorch's nodes have none.
    """
    return worker.id


# TLA+: Setup
def setup_text(worker: Worker) -> str:
    """Return the document with which this node reserves the right to open the next round."""
    return docs.render(docs.setup(owner_name(worker), worker.reserved))


def holding(worker: Worker, serial: int) -> Worker:
    """Return the node once it holds its reservation with this serial number."""
    return replace(worker, reserved=serial)


# TLA+: Hurried
def document_ttl(rules: Rules, document: Document) -> float | None:
    """Return the TTL with which to write a joinable or frozen document, or None if it must not expire.

    A document has a TTL whenever the round depends on particular nodes: on the one that times the last call, or on all
    that have yet to confirm. If they are lost, the document expires, and the others start over.
    """
    if document.status == FROZEN:
        return rules.frozen_ttl
    if document.status == JOINABLE and docs.size(document) >= rules.min_workers:
        return rules.joinable_ttl
    return None


# --- questions about a document -----------------------------------------------------------------------------------


# TLA+: Rank
def rank_in(rules: Rules, worker: Worker, document: Document) -> int | None:
    """Return the node's rank in this round, or None if it has none or has given up its keep-alive for this round."""
    expected_key = keep_alive_key(rules, replace(worker, version=document.version))
    if worker.lease != expected_key:
        return None
    return docs.rank_of(document, worker.id)


def is_leader(worker: Worker, document: Document) -> bool:
    """Return whether this node admits our other nodes to the round, and writes their confirmations."""
    return docs.leader(document) == worker.id


def is_mixed(document: Document) -> bool:
    """Return whether nodes of PyTorch take part in the round. Their ranks have no owner."""
    return len(document.owners or ()) < docs.size(document)


def has_confirmed(rules: Rules, worker: Worker, document: Document) -> bool:
    """Return whether the document lists this node's confirmation."""
    return keep_alive_key(rules, worker) in (document.keep_alives or ())


def owned_keys(rules: Rules, document: Document) -> tuple[str, ...]:
    """Return the keep-alives of our participants, in the order of their ranks. The first is the leader's."""
    directory = version_directory(rules, document.version)
    return tuple(f"{directory}/alive_{owner}" for _, owner in document.owners or ())


# TLA+: Watched
def watched_keys(rules: Rules, worker: Worker, document: Document) -> tuple[str, ...]:
    """Return the keys that this node watches. If one of them is gone, it cannot go on as before.

    While a round forms, only the leader watches all of them. The others watch the leader's and their own. A node
    that waits behind a final round watches its own key, too, because the members do not count it without that key.
    """
    confirmed = document.keep_alives or ()
    if document.status == FINAL:
        keys = set(confirmed)
        if worker.pc == "monitor" and worker.lease is not None:
            keys.add(worker.lease)
    elif docs.leader(document) in (None, worker.id):
        keys = {*owned_keys(rules, document), *confirmed}
    else:
        keys = {owned_keys(rules, document)[0]}
        if worker.lease is not None:
            keys.add(worker.lease)
    return tuple(sorted(keys))


def bounds(rules: Rules) -> tuple[int, int] | None:
    """Return the minimum and maximum that the node writes into a round that it opens. PyTorch's nodes write none."""
    return rules.min_workers, rules.max_workers


def has_other_bounds(rules: Rules, document: Document) -> bool:
    """Return whether the round was opened by a node whose ``--nnodes`` differs from this node's.

    Such nodes must not share a round, because they would disagree on when it is full (defects L-Q and L-R).
    """
    return document.bounds not in (None, bounds(rules))


def owns_last_call(rules: Rules, worker: Worker) -> bool:
    """Return whether this node must time the last call. As in PyTorch, that is the node that completed the minimum."""
    return worker.pc == "peers" and worker.rank == rules.min_workers - 1


def start_address_exchange(worker: Worker) -> Worker:
    """Let rank 0 of a final round publish its address under ``address_key``, and let the other members wait for it."""
    return replace(worker, pc="publish_address" if worker.rank == 0 else "await_address")
