"""Trace validation for the protocol on etcd v3. ``protocol.py`` has the interface."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial, reduce
from itertools import chain, product

from rallypoint.impl.etcd3.trace import TRACE_FORMAT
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
from rallypoint.testing.traces.protocol import END, LOOK, WRITE, Event, InferredStore, Protocol
from rallypoint.testing.traces.record import MEET, Record
from rallypoint.tla.tools.trace import Item, Trace
from rallypoint.tla.tools.trace_etcd3 import ETCD3


class _InferredEtcd3(InferredStore):
    worker = Worker
    store: Store

    def __init__(self, rules: Rules, slots: int, records: Sequence[Record]) -> None:
        super().__init__(rules, slots, records)
        self.config = Config(rules, slots, Budget())
        self.store = Store()
        grants = (record for record in records if isinstance(record.request, Grant))
        self._granted = {grant.request.lease for grant in grants if grant.reply is None or not grant.index}
        """These may exist at any time: their grant got no reply, or found them there, which etcd says without index."""
        shown = [
            (it.index, node)
            for it in sorted(records, key=lambda it: it.index)
            for node in getattr(it.reply, "view", ())
        ]
        self._created_keys = {(node.key, node.created) for _, node in shown}
        self._shown_until = defaultdict(int, {(node.key, node.modified): index for index, node in shown})
        self._unclaimed = sorted(_unclaimed(records).items()) if self.lost else []

    def _lost_writes(self, revision: int) -> list[Txn]:
        """Return the transactions without a reply that were sent before this revision."""
        requests = dict.fromkeys(record.request for record in self.lost_before(revision))
        return [request for request in requests if isinstance(request, Txn) and request.then]

    def take(self, event: Event) -> None:
        """First apply the lost writes whose revisions are due before this record, and which some node has seen."""
        while self._unclaimed and self._unclaimed[0][0] <= event.record.index:
            self._write_late(*self._unclaimed.pop(0))
        super().take(event)

    def _write_late(self, revision: int, shown: set[tuple[str, str | None]]) -> None:
        """Apply a lost write that explains the keys and values which were ``shown`` with this revision.

        A join is taken to open a round only if some node has seen that round. Another late join may have been first.
        """
        writes = self._lost_writes(revision)
        registrations = [replace(request, then=request.otherwise) for request in writes if request.otherwise]
        for held, request in product((False, True), registrations + writes):
            record = Record(0, MEET, replace(request, read=None), Done(held), revision)
            for before in (self.store, *(store for store, _, _ in self._vanished(record))):
                after = self.answer(replace(before, revision=revision - 1), record)[0]
                if shown <= {
                    (node.key, text) for node in after.nodes if node.modified == revision for text in (node.value, None)
                }:
                    self.store = after
                    self.inferred += 1
                    return

    def broken(self, before: Store) -> Iterator[str]:
        """Check only the invariants about ranks and world sizes. TLC checks the others."""
        state = State(system.Etcd(self.store), tuple(self.workers), Budget(), History())
        checked = ("RankUnique", "RanksDense", "WorldAgree")
        yield from (name for name in checked if not INVARIANTS[name](self.config, state))

    def answer(self, store: Store, record: Record) -> tuple[Store, Reply]:
        """Apply the request, at the recorded revision if it is a write.

        A lease that is granted again must have expired before. If the reply to that grant was lost, the expiry shows
        only when one of the lease's keys is missing, or is created anew.
        """
        for put in getattr(record.request, "otherwise", ()):
            if (put.key, record.index) in self._created_keys and put.lease in self._granted:
                store = self._expire(record, store, put.lease)
        store = etcd.expire(store, record.request.lease) if isinstance(record.request, Grant) else store
        store = replace(store, leases=tuple({*store.leases, *self._granted}))
        before = store if _order(record) == LOOK else replace(store, revision=record.index - 1)
        return etcd.apply(before, record.request)

    def _expire(self, record: Record, store: Store, lease: str) -> Store:
        """End a lease. A late grant may have brought it back, so a key that is shown later was written after that."""
        own = (it for it in store.nodes if it.lease == lease and lease in self._granted)
        kept = (it for it in own if self._shown_until[it.key, it.modified] >= record.index)
        return replace(expired := etcd.expire(store, lease), nodes=tuple(sorted({*expired.nodes, *kept})))

    def same(self, record: Record, reply: Reply) -> bool:
        return _without_leases(reply) == _without_leases(record.reply)

    def proved(self, record: Record) -> Store:
        for store, writes, expiries in chain(self._vanished(record), self._refusing(record)):
            if self.same(record, self.answer(store, record)[1]):
                self.inferred += writes
                self.expiries += expiries
                return store
        return self.store

    def _vanished(self, record: Record) -> Iterator[tuple[Store, int, int]]:
        """Yield stores without the keys that the reply lacks, each with the lost writes and the expiries it took.

        A lost deletion is tried first, because a lease that was taken for expired cannot come back.
        """
        for store in (*self._after_late(Delete, record), self.store):
            ended = set(_expired_leases(store, record)) & set(store.leases)
            yield reduce(partial(self._expire, record), ended, store), 0 if store is self.store else 1, len(ended)

    def _refusing(self, record: Record) -> Iterator[tuple[Store, int, int]]:
        """Yield the same for a failed comparison, whose reply does not say what had changed."""
        if isinstance(record.request, Txn) and record.reply == Done(held=False):
            yield from ((store, 1, 0) for store in self._after_late(Put, record))
            nodes = (self.store.get(compare.key) for compare in record.request.compare)
            yield from ((etcd.expire(self.store, node.lease), 0, 1) for node in nodes if node and node.lease)

    def _after_late(self, kind: type, record: Record) -> Iterator[Store]:
        """Yield the store after each lost write of this kind that would change it, and can precede the record."""
        revision = min(self.store.revision, record.index - 1)  # A later one may belong to a recorded write.
        before = replace(self.store, leases=tuple({*self.store.leases, *self._granted}), revision=revision)
        writes = (request for request in self._lost_writes(record.index) if isinstance(request.then[0], kind))
        stores = (etcd.apply(before, request)[0] for request in writes)
        return (store for store in stores if store != before)


def _unclaimed(records: Sequence[Record]) -> dict[int, set[tuple[str, str | None]]]:
    """Return the revisions that no answered write has created, each with its keys and their values, if known."""
    shown: dict[int, set[tuple[str, str | None]]] = defaultdict(set)
    for record in records:
        for node in getattr(record.reply, "view", ()):
            shown[node.created].add((node.key, None))
            shown[node.modified].add((node.key, node.value))
        for compare in getattr(record.request, "compare", ()):
            shown[compare.revision].add((compare.key, None))
    claimed = {0, *(record.index for record in records if _order(record) == WRITE)}
    return {revision: keys for revision, keys in shown.items() if revision not in claimed}


def _expired_leases(store: Store, record: Record) -> Iterator[str]:
    """Yield the leases that must have expired for etcd to give this reply."""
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


def _without_leases(reply: Reply) -> Reply:
    """Drop the leases from a reply, because real etcd names them by number and the model by text."""
    return (
        replace(reply, view=tuple(node._replace(lease=None) for node in reply.view))
        if isinstance(reply, Done)
        else reply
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
    first_fields = """min_workers max_workers root keep_alive_ttl closed_ttl one_document unchanged_only closed_checked
        all_confirm revision_numbers bounds_agreed told_when_stale leased_document tended lease_watched leave_at_once
        asked_anew id pc seen version rank world lease then address"""
    request = Request
    reply = Reply
    past = _InferredEtcd3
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
        """Return whether the reply has an index. One that refuses an unknown lease has none."""
        return record.index > 0

    def proves_expiry(self, item: Item) -> bool:
        if item.kind == self.elapsed:
            return item.after == "grant"
        return isinstance(item.request, Txn | Revoke) and item.reply is not None and not item.index

    def may_be_needed_early(self, item: Item) -> bool:
        """Return True for a lost write, which others may have seen, and for some refusals of a lease.

        A transaction without an else branch reports a missing lease only while its comparisons still hold.
        """
        if item.kind == "lost":
            return not isinstance(item.request, Grant)
        return item.kind == "write" and item.reply == NoLease() and not item.request.otherwise

    def address(self, worker: Worker, request: Request) -> str:
        if machine.lacks_address(worker) and isinstance(request, Txn):
            with contextlib.suppress(BrokenDocumentError):
                return next((docs.parse(put.value).address for put in request.then if isinstance(put, Put)), "")
        return ""

    def order(self, record: Record) -> int:
        return _order(record)

    def shown(self, rules: Rules, record: Record) -> str:
        """Return the kind of the item. Outside the state machine, only writes are shown: a member's upkeep or leave."""
        is_machine_step = record.kind == MEET
        if isinstance(record.request, Txn | Revoke):
            if record.reply is None:
                return "lost" if is_machine_step else "sent"
            return "write" if is_machine_step else "ask"
        if not is_machine_step:
            return ""
        if not isinstance(record.request, Grant):
            return "" if record.reply is None else "await"
        if record.reply is None:  # The specification delays only the grant of a node's own lease.
            return "" if record.request.lease.endswith(machine.CLOSING_LEASE_SUFFIX) else "lost"
        return "grant"

    def find_untraced(self, trace: Trace) -> list[str]:
        found = (machine.find_document(trace.rules, getattr(item.reply, "view", ())) for item in trace.items)
        named = {node for it in found if it is not None for node in (it.document.leader, *it.document.members)}
        return sorted(named - set(trace.names))


PROTOCOL = Etcd3()
