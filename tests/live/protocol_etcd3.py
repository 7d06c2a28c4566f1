"""The protocol over etcd's v3 API, as its recorded runs need it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import replace

from rallypoint.impl import trace
from rallypoint.live.protocol import END, LOOK, WRITE, Past, Protocol
from rallypoint.live.record import MEET, Record
from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3 import store as etcd
from rallypoint.model.etcd3 import system
from rallypoint.model.etcd3 import worker as machine
from rallypoint.model.etcd3.store import Await, Done, Grant, Node, NoLease, Put, Reply, Request, Revoke, Store, Txn
from rallypoint.model.etcd3.system import Budget, Config, History, State
from rallypoint.model.etcd3.worker import Rules, Worker
from rallypoint.spec.etcd3 import INVARIANTS
from rallypoint.tla.trace_etcd3 import ETCD3


class _Past(Past):
    worker = Worker
    store: Store

    def __init__(self, rules: Rules, slots: int, lost: Sequence[Record]) -> None:
        super().__init__(rules, slots, lost)
        self.config = Config(rules, slots, Budget())
        self.store = Store()

    def broken(self, before: Store) -> Iterator[str]:
        """Of those that say what members are told; TLC judges the others."""
        state = State(system.Etcd(self.store), tuple(self.workers), Budget(), History())
        told = ("RankUnique", "RanksDense", "WorldAgree")
        yield from (name for name in told if not INVARIANTS[name](self.config, state))

    def answer(self, store: Store, record: Record) -> tuple[Store, Reply]:
        """What has an index of its own was carried out right after the one before."""
        before = store if _order(record) == LOOK else replace(store, revision=record.index - 1)
        return etcd.apply(before, record.request)

    def same(self, record: Record, reply: Reply) -> bool:
        return _bare(reply) == _bare(record.reply)

    def proved(self, record: Record) -> Store:
        """After late writes, and without the leases that must have ended."""
        store = self.store
        for node in sorted(getattr(record.reply, "view", ()), key=lambda node: node.modified):
            if store.get(node.key) != node and (lost := self._writer(node)) is not None:
                store = etcd.apply(replace(store, revision=node.modified - 1), lost.request)[0]
                self.lost.remove(lost)
                self.inferred += 1
        for lease in sorted(set(_ended(store, record)) & set(store.leases)):
            store = etcd.expire(store, lease)
            self.expiries += 1
        return store

    def _writer(self, node: Node) -> Record | None:
        """A write without a reply that made this node."""
        for record in self.lost:
            request = record.request
            puts = (*request.then, *request.otherwise) if isinstance(request, Txn) else ()
            if any(isinstance(put, Put) and (put.key, put.value) == (node.key, node.value) for put in puts):
                return record
        return None


def _ended(store: Store, record: Record) -> Iterator[str]:
    """Leases without which the reply would have been another one."""
    request, reply = record.request, record.reply
    if isinstance(request, Txn) and isinstance(reply, Done) and reply.held:
        for compare in request.compare:
            node = store.get(compare.key)
            if node is not None and node.lease is not None and compare.revision == 0:
                yield node.lease
    if isinstance(request, Txn) and isinstance(reply, NoLease):
        yield from (put.lease for put in request.then if isinstance(put, Put) and put.lease is not None)
    prefix = request.prefix if isinstance(request, Await) else request.read if isinstance(request, Txn) else None
    if prefix is not None and isinstance(reply, Done):
        there = {node.key for node in reply.view}
        yield from (node.lease for node in store.below(prefix) if node.key not in there and node.lease is not None)


def _bare(reply: Reply) -> Reply:
    """Live views tell a lease by its number."""
    return (
        replace(reply, view=tuple(it._replace(lease=None) for it in reply.view)) if isinstance(reply, Done) else reply
    )


def _order(record: Record) -> int:
    if isinstance(record.request, Revoke):
        return END
    if not isinstance(record.request, Txn) or not isinstance(record.reply, Done):
        return LOOK
    return WRITE if (record.request.then if record.reply.held else record.request.otherwise) else LOOK


class Etcd3(Protocol):
    format = trace.ETCD3.number
    machine = machine
    table = machine.TABLE
    rules = Rules
    worker = Worker
    request = Request
    reply = Reply
    past = _Past
    specification = ETCD3
    closing = machine.CLOSING
    elapsed = "time"
    tells_late = True
    others = True
    drawn_from_lines = True

    def events(self, rules: Rules, worker: Worker, cut: bool) -> Iterator[tuple[str, Worker]]:
        yield from super().events(rules, worker, cut)
        yield "LeaseLost", machine.lease_lost(rules, worker)

    def is_placed(self, record: Record) -> bool:
        """A refused lease has no index."""
        return record.index > 0

    def address(self, worker: Worker, request: Request) -> str:
        if worker.pc == "finalise" and not worker.address and isinstance(request, Txn):
            with contextlib.suppress(BrokenDocumentError):
                return next((docs.parse(put.value).address for put in request.then if isinstance(put, Put)), "")
        return ""

    def order(self, record: Record) -> int:
        return _order(record)

    def shown(self, rules: Rules, record: Record) -> str:
        """The machine's are "write", "grant" and "await"; what a member owes the others, and its farewell, is "ask"."""
        meets, writes = record.kind == MEET, isinstance(record.request, Txn | Revoke)
        if record.reply is None:
            return "lost" if writes else ""
        if writes:
            return "write" if meets else "ask"
        return "" if not meets else "grant" if isinstance(record.request, Grant) else "await"

    def named(self, rules: Rules, request: Request, reply: Reply | None) -> set[str]:
        found = machine.document(rules, getattr(reply, "view", ()))
        return set() if found is None else {found[1].leader, *found[1].members}


PROTOCOL = Etcd3()
