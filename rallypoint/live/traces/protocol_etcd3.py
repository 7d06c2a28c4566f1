"""The protocol over etcd's v3 API, as its recorded runs need it."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import reduce
from itertools import chain, product

from rallypoint.impl.etcd3.trace import TRACE_FORMAT
from rallypoint.live.traces.protocol import END, LOOK, WRITE, Event, InferredStore, Protocol
from rallypoint.live.traces.record import MEET, Record
from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3 import store as etcd
from rallypoint.model.etcd3 import system
from rallypoint.model.etcd3.store import (
    Await,
    Delete,
    Done,
    Grant,
    NoLease,
    Put,
    Reply,
    Request,
    Revoke,
    Store,
    Txn,
)
from rallypoint.model.etcd3.system import Budget, Config, History, State
from rallypoint.model.etcd3.variants import machine
from rallypoint.model.etcd3.worker import Rules, Worker
from rallypoint.spec.etcd3 import INVARIANTS
from rallypoint.tla.tools.trace import Item
from rallypoint.tla.tools.trace_etcd3 import ETCD3


class _Past(InferredStore):
    worker = Worker
    store: Store

    def __init__(self, rules: Rules, slots: int, records: Sequence[Record]) -> None:
        super().__init__(rules, slots, records)
        self.config = Config(rules, slots, Budget())
        lost = dict.fromkeys(record.request for record in self.lost)
        self.store = Store()
        self._granted = {request.lease for request in lost if isinstance(request, Grant)}  # nobody knows when
        self._made = {(node.key, node.created) for it in records for node in getattr(it.reply, "view", ())}
        self._writes = [request for request in lost if isinstance(request, Txn) and request.then]
        self._unclaimed = sorted(_unclaimed(records).items()) if self._writes else []

    def take(self, event: Event) -> None:
        """After the writes without a reply whose revisions somebody has seen."""
        while self._unclaimed and self._unclaimed[0][0] <= event.record.index:
            self._write_late(*self._unclaimed.pop(0))
        super().take(event)

    def _write_late(self, revision: int, shown: set[tuple[str, str | None]]) -> None:
        for held, request in product((False, True), self._writes):
            record = Record(0, MEET, replace(request, read=None), Done(held), revision)
            for before in (self.store, *(store for store, _, _ in self._vanished(record))):
                after = self.answer(replace(before, revision=revision - 1), record)[0]
                if shown <= {
                    (it.key, text) for it in after.nodes if it.modified == revision for text in (it.value, None)
                }:
                    self.store = after
                    self.inferred += 1
                    return

    def broken(self, before: Store) -> Iterator[str]:
        """Of those that say what members are told; TLC judges the others."""
        state = State(system.Etcd(self.store), tuple(self.workers), Budget(), History())
        told = ("RankUnique", "RanksDense", "WorldAgree")
        yield from (name for name in told if not INVARIANTS[name](self.config, state))

    def answer(self, store: Store, record: Record) -> tuple[Store, Reply]:
        """What has an index of its own was carried out right after the one before. A lease that is granted has
        ended, if it was there before; where that reply was lost, it shows in a key that is made anew."""
        for put in getattr(record.request, "otherwise", ()):
            if (put.key, record.index) in self._made and put.lease in self._granted:
                store = etcd.expire(store, put.lease)
        store = etcd.expire(store, record.request.lease) if isinstance(record.request, Grant) else store
        store = replace(store, leases=tuple({*store.leases, *self._granted}))
        before = store if _order(record) == LOOK else replace(store, revision=record.index - 1)
        return etcd.apply(before, record.request)

    def same(self, record: Record, reply: Reply) -> bool:
        return _bare(reply) == _bare(record.reply)

    def proved(self, record: Record) -> Store:
        for store, writes, expiries in chain(self._vanished(record), self._refusing(record)):
            if self.same(record, self.answer(store, record)[1]):
                self.inferred += writes
                self.expiries += expiries
                return store
        return self.store

    def _vanished(self, record: Record) -> Iterator[tuple[Store, int, int]]:
        """The store without the keys that the reply lacks, and by how many late writes and ended leases.

        A late removal is tried first: a lease that is taken for ended cannot come back.
        """
        for store in (*self._after_late(Delete), self.store):
            ended = set(_ended(store, record)) & set(store.leases)
            yield reduce(etcd.expire, ended, store), store is not self.store, len(ended)

    def _refusing(self, record: Record) -> Iterator[tuple[Store, int, int]]:
        """The same for a comparison that has failed, which does not say why."""
        if isinstance(record.request, Txn) and record.reply == Done(held=False):
            yield from ((store, 1, 0) for store in self._after_late(Put))
            nodes = (self.store.get(compare.key) for compare in record.request.compare)
            yield from ((etcd.expire(self.store, node.lease), 0, 1) for node in nodes if node and node.lease)

    def _after_late(self, kind: type) -> Iterator[Store]:
        before = replace(self.store, leases=tuple({*self.store.leases, *self._granted}))
        stores = (etcd.apply(before, request)[0] for request in self._writes if isinstance(request.then[0], kind))
        return (store for store in stores if store != before)


def _unclaimed(records: Sequence[Record]) -> dict[int, set[tuple[str, str | None]]]:
    """The revisions that no answered write has made: which keys got them, and which values (None: unknown)."""
    shown: dict[int, set[tuple[str, str | None]]] = defaultdict(set)
    for record in records:
        for node in getattr(record.reply, "view", ()):
            shown[node.created].add((node.key, None))
            shown[node.modified].add((node.key, node.value))
        for compare in getattr(record.request, "compare", ()):
            shown[compare.revision].add((compare.key, None))
    claimed = {0, *(record.index for record in records if _order(record) == WRITE)}
    return {revision: keys for revision, keys in shown.items() if revision not in claimed}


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
    format = TRACE_FORMAT.number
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
    unordered = True

    def events(self, rules: Rules, worker: Worker, cut: bool) -> Iterator[tuple[str, Worker]]:
        yield from super().events(rules, worker, cut)
        yield "LeaseLost", machine.lease_lost(rules, worker)

    def is_placed(self, record: Record) -> bool:
        """A refused lease has no index."""
        return record.index > 0

    def proves_expiry(self, item: Item) -> bool:
        if item.kind == self.elapsed:
            return item.after == "grant"
        return isinstance(item.request, Txn | Revoke) and item.reply is not None and not item.index

    def may_be_needed_early(self, item: Item) -> bool:
        """Others may have seen a lost write. A write without an else branch names its lease only while its compares
        hold."""
        return item.kind == "lost" or (item.kind == "write" and item.reply == NoLease() and not item.request.otherwise)

    def address(self, worker: Worker, request: Request) -> str:
        if worker.pc == "finalise" and not worker.address and isinstance(request, Txn):
            with contextlib.suppress(BrokenDocumentError):
                return next((docs.parse(put.value).address for put in request.then if isinstance(put, Put)), "")
        return ""

    def order(self, record: Record) -> int:
        return _order(record)

    def shown(self, rules: Rules, record: Record) -> str:
        """The machine's are "write", "grant" and "await"; what a member owes the others, and its farewell, is "ask".
        Without a reply they are "lost" and "sent"."""
        meets, writes = record.kind == MEET, isinstance(record.request, Txn | Revoke)
        if record.reply is None:
            return "" if not writes else "lost" if meets else "sent"
        if writes:
            return "write" if meets else "ask"
        return "" if not meets else "grant" if isinstance(record.request, Grant) else "await"

    def named(self, rules: Rules, request: Request, reply: Reply | None) -> set[str]:
        found = machine.find_document(rules, getattr(reply, "view", ()))
        return set() if found is None else {found[1].leader, *found[1].members}


PROTOCOL = Etcd3()
