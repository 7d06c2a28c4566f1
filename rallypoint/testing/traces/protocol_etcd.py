"""Trace validation for the protocol on etcd v2, with our nodes or PyTorch's. ``protocol.py`` has the interface."""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import reduce
from itertools import chain
from typing import Any, NamedTuple, TypeAlias

from rallypoint.impl.etcd.trace import TRACE_FORMAT
from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import system
from rallypoint.model.etcd.rules import HARDENING, Rules, upstream
from rallypoint.model.etcd.store import Reply, Request, Store
from rallypoint.model.etcd.system import Budget, Config
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Worker
from rallypoint.spec.etcd import INVARIANTS
from rallypoint.testing.traces.protocol import LOOK, WRITE, InferredStore, Protocol
from rallypoint.testing.traces.record import MEET, Record
from rallypoint.tla.tools.trace import Trace
from rallypoint.tla.tools.trace_etcd import ETCD, NODES_WITH

UNJUDGED = ("StopHasCause", "AnswersAreTrue", "NobodyIsLeftOut")
"""The invariants that a trace cannot check, because it has no timeouts, crashes or answers to an agent."""

_VERSION = re.compile(r"/v_\d+")
_LEASED = re.compile(r"/v_\d+/(alive|waiter|rank)_[^/]+")
_MOST_LOST_WRITES = 3  # One reply is explained by no more than this many.
_OF_PYTORCH = "at least one of PyTorch's handler"  # Its nodes have no ids.
_Entry: TypeAlias = tuple[str, int | None, str]  # A node, the number of a round, and what the node has done there.


class _Explanation(NamedTuple):
    """The store after some steps that no node has recorded."""

    store: Store
    writes: tuple[Record, ...]
    expiries: int

    def without(self, *keys: str) -> _Explanation:
        """Let those of the keys expire that have a TTL."""
        expiring = [key for key in keys if (node := self.store.get(key)) is not None and node.ttl]
        return _Explanation(reduce(etcd.expire, expiring, self.store), self.writes, self.expiries + len(expiring))


class _InferredEtcd(InferredStore):
    worker = Worker
    store: Store

    def __init__(self, rules: Rules, slots: int, records: Sequence[Record]) -> None:
        super().__init__(rules, slots, [record for record in records if isinstance(record.request, etcd.WRITES)])
        # The budget allows a lease to expire early, because a loaded machine sometimes renews too late.
        self.config = Config(rules, slots, Budget(lost_leases=1, closes=1, delays=len(self.lost)))
        self.state = system.initial(self.config)._replace(left=Budget())
        self.store = self.state.store
        self._sightings = _list_sightings(records)

    def broken(self, before: Store) -> Iterator[str]:
        """Check the invariants for our nodes only. PyTorch's violate them, and must merely match the model."""
        history = system.remember(self.rules, self.state.history, before, self.store)
        self.state = self.state._replace(store=self.store, workers=tuple(self.workers), history=history)
        if not self.rules.reread:
            yield from (
                name
                for name, holds in INVARIANTS.items()
                if name not in UNJUDGED and not holds(self.config, self.state)
            )

    def answer(self, store: Store, record: Record) -> tuple[Store, Reply]:
        return etcd.apply(store, record.request)

    def same(self, record: Record, reply: Reply) -> bool:
        """Compare the replies, ignoring the workers' store and the extra data in a round's directory."""
        found = _found(record)
        if isinstance(found, etcd.Listing):
            foreign = {f"{record.request.key}/kv", f"{record.request.key}/extra_data"}
            found = replace(found, keys=tuple(key for key in found.keys if key not in foreign))
        return reply == found

    def proved(self, record: Record) -> Store:
        """Apply the fewest lost writes that explain the reply, and expire the keys that it shows to be gone.

        A refusal fits many writes. So an explanation is preferred if it leaves the value that is seen next.
        """
        fitting = (each for each in self._explanations(record) if self.same(record, self.answer(each.store, record)[1]))
        if (chosen := next(fitting, None)) is None:
            return self.store
        key = record.request.key
        later = (value for index, value in self._sightings[key] if index >= record.index)
        if isinstance(record.reply, etcd.Failed) and chosen.writes and (value := next(later, None)) is not None:
            chosen = next((each for each in chain([chosen], fitting) if each.store.value(key) == value), chosen)
        for lost in chosen.writes:
            self.lost.remove(lost)
        self.inferred += len(chosen.writes)
        self.expiries += chosen.expiries
        return chosen.store

    def _explanations(self, record: Record) -> Iterator[_Explanation]:
        """Yield what may have happened before this record without a trace, with the fewest lost writes first."""
        about = (lost for lost in self.lost_before(record.index) if _is_about(lost.request.key, record.request))
        suspects = {lost.request: lost for lost in about}.values()
        queue, reached = [_Explanation(self.store, (), 0)], {etcd.forget_indices(self.store)}
        for each in queue:
            yield each.without(*_absent(each.store, record.request, _found(record)))
            for lost in suspects if len(each.writes) < _MOST_LOST_WRITES else ():
                for base in (each, each.without(lost.request.key)):
                    after = etcd.apply(base.store, lost.request)[0]
                    if after is not base.store and (keys := etcd.forget_indices(after)) not in reached:
                        reached.add(keys)
                        queue.append(_Explanation(after, (*base.writes, lost), base.expiries))
        created = self._create_listed_keys(_found(record), suspects)
        yield created.without(*_absent(created.store, record.request, _found(record)))

    def _create_listed_keys(self, found: Reply, suspects: Iterable[Record]) -> _Explanation:
        """Let a lost write create each key that the reply lists and the store lacks, however many those are."""
        listed, each = getattr(found, "keys", getattr(found, "crowd", ())), _Explanation(self.store, (), 0)
        for lost in suspects:
            key, after = lost.request.key, etcd.apply(each.store, lost.request)[0]
            if key in listed and each.store.get(key) is None and after.get(key) is not None:
                each = _Explanation(after, (*each.writes, lost), 0)
        return each


