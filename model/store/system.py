"""The store as a labelled transition relation: one key in etcd, the clients, the network and the faults.

A write has three possible fates. etcd handles it and the client sees the reply; or etcd handles it and the reply is
lost; or it is delayed, and arrives at any moment after its sender has gone on. etcd may forget its history at any
moment, and a tombstone may expire. Every fault and every call has a budget, so there are finitely many states.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from rallypoint.model.relation import Event, Move
from rallypoint.model.store import operation as store
from rallypoint.model.store import pytorch
from rallypoint.model.store.calls import Call
from rallypoint.model.store.operation import FORGOTTEN, IDLE, TIMED_OUT, Answer, Client, Entry, Request, Rules

MENU = (
    *(Call(name) for name in ("get", "wait", "check", "delete_key", "discard_many", "set")),
    *(Call("add", b"1"), Call("append", b"3")),
    *(Call("compare_set", b"1", b""), Call("compare_set", b"", b"1")),
)
"""The calls that every client can make, besides a ``set`` of its slot plus 1. Several lead to the same value."""


@dataclass(frozen=True, slots=True)
class Budget:
    """How often each call or fault may still occur."""

    calls: int = 0
    """A client makes a call."""
    lost_replies: int = 0
    """etcd handles a write, but its reply is lost."""
    delays: int = 0
    """A write is delayed."""
    forgettings: int = 0
    """So many other keys change that etcd forgets all events of this one."""
    expiries: int = 0
    """A tombstone expires."""
    give_ups: int = 0
    """A call times out."""


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded system to explore."""

    rules: Rules
    workers: int
    """The number of clients."""
    budget: Budget
    names: tuple[str, ...] = ("get", "wait", "check", "set", "add", "append", "compare_set", "delete_key")
    """The calls that the clients make."""
    filled: bool = False
    """Whether the key holds the value 1 at first."""
    theirs: tuple[int, ...] = ()
    """The slots of the clients that are PyTorch's."""


class Change(NamedTuple):
    """An event of the key in etcd's history."""

    at: int
    over: int
    """The token that the key had before."""
    mark: int
    """The mark that etcd has stored with it, or 0."""
    value: bytes | None
    found: bytes | None
    """The value that the key had before."""
    number: int
    """The number of the call that has taken effect with it, or 0 for an expiry."""
    name: str
    """The name of that call."""


class Late(NamedTuple):
    """A delayed request that is still in flight."""

    number: int
    """Tells the request from its repetitions."""
    slot: int
    sender: Client
    """Its sender at the time of sending."""


class Etcd(NamedTuple):
    """The state of etcd with its history, and of the network that leads to it."""

    key: Entry
    last: int
    """etcd's index."""
    changes: tuple[Change, ...]
    forgotten: int
    """The events up to this index are gone from the history."""
    fences: tuple[tuple[int, int], ...]
    """On v3, the index of each client's fence, and the mark that it holds."""
    began: tuple[int, ...]
    """For each client, etcd's index when its latest call began, if that is a ``set``."""
    flying: frozenset[Late]
    abandoned: frozenset[tuple[int, Call]]
    """The numbered calls that have raised an error while a write of theirs could still take effect."""
    calls: int
    """The number of the next call, which is also its mark."""
    delays: int
    """The number of the next delayed request."""


class Worker(NamedTuple):
    slot: int
    client: Client

    @property
    def id(self) -> str:
        return str(self.slot)

    @property
    def pc(self) -> str:
        return f"{self.client.pc} {self.client.outcome}".rstrip()


class State(NamedTuple):
    store: Etcd
    workers: tuple[Worker, ...]
    left: Budget
    history: None = None


# TLA+: Init
def initial(config: Config) -> State:
    """Return the state in which all clients are idle."""
    key = Entry(b"1", 1) if config.filled else Entry()
    budget, fences, began = config.budget, ((0, 0),) * config.workers, (0,) * config.workers
    etcd = Etcd(key, key.token, (), 0, fences, began, frozenset(), frozenset(), budget.calls, budget.delays)
    return State(etcd, tuple(Worker(slot, Client()) for slot in range(config.workers)), budget)


