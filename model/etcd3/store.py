"""A model of etcd's v3 key space, as far as the rendezvous uses it: ``apply(store, request) -> (store, reply)``.

It knows keys, revisions and leases, and nothing about a rendezvous. It has no clock: a lease ends when the caller calls
``expire``. Each request takes effect at one instant, because etcd is linearizable for these requests.

The source is etcd's v3 API reference: "KV API", "Transaction" and "Lease API". The model uses only what etcd 3.4 to 3.6
allow by default: at most 128 comparisons and 128 writes in a transaction, and no nested transactions.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, replace
from typing import NamedTuple, TypeAlias


class Node(NamedTuple):
    """One key in etcd, with its value. The name is etcd's term, and has nothing to do with the nodes of a job."""

    key: str
    value: str
    created: int
    """The revision at which the key was created."""
    modified: int
    """The revision at which the key was last written."""
    lease: str | None = None
    """The lease with which the key expires, or None if it never does."""


View: TypeAlias = tuple[Node, ...]
"""The keys below a prefix at one instant, sorted."""


# --- requests -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Grant:
    """Create a lease. The client chooses its id, so that a repeated request changes nothing."""

    lease: str
    """The id of the new lease."""
    ttl: float
    """For how many seconds the lease lasts without a renewal."""


@dataclass(frozen=True, slots=True)
class Revoke:
    """End a lease, and delete its keys at the same instant. It is no error if the lease does not exist."""

    lease: str


class Created(NamedTuple):
    """The condition that the key was created at ``revision``. Revision 0 means that the key does not exist."""

    key: str
    revision: int


class Modified(NamedTuple):
    """The condition that the key was last written at ``revision``. Revision 0 means that the key does not exist."""

    key: str
    revision: int


Compare: TypeAlias = Created | Modified


class Put(NamedTuple):
    """Write a key, whether it exists or not."""

    key: str
    value: str
    lease: str | None
    """The lease with which the key expires, or None if it never does."""


class Delete(NamedTuple):
    """Delete a key, if it exists."""

    key: str


Write: TypeAlias = Put | Delete


@dataclass(frozen=True, slots=True)
class Txn:
    """A transaction: it checks conditions, writes and then reads, all at one instant."""

    compare: tuple[Compare, ...]
    """The conditions."""
    then: tuple[Write, ...]
    """The writes if all conditions hold."""
    otherwise: tuple[Write, ...] = ()
    """The writes if a condition does not hold."""
    read: str | None = None
    """The prefix to read after the writes, or None to read nothing."""


@dataclass(frozen=True, slots=True)
class Await:
    """Wait until the keys below a prefix differ from those that the client has seen, then read them.

    This stands for a watch. If a real watch returns without a change, the client repeats it, so that is not a step.
    """

    prefix: str
    seen: View | None = None
    """The keys as the client knows them. With None, they are read at once."""


Request: TypeAlias = Grant | Revoke | Txn | Await


# --- replies ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Done:
    """etcd has carried out the request."""

    held: bool = True
    """Whether the conditions of a transaction held."""
    view: View = ()
    """The keys that were read."""


@dataclass(frozen=True, slots=True)
class NoLease:
    """A write named a lease that does not exist, so nothing was written."""


@dataclass(frozen=True, slots=True)
class Compacted:
    """A watch has failed, because etcd has compacted the part of its history that the watch began in."""


Reply: TypeAlias = Done | NoLease | Compacted


# --- the key space ------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Store:
    """The state of etcd."""

    nodes: View = ()
    """All keys, sorted."""
    leases: tuple[str, ...] = ()
    """The ids of the leases that exist, sorted."""
    revision: int = 0
    """The revision of the last write."""

    def get(self, key: str) -> Node | None:
        """Return the entry of a key, or None if it does not exist."""
        index = bisect_left(self.nodes, (key,))
        return next((node for node in self.nodes[index : index + 1] if node.key == key), None)

    def below(self, prefix: str) -> View:
        """Return the entries whose keys begin with ``prefix``."""
        return tuple(node for node in self.nodes if node.key.startswith(prefix))


# TLA+: Woken
def enabled(store: Store, request: Request) -> bool:
    """Return whether etcd can answer the request now. Only an ``Await`` ever has to wait."""
    return not isinstance(request, Await) or request.seen != store.below(request.prefix)


def apply(store: Store, request: Request) -> tuple[Store, Reply]:
    """Carry out a request. Return the state of etcd after it, and the reply."""
    if isinstance(request, Await):
        return store, Done(view=store.below(request.prefix))
    if isinstance(request, Grant):
        return replace(store, leases=tuple(sorted({*store.leases, request.lease}))), Done()
    if isinstance(request, Revoke):
        return expire(store, request.lease), Done()
    return _transact(store, request)


# TLA+: Apply, NoLease
def _transact(store: Store, txn: Txn) -> tuple[Store, Reply]:
    """Carry out a transaction. If one of its writes names an unknown lease, none of them takes effect."""
    held = all(_holds(store, compare) for compare in txn.compare)
    writes = txn.then if held else txn.otherwise
    if any(isinstance(write, Put) and write.lease not in (None, *store.leases) for write in writes):
        return store, NoLease()
    after = _write(store, writes)
    return after, Done(held, () if txn.read is None else after.below(txn.read))


def _holds(store: Store, compare: Compare) -> bool:
    node = store.get(compare.key)
    if node is None:
        return compare.revision == 0
    if isinstance(compare, Created):
        return compare.revision == node.created
    return compare.revision == node.modified


# TLA+: PutDoc, DropDoc, Register
def _write(store: Store, writes: tuple[Write, ...]) -> Store:
    """Apply the writes of one transaction. They share one new revision, which is used only if a key changes."""
    nodes = list(store.nodes)
    revision = store.revision + 1
    for write in writes:
        index = bisect_left(nodes, (write.key,))
        old = nodes.pop(index) if index < len(nodes) and nodes[index].key == write.key else None
        if isinstance(write, Put):
            created = revision if old is None else old.created
            nodes.insert(index, Node(write.key, write.value, created=created, modified=revision, lease=write.lease))
    after = tuple(nodes)
    return store if after == store.nodes else Store(after, store.leases, revision)


# TLA+: EndLease
def expire(store: Store, lease: str) -> Store:
    """End a lease, and delete the keys that it holds."""
    nodes = tuple(node for node in store.nodes if node.lease != lease)
    leases = tuple(other for other in store.leases if other != lease)
    revision = store.revision if nodes == store.nodes else store.revision + 1
    return Store(nodes, leases, revision)