def _list_sightings(records: Sequence[Record]) -> dict[str, list[tuple[int, str]]]:
    """Return the values that the replies show each key to have had, with their indices and in that order."""
    sightings: dict[str, list[tuple[int, str]]] = defaultdict(list)
    for record in sorted(records, key=lambda record: record.index):
        is_done_write = isinstance(record.request, etcd.WRITES) and isinstance(record.reply, etcd.Done)
        value = getattr(record.request, "prev", None) if is_done_write else getattr(record.reply, "value", None)
        if value is not None:
            sightings[record.request.key].append((record.index - is_done_write, value))
    return sightings


def _is_about(key: str, request: Request) -> bool:
    """Return whether the reply to this request can depend on this key."""
    if isinstance(request, etcd.Await):
        is_in_crowd = request.crowd is not None and key.startswith(request.crowd.prefix)
        return is_in_crowd or key in (request.key, request.until, *request.alive)
    return key == request.key or key.startswith(request.key + "/")


def _found(record: Record) -> Reply:
    """Return the record's reply. A lost reply has an index only if the write succeeded, so it must be ``Done``."""
    reply: Reply = record.reply or etcd.Done(getattr(record.request, "value", None))
    return reply


def _absent(store: Store, request: Request, found: Reply) -> tuple[str, ...]:
    """Return the keys that must have been absent for etcd to give this reply."""
    match request, found:
        case etcd.Await(crowd=etcd.Crowd(value=None) as crowd), etcd.Snapshot(crowd=there) if there:
            return tuple(key for key, _ in store.nodes if key.startswith(crowd.prefix) and key not in there)
        case etcd.Await(key=key), etcd.Snapshot(value=value, missing=missing):
            return (key, *missing) if value is None else missing
        case etcd.List(key=key), etcd.Listing(keys=keys):
            listed = etcd.apply(store, etcd.List(key))[1]
            return tuple(k for k in listed.keys if k not in keys) if isinstance(listed, etcd.Listing) else ()
        case etcd.Create(key=key), etcd.Done():
            return (key,)
        case (
            (etcd.Get() | etcd.Cas() | etcd.Cad() | etcd.Delete() | etcd.Refresh()),
            etcd.Failed(code=etcd.NOT_FOUND),
        ):
            return (request.key,)
    return ()