def effects_of(etcd: Etcd, number: int) -> list[Change]:
    """Return the events with which the call of this number has taken effect."""
    return [change for change in etcd.changes if change.number == number]


def _with_fence(etcd: Etcd, slot: int, mark: int) -> Etcd:
    return etcd._replace(fences=(*etcd.fences[:slot], (etcd.last, mark), *etcd.fences[slot + 1 :]))


def _changed(etcd: Etcd, key: Entry, sender: Client) -> Etcd:
    """Return etcd after an event that leaves the key like this."""
    old, index = etcd.key, etcd.last + 1
    change = Change(index, old.token, key.mark, key.value, old.value, sender.mark, sender.call.name)
    return etcd._replace(key=key, last=index, changes=(*etcd.changes, change))


# TLA+: Fits, Written
def _written(rules: Rules, etcd: Etcd, slot: int, write: store.Write, sender: Client) -> Etcd:
    """Apply a write if its conditions hold."""
    if write.token not in (None, etcd.key.token) or write.fence != etcd.fences[slot][0]:
        return etcd
    key = Entry() if write.removes else Entry(write.value, etcd.last + 1, 0, write.mark, not write.token)
    after = _changed(etcd, key, sender)
    return _with_fence(after, slot, write.mark) if rules.v3 else after


# TLA+: FoundAt, Searched
def _search(rules: Rules, etcd: Etcd, slot: int, find: store.Find) -> tuple[Etcd, int]:
    """Return etcd after a search, and the index at which that finds the write, or 0, or FORGOTTEN."""
    write, (fence, mark) = find.write, etcd.fences[slot]
    if rules.v3:
        closes = rules.close_fence and fence == write.fence
        return _with_fence(etcd._replace(last=etcd.last + 1), slot, 0) if closes else etcd, fence * (mark == write.mark)
    if write.token is None:
        return etcd, FORGOTTEN
    change = next(it for it in etcd.changes if it.at > find.since and it.over == write.token)
    is_own = not write.removes and (change.value, change.mark) == (write.value, write.mark)
    return etcd, FORGOTTEN if change.at <= etcd.forgotten else change.at * is_own


# TLA+: Handled
def handle(rules: Rules, etcd: Etcd, slot: int, sender: Client, request: Request) -> tuple[Etcd, Answer]:
    """Carry out the request of a client. Return etcd after it, and the answer."""
    if isinstance(request, store.Write):
        after = _written(rules, etcd, slot, request, sender)
        return after, Answer(after.last if after != etcd else 0, fence=after.fences[slot][0])
    if isinstance(request, store.Find):
        after, index = _search(rules, etcd, slot, request)
        return after, Answer(index, fence=after.fences[slot][0])
    return etcd, Answer(entry=etcd.key._replace(read_at=etcd.last))


# TLA+: TheirWriteOf
def _as_theirs(etcd: Etcd, client: Client, write: store.Write) -> store.Write:
    """PyTorch's write has no mark, and its swap compares the key's text in place of the token."""
    has_text = write.token and (etcd.key.value, etcd.key.mark) == (client.old.value, client.old.mark)
    return write._replace(mark=0, token=etcd.key.token if has_text else write.token)


def _wakes(etcd: Etcd, watch: store.Watch) -> bool:
    """A watch ends with an event, or if the history no longer has its index."""
    return watch.after < etcd.forgotten or any(watch.after < change.at for change in etcd.changes)


def moves(config: Config, etcd: Etcd, worker: Worker) -> Iterator[Move]:
    """Yield all steps that one client can take. The caller checks the budget."""
    slot, client = worker
    for move in _calls(config, etcd, slot, client) if client.pc == IDLE else _requests(config, etcd, slot, client):
        yield move._replace(worker=Worker(slot, move.worker))


