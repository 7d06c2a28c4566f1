"""The register as a labelled transition relation: etcd, the clients, the network and the faults.

A write has three possible fates. etcd applies it and the client sees the reply; or etcd applies it and the reply is
lost; or it is delayed, and arrives at any moment after its sender has gone on. The state may also vanish at any moment,
because it expires or is deleted. Every fault and every call has a budget, so there are finitely many states.

All clients write equal bytes, which is the worst case. A value only tells the invariants which call has made a write,
and a search of the history sees nothing but its mark.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.store import NOT_FOUND, CasIndex, Create, Done, Failed, Store
from rallypoint.model.register import operation as register
from rallypoint.model.register.operation import IDLE, KEY, Answer, Client, Find, FindConfirmation, Request, Rules
from rallypoint.model.relation import Event, Move


@dataclass(frozen=True, slots=True)
class Budget:
    """How often each call or fault may still occur."""

    sets: int = 0
    """A client calls ``set_state``."""
    gets: int = 0
    """A client calls ``get_state``."""
    lost_replies: int = 0
    """etcd applies a write, but its reply is lost."""
    delays: int = 0
    """A write is delayed."""
    vanishings: int = 0
    """The state expires, or is deleted."""
    give_ups: int = 0
    """A call times out."""


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded system to explore.

    etcd cannot tell one absence of a key from the next. So a creation that arrives after the state has come and gone
    takes effect wrongly, under any rules. Without ``late_creates``, the model assumes that this does not happen: no
    request is delayed for a whole TTL, and nobody deletes the state by hand while a node is starting.
    """

    rules: Rules
    workers: int
    """The number of clients."""
    budget: Budget
    late_creates: bool = False
    """Whether the state may vanish while a delayed creation is in flight."""


class Effect(NamedTuple):
    """A write that etcd has applied."""

    modified: int
    """The index of the write."""
    value: str
    over: int
    """The index of the value that it replaced, or 0 if there was none."""
    mark: str


class Late(NamedTuple):
    """A delayed request that is still in flight."""

    number: int
    """Tells the request from its repetitions."""
    request: Request
    holds: bool
    """Whether it is assumed to arrive before the state vanishes."""


class Etcd(NamedTuple):
    """The state of etcd with its history, and of the network that leads to it."""

    keys: Store
    effects: tuple[Effect, ...]
    """All writes so far, in order."""
    flying: tuple[Late, ...]
    """The delayed requests."""
    sets: int
    """The number that makes the value of the next ``set_state`` unique."""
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
        return f"{self.client.pc} {self.client.result}".rstrip()


class State(NamedTuple):
    store: Etcd
    workers: tuple[Worker, ...]
    left: Budget
    history: None = None


# TLA+: Init
def initial(config: Config) -> State:
    """Return the state in which the register is empty and all clients are idle."""
    store = Etcd(Store(), (), (), config.budget.sets, config.budget.delays)
    return State(store, tuple(Worker(slot, Client()) for slot in range(config.workers)), config.budget)


def given(value: str) -> int | None:
    """Return the token with which this value was written. In the model, a value has the form SLOT.NUMBER.TOKEN."""
    text = value.split(".")[2]
    return None if text == "-" else int(text)


def split_mark(text: str) -> tuple[str, str]:
    """Return the value and the mark of a stored text. In the model, a mark has the form #SLOT.NUMBER."""
    value, sign, name = text.partition("#")
    return value, sign + name


# TLA+: OwnWrites, Confirmations
def _is_wanted(effect: Effect, search: Find | FindConfirmation) -> bool:
    marks = (split_mark(search.value)[1],) if isinstance(search, Find) else (search.mark, "")
    return effect.over == search.over and effect.mark in marks


# TLA+: Carried, Unconfirmed
def apply(store: Etcd, request: Request) -> tuple[Etcd, Answer]:
    """Carry out a request, and add it to etcd's history if it writes. Return the store after it, and the answer."""
    if isinstance(request, Find | FindConfirmation):
        found = next((it for it in store.effects if _is_wanted(it, request)), None)
        return store, Answer(Failed(NOT_FOUND), 0) if found is None else Answer(Done(found.value), found.modified)
    before = store.keys.get(KEY)
    keys, reply = etcd.apply(store.keys, request)
    node = keys.get(KEY)
    modified = node.modified if node is not None and isinstance(reply, Done) else 0
    if keys == store.keys or node is None:
        is_unconfirmed = any(it.modified == modified and it.mark and not it.over for it in store.effects)
        return store, Answer(reply, modified, is_unconfirmed)
    value, mark = split_mark(node.value or "")
    effect = Effect(keys.index, value, before.modified if before else 0, mark)
    return store._replace(keys=keys, effects=(*store.effects, effect)), Answer(reply, modified)


def moves(config: Config, store: Etcd, worker: Worker) -> Iterator[Move]:
    """Yield all steps that one client can take on this store. The caller checks the budget."""
    slot, client = worker
    for move in _calls(config, store, slot, client) if client.pc == IDLE else _requests(config, store, client):
        yield move._replace(worker=Worker(slot, move.worker))


def _calls(config: Config, store: Etcd, slot: int, client: Client) -> Iterator[Move]:
    """Yield the calls that an idle client can begin: a read, or a write with no token, a bad one, or its own."""
    yield Move("StartGet", store, register.start_get(client), "gets")
    counted = store._replace(sets=store.sets - 1)
    for token in (None, 0) if client.token is None else (None, 0, client.token):
        name = f"{slot}.{store.sets}"
        value = f"{name}.{'-' if token is None else token}"
        yield Move("StartSet", counted, register.start_set(config.rules, client, value, token, f"#{name}"), "sets")


def _requests(config: Config, store: Etcd, client: Client) -> Iterator[Move]:
    """Yield the ways in which the client's next request can end."""
    request = register.want(client)
    after, answer = apply(store, request)
    action = register.TABLE[client.pc].action
    yield Move(action, after, register.step(config.rules, client, answer), None, request, answer)
    yield Move("GiveUp", store, register.give_up(client), "give_ups")
    if isinstance(request, Create | CasIndex):
        unsure = register.lost(config.rules, client)
        yield Move("LoseReply", after, unsure, "lost_replies", request, answer)
        late = Late(store.delays, request, isinstance(request, Create) and not config.late_creates)
        delayed = store._replace(flying=(*store.flying, late), delays=store.delays - 1)
        yield Move("Delay", delayed, unsure, "delays", request)


# TLA+: Creating
def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """Keep the state from vanishing while this client repeats a creation."""
    return (KEY,) if worker.client.pc == "create" and worker.client.unsure and not config.late_creates else ()


def environment(rules: Rules, store: Etcd, held: frozenset[str]) -> Iterator[Event]:
    """Yield all steps that no client takes: a delayed request arrives, or the state vanishes."""
    for late in store.flying:
        after, answer = apply(store, late.request)
        others = tuple(other for other in store.flying if other != late)
        yield Event("Arrive", after._replace(flying=others), None, None, late.request, answer)
    if store.keys.get(KEY) and not held and not any(late.holds for late in store.flying):
        yield Event("Vanish", store._replace(keys=etcd.expire(store.keys, KEY)), "vanishings")


def remember(rules: Rules, history: None, before: Etcd, after: Etcd) -> None:
    """Keep no history. The clients themselves query the past, so it is in ``Etcd.effects``."""
