"""The store as a labelled transition relation: one key in etcd, the clients, the network and the faults.

A write has three possible fates. etcd handles it and the client sees the reply; or etcd handles it and the reply is
lost; or it is delayed, and arrives at any moment after its sender has gone on. etcd may forget its history at any
moment. Every fault and every call has a budget, so there are finitely many states.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from rallypoint.model.relation import Event, Move
from rallypoint.model.store import operation as store
from rallypoint.model.store.calls import Call
from rallypoint.model.store.operation import FORGOTTEN, IDLE, INTENDED, Answer, Client, Entry, Request, Rules

MENU = (
    *(Call(name) for name in ("get", "wait", "check", "delete_key", "discard_many")),
    *(Call("add", b"1"), Call("append", b"3")),
    *(Call("compare_set", b"1", b""), Call("compare_set", b"2", b"1")),
)
"""The calls that every client can make, besides a ``set`` of its slot plus 1. Several lead to the same value."""
MARKS_PER_CALL = 10  # The n-th call has the marks from 10 * n on.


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


class Change(NamedTuple):
    """An event of the key in etcd's history."""

    at: int
    over: int
    """The token that the key had before."""
    mark: int
    """The mark of its request. etcd does not keep that of a deletion."""
    deletes: bool
    is_effect: bool
    """Whether a call takes effect with it. A claim, a confirmation and a void creation are no effects."""
    found: bytes | None
    """The value that the store had before."""
    name: str
    """The name of its call."""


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
    cancelled: frozenset[tuple[int, int]]
    """On v2, the mark and the index of each cancellation."""
    announced: int
    """On v2, the index of the latest announcement."""
    concluded: int
    """On v2, the index of the latest announcement of a deleter without a claim."""
    intents: frozenset[int]
    """On v2, the marks of the calls that have declared their intent, and have not withdrawn it."""
    fences: tuple[tuple[int, int], ...]
    """On v3, the index of each client's fence, and the mark that it holds."""
    began: tuple[int, ...]
    """For each client, how many calls of ``set`` had taken effect when its latest call began."""
    flying: frozenset[Late]
    abandoned: frozenset[tuple[int, Call]]
    """The numbered calls that have timed out while a write of theirs could still take effect."""
    calls: int
    """The number of the next call."""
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
    empty: frozenset[Any] = frozenset()
    etcd = Etcd(key, key.token, (), 0, empty, 0, 0, empty, fences, began, empty, empty, budget.calls, budget.delays)
    return State(etcd, tuple(Worker(slot, Client()) for slot in range(config.workers)), budget)


def number_of(mark: int) -> int:
    """Return the number of the call that a mark belongs to."""
    return mark // MARKS_PER_CALL


def cancelled_at(etcd: Etcd, mark: int) -> int:
    """Return the index at which the creation with this mark was cancelled, or 0."""
    return dict(etcd.cancelled).get(mark, 0)


def value_in(etcd: Etcd) -> bytes | None:
    """Return the value that the store has: that of the key, unless it is void."""
    key = etcd.key
    return None if key.is_unconfirmed and store.is_void(key.token, cancelled_at(etcd, key.mark)) else key.value


def effects_of(etcd: Etcd, number: int) -> list[Change]:
    """Return the events with which the call of this number has taken effect."""
    return [change for change in etcd.changes if change.is_effect and number_of(change.mark) == number]


def _with_fence(etcd: Etcd, slot: int, mark: int) -> Etcd:
    return etcd._replace(fences=(*etcd.fences[:slot], (etcd.last, mark), *etcd.fences[slot + 1 :]))


# TLA+: Fits, Changed
def _written(rules: Rules, etcd: Etcd, slot: int, write: store.Write, sender: Client) -> Etcd:
    """Apply a write if its conditions hold."""
    if write.token not in (None, etcd.key.token) or write.fence != etcd.fences[slot][0]:
        return etcd
    index, deletes = etcd.last + 1, write.value is None
    is_effect = sender.pc == "write" and not (write.is_unconfirmed and cancelled_at(etcd, write.mark))
    change = Change(index, etcd.key.token, write.mark, deletes, is_effect, value_in(etcd), sender.call.name)
    kind = write.is_unconfirmed, write.is_set, write.is_claim
    key = Entry() if deletes else Entry(write.value, index, 0, write.mark, *kind)
    etcd = etcd._replace(key=key, last=index, changes=(*etcd.changes, change))
    return _with_fence(etcd, slot, write.mark) if rules.v3 else etcd


def _cancelled(rules: Rules, etcd: Etcd, slot: int, cancel: store.Cancel) -> Etcd:
    """Apply a cancellation, unless an earlier request has made it needless."""
    after = etcd._replace(last=etcd.last + 1)
    if rules.v3:
        return _with_fence(after, slot, 0) if cancel.fence == etcd.fences[slot][0] else etcd
    if cancelled_at(etcd, cancel.mark):
        return etcd
    return after._replace(cancelled=etcd.cancelled | {(cancel.mark, after.last)})


def _found_at(rules: Rules, etcd: Etcd, slot: int, find: store.Find) -> int:
    """Return the index at which a search finds the write, or 0, or FORGOTTEN."""
    write = find.write
    if rules.v3:
        index, mark = etcd.fences[slot]
        return index if mark == write.mark else 0
    if not write.token:
        own = (change.at for change in etcd.changes if change.is_effect and change.mark == write.mark)
        return FORGOTTEN if find.since < etcd.forgotten else next(own, 0)
    [change] = (change for change in etcd.changes if change.over == write.token)
    if (change.at if rules.search_any_history else write.token + 1) <= etcd.forgotten:
        return FORGOTTEN
    is_own = change.deletes if write.value is None else change.mark == write.mark
    return change.at if is_own else 0


