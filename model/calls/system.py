"""The calls of one node beside a peer, as a labelled transition relation. ``tla/Calls.tla`` explains each step.

This module supplies only the callers, their operations and an abstract run. Each decision between the calls comes from
``machine.step``, and ``_perform`` treats its effects as ``impl/core/owner.py`` does.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from rallypoint.model.calls import machine
from rallypoint.model.calls.machine import DEPARTURES, Abandoned, Call, Called, Calls, Finished, Kind
from rallypoint.model.calls.variants import VARIANTS
from rallypoint.model.core.run import shutdown_closes
from rallypoint.model.relation import Event, Move

TURNS = (Kind.JOIN, *DEPARTURES)
_FINAL = (Kind.LEAVE, Kind.SHUTDOWN)
_FIRST_STEP = {
    Kind.JOIN: "register",
    Kind.POLL: "look",
    Kind.ASK: "look",
    Kind.CLOSE: "close",
    Kind.WITHDRAW: "release",
    Kind.LEAVE: "release",
    Kind.SHUTDOWN: "decide",
}


@dataclass(frozen=True, slots=True)
class Budget:
    """How many steps of each kind may still happen."""

    abandons: int = 0
    closes: int = 0
    """The peer closes the run."""
    regroups: int = 0
    """The peer forms a round without this node."""
    forks: int = 0


@dataclass(frozen=True)
class Config:
    """One system to explore."""

    workers: int
    """The explorer's name for the number of callers. Each makes one call, and all of these may overlap."""
    budget: Budget
    kinds: tuple[str, ...] = tuple(kind.value for kind in Kind)
    """The calls that they choose from."""
    without: str = ""
    """The name of one of the ``VARIANTS``."""

    @property
    def rules(self) -> Config:
        return self


class Run(NamedTuple):
    closed: bool = False
    round: int = 0
    registered: bool = False
    """Whether this node keeps a place in it."""


class Node(NamedTuple):
    """The state of the protocol's own machine, which all operations share."""

    pc: str = "idle"
    """It is "idle", "joining", "member" or "closed"."""
    round: int = 0
    """The last round that has admitted it."""


class Pending(NamedTuple):
    """A call with its operation. It is forgotten with its answer, unless that is a rank."""

    kind: Kind | None = None
    caller: str = "none"
    """The caller is "waiting", "ranked", or "gone" after it has abandoned the call."""
    pc: str = "none"
    """The next step of the operation."""
    epoch: int = 0
    found: str = "other"
    """Whether the turn of a shutdown has found the node a "member", or "new"."""
    round: int = 0
    """The round that has admitted a join, or that a question is about."""
    interrupted: bool = False
    entitled: bool = False
    """For the properties only: whether a join may return a rank, or a shutdown may close the run."""


NO_CALL = Pending()


class Past(NamedTuple):
    """What the properties need to know of the earlier calls."""

    new: bool = True
    """The node has neither tried to join nor left."""
    departing: bool = False
    """``leave`` or ``shutdown`` has been called."""
    departed: bool = False
    """One of them has returned."""
    stray: bool = False
    """A call was started or answered after its answer, or while its operation was running."""


class World(NamedTuple):
    pending: tuple[Pending, ...]
    """The call of each caller, and then the withdrawal of each. Their ids count from 1."""
    made: int = 0
    """How many calls have been made."""
    calls: Calls = Calls()
    run: Run = Run()
    node: Node = Node()
    past: Past = Past()

    def with_call(self, number: int, it: Pending) -> World:
        return self._replace(pending=(*self.pending[: number - 1], it, *self.pending[number:]))

    def released(self) -> World:
        return self._replace(run=self.run._replace(registered=False), node=self.node._replace(pc="idle"))


class Caller(NamedTuple):
    """A caller's state is in the ``World``, because the steps of the others change it."""

    id: str
    pc: str = ""


class State(NamedTuple):
    store: World
    workers: tuple[Caller, ...]
    left: Budget
    history: None = None


def initial(config: Config) -> State:
    callers = tuple(Caller(str(slot + 1)) for slot in range(config.workers))
    return State(World((NO_CALL,) * 2 * config.workers), callers, config.budget)


def moves(config: Config, world: World, caller: Caller) -> Iterator[Move]:
    """Yield the steps of one caller, of its operation, and of that of its withdrawal."""
    number = int(caller.id)
    it, withdrawal = world.pending[number - 1], number + config.workers
    if number == world.made + 1:
        for kind in config.kinds:
            yield Move("Call", _call(config, world, Call(Kind(kind), number)), caller)
    if it.caller != "gone" and world.pending[withdrawal - 1] == NO_CALL:
        abandoned = world.with_call(number, it._replace(caller="gone") if it.caller == "waiting" else NO_CALL)
        abandoned = abandoned.with_call(withdrawal, Pending(Kind.WITHDRAW, "waiting"))
        after = _post(config, abandoned, Abandoned(Call(it.kind or Kind.JOIN, number), Call(Kind.WITHDRAW, withdrawal)))
        yield Move("AbandonUnknown", after, caller) if it == NO_CALL else Move("Abandon", after, caller, "abandons")
    for running in number, withdrawal:
        if world.pending[running - 1].pc != "none":
            yield from (Move(action, after, caller) for action, after in _operate(config, world, running))


