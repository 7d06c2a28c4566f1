"""Register, clients, network and faults as one labelled transition relation.

May live here: which steps exist and what each costs. Must not live here: what a client decides
(``operation.py``), what etcd answers (``model/etcd/store.py``), what must hold (``spec/``).

A write either meets etcd at once and is answered (the client's step), or is carried out and the reply is lost, or is
late: it stays in ``flying`` after its sender went on, and arrives at any later moment. The state may vanish at any
moment, because it expired or somebody deleted it. Every fault and every call has a budget, so indices stay finite.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.store import NOT_FOUND, CasIndex, Create, Done, Failed, Store
from rallypoint.model.register import operation as register
from rallypoint.model.register.operation import IDLE, KEY, Answer, Client, Find, Request, Rules
from rallypoint.model.relation import Event, Move


@dataclass(frozen=True, slots=True)
class Budget:
    """How many calls and faults a run may contain."""

    sets: int = 0
    gets: int = 0
    lost_replies: int = 0
    delays: int = 0
    vanishings: int = 0
    give_ups: int = 0


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded system. ``late_creates``: the state may vanish while a delayed creation is under way.

    Etcd cannot tell one absence of a key from the next, so a creation that comes that late is a second effect, or one
    that was denied, under any rules. Without ``late_creates`` it is assumed away: no request is under way for as long
    as the TTL, and whoever deletes the state by hand sees to it that nobody is starting.
    """

    rules: Rules
    workers: int
    budget: Budget
    late_creates: bool = False


class Effect(NamedTuple):
    """A write that was carried out: its index, its value, and the index of what it replaced (0: nothing)."""

    modified: int
    value: str
    over: int


class Late(NamedTuple):
    """A request that is still under way. ``number`` tells it from its repetitions. ``holds``: it is assumed to arrive
    before the state vanishes."""

    number: int
    request: Request
    holds: bool


class Etcd(NamedTuple):
    """Etcd, what it has carried out, and what is on its way. ``sets``, ``delays``: the number of the next one."""

    keys: Store
    effects: tuple[Effect, ...]
    flying: tuple[Late, ...]
    sets: int
    delays: int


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


def initial(config: Config) -> State:
    """No state, nobody knows of one."""
    store = Etcd(Store(), (), (), config.budget.sets, config.budget.delays)
    return State(store, tuple(Worker(slot, Client()) for slot in range(config.workers)), config.budget)


def given(value: str) -> int | None:
    """The token that came with the write of this value."""
    text = value.split(".")[2]
    return None if text == "-" else int(text)


def apply(store: Etcd, request: Request) -> tuple[Etcd, Answer]:
    """What etcd does with one request, at one instant, and what goes down in its history."""
    if isinstance(request, Find):
        found = next((effect for effect in store.effects if effect.value == request.value), None)
        return store, Answer(Failed(NOT_FOUND), 0) if found is None else Answer(Done(found.value), found.modified)
    before = store.keys.get(KEY)
    keys, reply = etcd.apply(store.keys, request)
    node = keys.get(KEY)
    modified = node.modified if node is not None and isinstance(reply, Done) else 0
    if keys == store.keys or node is None:
        return store, Answer(reply, modified)
    effect = Effect(keys.index, node.value or "", before.modified if before else 0)
    return store._replace(keys=keys, effects=(*store.effects, effect)), Answer(reply, modified)


def moves(config: Config, store: Etcd, worker: Worker) -> Iterator[Move]:
    """All steps of one client on this store, whatever the budget."""
    slot, client = worker
    for move in _calls(config, store, slot, client) if client.pc == IDLE else _requests(config, store, client):
        yield move._replace(worker=Worker(slot, move.worker))


def _calls(config: Config, store: Etcd, slot: int, client: Client) -> Iterator[Move]:
    yield Move("StartGet", store, register.start_get(client), "gets")
    counted = store._replace(sets=store.sets - 1)
    for token in (None, 0) if client.token is None else (None, 0, client.token):
        value = f"{slot}.{store.sets}.{'-' if token is None else token}"
        yield Move("StartSet", counted, register.start_set(config.rules, client, value, token), "sets")


def _requests(config: Config, store: Etcd, client: Client) -> Iterator[Move]:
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


def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """The state does not vanish while this client repeats a creation."""
    return (KEY,) if worker.client.pc == "create" and worker.client.unsure and not config.late_creates else ()


def environment(rules: Rules, store: Etcd, held: frozenset[str]) -> Iterator[Event]:
    """All steps that no client takes on this store, whatever the budget."""
    for late in store.flying:
        after, answer = apply(store, late.request)
        others = tuple(other for other in store.flying if other != late)
        yield Event("Arrive", after._replace(flying=others), None, None, late.request, answer)
    if store.keys.get(KEY) and not held and not any(late.holds for late in store.flying):
        yield Event("Vanish", store._replace(keys=etcd.expire(store.keys, KEY)), "vanishings")


def remember(rules: Rules, history: None, before: Etcd, after: Etcd) -> None:
    """Nothing: clients ask for the past, so it is in ``Etcd.effects``."""