class Etcd(Protocol):
    format = TRACE_FORMAT.number
    machine = machine
    table = system.LINES
    rules = Rules
    worker = Worker
    first_fields = """min_workers max_workers root setup_ttl joinable_ttl frozen_ttl keep_alive_ttl closed_ttl bootstrap
        reread owned_slots idempotent_confirm counted_once races_not_fatal leave_at_once early_lease told_when_stale
        spares_parked tireless_leases counter_restored bounds_agreed address_watched closing_always_closes
        closed_expires id pc seen version rank world lease guests mixed address"""
    request = Request
    reply = Reply
    past = _InferredEtcd
    specification = ETCD
    own_switches = (*NODES_WITH, "rank_recovered")

    def judged_by(self, rules: Rules, whose: str) -> Rules:
        if whose == "recorded":
            return rules
        switches: dict[str, Any] = dict.fromkeys(HARDENING, True)
        hardened = replace(rules, reread=False, **switches)
        return upstream(hardened) if whose == "upstream" else hardened

    def starts(self, rules: Rules, before: Worker, name: str, first: bool) -> list[Worker]:
        if before.pc == machine.MEMBER:
            return [machine.reenter(rules, before, name)]
        states = super().starts(rules, before, name, first)
        if rules.reread and first:  # PyTorch's constructor creates the version counter.
            states.append(machine.fresh(rules, name))
        return states

    def events(self, rules: Rules, worker: Worker, cut: bool) -> Iterator[tuple[str, Worker]]:
        """Add the outage, after which a node of PyTorch starts over."""
        yield from super().events(rules, worker, cut)
        if cut and rules.reread and worker.pc not in system.BETWEEN:
            yield "Outage", machine.cut_off(rules, worker)

    def wants(self, rules: Rules, worker: Worker, request: Request) -> bool:
        """Ignore the watched keys in a wait of PyTorch's node, which checks them with a separate request.

        In a stored trace, a node without the switch ``keep_alive_created`` may create its keep-alive all the same,
        and a waiting node may not watch its own key.
        """
        wanted = machine.want(rules, worker)
        if worker.pc == "monitor" and request == machine.want(rules, replace(worker, lease=None)):
            return True
        if worker.pc == "register" and isinstance(wanted, etcd.Put) and isinstance(request, etcd.Create):
            return wanted == etcd.Put(request.key, request.value, request.ttl)
        if rules.reread and isinstance(wanted, etcd.Await) and isinstance(request, etcd.Await):
            return (wanted.key, wanted.seen) == (request.key, request.seen)
        return wanted == request

    def unanswered(self, rules: Rules, worker: Worker) -> Worker:
        return machine.unanswered(rules, worker)

    def noticed(self, rules: Rules, worker: Worker, record: Record) -> Worker:
        """Let a member delete its lease, or see its round closed."""
        if record.request == etcd.Delete(worker.lease or "") and record.reply is not None:
            return replace(worker, lease=None)
        if record.request == etcd.Get(machine.active_version_key(rules)) and isinstance(record.reply, etcd.Done):
            return machine.notice(rules, worker, record.reply.value)
        return worker

    def address(self, worker: Worker, request: Request) -> str:
        if machine.lacks_address(worker) and isinstance(request, etcd.Cas):
            with contextlib.suppress(BrokenDocumentError):
                return docs.parse(request.value).address or ""
        return ""

    def order(self, record: Record) -> int:
        done = isinstance(record.reply, etcd.Done) or (record.reply is None and self.is_placed(record))
        return WRITE if done and isinstance(record.request, (*etcd.WRITES, etcd.Refresh)) else LOOK

    def shown(self, rules: Rules, record: Record) -> str:
        """Return the kind of the item. The specification does not model the workers' store or the extra data.

        A request of the machine is ``meet``, or ``lost`` without a reply. Outside the machine, a read is ``look``, a
        renewal of the document is ``extend``, and a renewal or deletion of a node's key is ``key``.
        """
        request = record.request
        below = request.key.removeprefix(rules.root)
        if record.kind == MEET:
            return "lost" if record.reply is None else "meet"
        if record.reply is None:
            return ""
        if request.key == machine.active_version_key(rules):
            return {etcd.Cas: "extend", etcd.Get: "look"}.get(type(request), "")
        if isinstance(request, etcd.Refresh | etcd.Delete) and _LEASED.fullmatch(below):
            return "key"
        return "look" if isinstance(request, etcd.List) and _VERSION.fullmatch(below) else ""

    def find_untraced(self, trace: Trace) -> list[str]:
        """Return the nodes behind the entries that replies show, but that no node with a trace has written.

        A leader writes the ids of the nodes that it admits, so those count as soon as it sees their keep-alives.
        """
        seen, written, admitted = set[_Entry](), set[_Entry](), set[str]()
        for item in trace.items:
            seen |= _entries(item.reply, "value")
            written |= _entries(item.request, "value") - _entries(item.request, "prev")
            admitted |= {key.rpartition("/alive_")[2] for key in getattr(item.reply, "crowd", ())}
        return sorted(({node for node, _, _ in seen - written} | admitted) - set(trace.names))


def _entries(message: object, field: str) -> set[_Entry]:
    """Return what nodes have written into the value that a request or a reply has in this field."""
    text = getattr(message, field, None)
    if text == "0":  # PyTorch's constructor creates the version counter.
        return {(_OF_PYTORCH, None, "counter")}
    try:
        document = docs.parse(text if isinstance(text, str) else "")
    except BrokenDocumentError:
        return set()
    owners, waiters = dict(document.owners or ()), document.waiters or ()
    found = {(owners.get(rank, _OF_PYTORCH), document.version, "join") for rank in document.participants or ()}
    found |= {(node, document.version, "announce") for node in waiters}
    if (document.num_workers_waiting or 0) > len(waiters):
        found.add((_OF_PYTORCH, document.version, "announce"))
    if document.status == docs.CLOSED:
        found.add(("the one that has closed it", None, "close"))
    elif document.status == docs.SETUP:
        found.add((document.creator or _OF_PYTORCH, None, "create"))
    elif document.participants == ():
        found.add((_OF_PYTORCH, document.version, "publish"))
    return found


PROTOCOL = Etcd()