# TLA+: Handled, AnswerTo
def handle(rules: Rules, etcd: Etcd, slot: int, sender: Client) -> tuple[Etcd, Answer]:
    """Carry out the request that a client wants. Return etcd after it, and the answer."""
    match request := store.want(rules, sender):
        case store.Write():
            after = _written(rules, etcd, slot, request, sender)
            return after, Answer(after.last if after != etcd else 0, fence=after.fences[slot][0])
        case store.Cancel():
            after = _cancelled(rules, etcd, slot, request)
            return after, Answer(fence=after.fences[slot][0])
        case store.Announce():
            return etcd._replace(last=etcd.last + 1, announced=etcd.last + 1), Answer()
        case store.Conclude():
            return etcd._replace(last=etcd.last + 1, concluded=etcd.last + 1), Answer()
        case store.Intend():
            intents = etcd.intents | {request.mark} if request.is_declared else etcd.intents - {request.mark}
            return etcd._replace(last=etcd.last + 1, intents=intents), Answer()
        case store.ReadAnnouncement():
            latest = max(etcd.concluded, etcd.announced if request.with_claims else 0)
            return etcd, Answer(INTENDED if etcd.intents - {request.mark} else latest)
        case store.ReadCancellation():
            return etcd, Answer(cancelled_at(etcd, request.mark))
        case store.Find():
            return etcd, Answer(_found_at(rules, etcd, slot, request))
    return etcd, Answer(entry=etcd.key._replace(read_at=etcd.last))


# TLA+: Wakes, Overtakes
def is_answered(etcd: Etcd, client: Client, request: Request) -> bool:
    """Does etcd answer the request now? A watch needs an event, or a history that no longer has its index.

    Two deleters could overtake each other's claims forever. The model lets each do so once, and then lets it wait.
    """
    if isinstance(request, store.Watch):
        return request.after < etcd.forgotten or any(request.after < change.at for change in etcd.changes)
    claims = [it for it in etcd.changes if it.mark and it.over and not it.is_effect]
    has_claimed = any(claim.mark == client.mark for claim in claims)
    overtakes = any(claim.at == client.token == etcd.key.token and claim.mark != client.mark for claim in claims)
    return not (client.pc == "claim" and has_claimed and overtakes)


def moves(config: Config, etcd: Etcd, worker: Worker) -> Iterator[Move]:
    """Yield all steps that one client can take. The caller checks the budget."""
    slot, client = worker
    for move in (
        _calls(config, etcd, slot, client) if client.pc == IDLE else _requests(config.rules, etcd, slot, client)
    ):
        yield move._replace(worker=Worker(slot, move.worker))


# TLA+: SetsDone
def _calls(config: Config, etcd: Etcd, slot: int, client: Client) -> Iterator[Move]:
    """Yield the calls that an idle client can begin."""
    sets = sum(change.is_effect and change.name == "set" for change in etcd.changes)
    counted = etcd._replace(calls=etcd.calls - 1, began=(*etcd.began[:slot], sets, *etcd.began[slot + 1 :]))
    for call in (*MENU, Call("set", b"%d" % (slot + 1))):
        if call.name in config.names:
            yield Move(
                "Start", counted, store.start(config.rules, call, etcd.calls * MARKS_PER_CALL, client.fence), "calls"
            )


def _requests(rules: Rules, etcd: Etcd, slot: int, client: Client) -> Iterator[Move]:
    """Yield the ways in which the client's next request can end."""
    request = store.want(rules, client)
    after, answer = handle(rules, etcd, slot, client)
    if is_answered(etcd, client, request):
        yield Move(store.TABLE[client.pc].action, after, store.step(rules, client, answer), None, request, answer)
    if isinstance(request, store.Write | store.Cancel | store.Announce | store.Intend | store.Conclude):
        unsure = store.lost(rules, client)
        yield Move("LoseReply", after, unsure, "lost_replies", request, answer)
        delayed = etcd._replace(flying=etcd.flying | {Late(etcd.delays, slot, client)}, delays=etcd.delays - 1)
        yield Move("Delay", delayed, unsure, "delays", request)
    number = number_of(client.mark)
    if client.pc in ("write", "cancel") and not effects_of(etcd, number):
        etcd = etcd._replace(abandoned=etcd.abandoned | {(number, client.call)})
    yield Move("GiveUp", etcd, store.give_up(client), "give_ups")


def results_of(config: Config, etcd: Etcd, worker: Worker) -> dict[str, str | bool]:
    """Return what TLA+ cannot tell from the result of a call, because it has one number for ``True`` and ``b"1"``."""
    return {"type": type(worker.client.result).__name__, "is_true": bool(worker.client.result)}


def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """Return no keys, because none of them expires."""
    return ()


def environment(rules: Rules, etcd: Etcd, held: frozenset[str]) -> Iterator[Event]:
    """Yield all steps that no client takes: a delayed request arrives, or etcd forgets its history."""
    for late in sorted(etcd.flying, key=lambda late: late.number):
        after, answer = handle(rules, etcd, late.slot, late.sender)
        request = store.want(rules, late.sender)
        yield Event("Arrive", after._replace(flying=etcd.flying - {late}), None, None, request, answer)
    yield Event("Forget", etcd._replace(last=etcd.last + 1, forgotten=etcd.last + 1), "forgettings")


def remember(rules: Rules, history: None, before: Etcd, after: Etcd) -> None:
    """Keep no history. The clients themselves query the past, so it is in ``Etcd.changes``."""