def _calls(config: Config, etcd: Etcd, slot: int, client: Client) -> Iterator[Move]:
    """Yield the calls that an idle client can begin."""
    for call in (*MENU, Call("set", b"%d" % (slot + 1))):
        began = (*etcd.began[:slot], etcd.last * (call.name == "set"), *etcd.began[slot + 1 :])
        counted = etcd._replace(calls=etcd.calls - 1, began=began)
        if call.name in config.names and slot not in config.theirs:
            yield Move("Start", counted, store.start(config.rules, call, etcd.calls, client.fence), "calls")
        elif call.name in config.names and call.name in pytorch.NAMES:
            yield Move("Start", counted, pytorch.start(call, etcd.calls), "calls")


# TLA+: Abandoning
def _abandon(etcd: Etcd, client: Client) -> Etcd:
    """Note that the call raises an error, although its write can still take effect unless it has done so."""
    is_done = effects_of(etcd, client.mark)
    return etcd if is_done else etcd._replace(abandoned=etcd.abandoned | {(client.mark, client.call)})


def _requests(config: Config, etcd: Etcd, slot: int, client: Client) -> Iterator[Move]:
    """Yield the ways in which the client's next request can end."""
    rules, is_theirs, request = config.rules, slot in config.theirs, store.want(config.rules, client)
    if is_theirs and isinstance(request, store.Write):
        request = _as_theirs(etcd, client, request)
    if client.pc == "find" and not rules.v3 and client.token is None:
        etcd = _abandon(etcd, client)
    after, answer = handle(rules, etcd, slot, client, request)
    if not isinstance(request, store.Watch) or _wakes(etcd, request):
        stepped = pytorch.step(rules, client, answer) if is_theirs else store.step(rules, client, answer)
        yield Move(store.TABLE[client.pc].action, after, stepped, None, request, answer)
    if is_theirs:
        return
    if client.pc == "write" or (client.pc == "find" and rules.v3):
        yield Move("LoseReply", after, store.lost(rules, client), "lost_replies", request, answer)
        delayed = etcd._replace(flying=etcd.flying | {Late(etcd.delays, slot, client)}, delays=etcd.delays - 1)
        yield Move("Delay", delayed, store.lost(rules, client), "delays", request)
        etcd = _abandon(etcd, client)
    yield Move("GiveUp", etcd, store.ended(client, TIMED_OUT), "give_ups")


def results_of(config: Config, etcd: Etcd, worker: Worker) -> dict[str, str | bool]:
    """Return what TLA+ cannot tell from the result of a call, because it has one number for ``True`` and ``b"1"``."""
    return {"type": type(worker.client.result).__name__, "is_true": bool(worker.client.result)}


def _is_creating(client: Client) -> bool:
    return client.has_tried and client.token == 0 and (client.pc == "write" or client.is_unsure)


# TLA+: OutlastsCreations
def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """Return the key while this client's creation is unsettled, because a tombstone outlasts that."""
    return ("key",) * _is_creating(worker.client)


def environment(rules: Rules, etcd: Etcd, held: frozenset[str]) -> Iterator[Event]:
    """Yield all steps that no client takes: a tombstone expires, a delayed request arrives, or etcd forgets."""
    is_needed = held or any(_is_creating(late.sender) for late in etcd.flying)
    if etcd.key.token and etcd.key.value is None and not (is_needed and rules.tombstones_last):
        yield Event("Expire", _changed(etcd, Entry(), Client()), "expiries")
    for late in sorted(etcd.flying, key=lambda late: late.number):
        request = store.want(rules, late.sender)
        after, answer = handle(rules, etcd, late.slot, late.sender, request)
        yield Event("Arrive", after._replace(flying=etcd.flying - {late}), None, None, request, answer)
    yield Event("Forget", etcd._replace(last=etcd.last + 1, forgotten=etcd.last + 1), "forgettings")


def remember(rules: Rules, history: None, before: Etcd, after: Etcd) -> None:
    """Keep no history. The clients themselves query the past, so it is in ``Etcd.changes``."""