def _call(config: Config, world: World, call: Call) -> World:
    kind, past, pending = call.kind, world.past, world.pending
    is_settled = not any(it.kind in TURNS and it.pc != "none" for it in pending)
    may_join = kind is Kind.JOIN and not past.departing
    may_close = kind is Kind.SHUTDOWN and (past.new or (world.node.pc == "member" and is_settled))
    if kind in DEPARTURES:
        pending = tuple(
            it._replace(entitled=False) if it.kind is Kind.JOIN and it.caller != "ranked" else it for it in pending
        )
    is_new = past.new and not may_join and kind is not Kind.LEAVE
    past = past._replace(new=is_new, departing=past.departing or kind in _FINAL)
    world = world._replace(pending=pending, made=world.made + 1, past=past)
    called = world.with_call(world.made, Pending(kind, "waiting", entitled=may_join or may_close))
    return _post(config, called, Called(call))


def _operate(config: Config, world: World, number: int) -> Iterator[tuple[str, World]]:
    """Yield the action and the result of each step that a running operation can take."""
    it, run, node = world.pending[number - 1], world.run, world.node

    def go(pc: str, round_number: int = it.round) -> World:
        return world.with_call(number, it._replace(pc=pc, round=round_number))

    match it.pc:
        case "register" if not run.closed:
            yield "Register", go("wait")._replace(run=run._replace(registered=True), node=node._replace(pc="joining"))
        case "wait" if not run.closed:
            run = run._replace(round=run.round + 1)
            yield "Admit", go("done", run.round)._replace(run=run, node=Node("member", run.round))
        case "look":
            yield "Look", go("read" if node.pc == "member" else "done", node.round)
        case "read":
            yield "Read", go("noticed" if run.closed else "done")
        case "decide":
            is_member, is_new, is_behind = it.found == "member", it.found == "new", node.round < run.round
            closes = shutdown_closes(is_member=is_member, is_new=is_new, goes_on_without_it=lambda: is_behind)
            yield "Decide", go("close" if closes else "release")
        case "close":
            yield "Close", go("look" if it.kind is Kind.CLOSE else "release")._replace(run=run._replace(closed=True))
        case "release":
            yield "Release", go("done").released()
        case "done" | "noticed":
            yield "Finish", _finish(config, world, number, has_succeeded=True)
    if it.kind is Kind.JOIN:
        yield "Fail", _finish(config, world.released(), number, has_succeeded=False)
    elif it.kind not in TURNS and it.pc in ("close", "read"):
        yield "Fail", _finish(config, world, number, has_succeeded=False)
    elif it.pc == "close":
        yield "FailToClose", go("release")


def _finish(config: Config, world: World, number: int, *, has_succeeded: bool) -> World:
    it = world.pending[number - 1]
    assert it.kind is not None
    ended = world.with_call(number, it._replace(pc="none", round=it.round if has_succeeded else 0))
    return _post(config, ended, Finished(Call(it.kind, number), it.epoch, has_succeeded, it.pc == "noticed"))


def _post(config: Config, world: World, event: machine.Event) -> World:
    calls, effects = (VARIANTS[config.without] if config.without else machine.step)(world.calls, event)
    world = world._replace(calls=calls)
    for effect in effects:
        world = _perform(world, effect)
    return world


def _perform(world: World, effect: machine.Effect) -> World:
    kind, number = effect.call
    assert isinstance(number, int)
    it = world.pending[number - 1]
    if isinstance(effect, machine.Interrupt):
        return world.with_call(number, it._replace(interrupted=it.kind is Kind.JOIN and it.pc != "none"))
    if isinstance(effect, machine.Adopt):
        return world._replace(node=Node("closed", it.round))
    if it.pc != "none" or it.caller not in ("waiting", "gone"):
        world = world._replace(past=world.past._replace(stray=True))
    if isinstance(effect, machine.Start):
        found = "member" if effect.is_member else "new" if effect.is_new else "other"
        it = it._replace(pc=_FIRST_STEP[kind], epoch=effect.epoch, round=0)
        return world.with_call(number, it._replace(found=found) if kind is Kind.SHUTDOWN else it)
    if isinstance(effect, machine.Answer) and kind is Kind.JOIN and it.caller == "waiting" and it.round:
        return world.with_call(number, Pending(kind, "ranked", round=it.round, entitled=it.entitled))
    past = world.past._replace(departed=True) if kind in _FINAL else world.past
    return world.with_call(number, NO_CALL)._replace(past=past)


def environment(config: Config, world: World, held: frozenset[str]) -> Iterator[Event]:
    """Yield the steps of the peer, and a fork, after which the search follows the child."""
    run = world.run
    if not run.closed:
        yield Event("PeerCloses", world._replace(run=run._replace(closed=True)), "closes")
        yield Event("PeerRegroups", world._replace(run=run._replace(round=run.round + 1)), "regroups")
    child = world.released()._replace(pending=(NO_CALL,) * len(world.pending), calls=machine.forked(world.calls))
    yield Event("Fork", child, "forks")


def leased(config: Config, caller: Caller) -> tuple[str, ...]:
    """No key expires."""
    return ()


def remember(config: Config, history: None, before: World, after: World) -> None:
    """The history is a part of the ``World``."""
