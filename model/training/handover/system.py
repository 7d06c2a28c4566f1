"""Workers that hand over their state, as a labelled transition relation. ``Handover.tla`` explains each step.

This module supplies only the states, the rounds and the faults. Each plan, each version and each decision to park comes
from the functions that a real worker calls. A collective changes several workers at once, so all are in the ``World``.

TLC checks for two and three workers that the members of a round agree on a committed state, that each step has the
result of exactly one call of ``after_step``, and that an old round never overrides a later one. For two workers, it
checks that no drain takes the last copy, although the holder that stays may still give it up. This model has the same
graph. Neither covers the checks and guesses of ``trust.py``.

``rallypoint tlc handover-crash handover-most-steps`` runs two configurations. The second lets the most steps win, and
is violated.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

from rallypoint.model.agent.job.holders import Holding, may_take_last_copy
from rallypoint.model.agent.workers.failures import Symptom
from rallypoint.model.agent.workers.parking import may_park
from rallypoint.model.relation import Event, Move
from rallypoint.model.training.handover.plan import (
    FRESH,
    Claim,
    HandoverPlan,
    Mark,
    Version,
    commit,
    loads_in_place,
    must_build_again,
    plan_handover,
)
from rallypoint.model.training.handover.trust import Position, prefer_furthest

Contents = tuple[int, ...]
"""A state: the negated number of the worker that built it, and then the round of each commit and each call."""
HALF_DONE = 0
CALL = 10
"""A call of ``after_step`` is written as this number plus its round."""
NO_MARK = Mark(Position.CONFIRMED)
NO_PLAN = HandoverPlan(0, FRESH, frozenset(), 0, 0)


@dataclass(frozen=True, slots=True)
class Budget:
    rounds: int = 0
    commits: int = 0
    crashes: int = 0
    store_losses: int = 0
    drains: int = 0
    give_ups: int = 0


@dataclass(frozen=True)
class Config:
    """One system to explore."""

    workers: int
    budget: Budget
    mistake: str = ""
    """A wrong design, as the constant ``Mistake`` lists them."""
    has_after_step: bool = False

    @property
    def rules(self) -> Config:
        """The whole configuration, because the explorer hands only the rules to ``environment``."""
        return self


class Worker(NamedTuple):
    state: Contents
    version: Version = FRESH
    pc: str = "parked"
    round: int = 0
    plan: HandoverPlan = NO_PLAN
    source_state: Contents = ()
    mark: Mark = NO_MARK
    source_mark: Mark = NO_MARK


class World(NamedTuple):
    workers: tuple[Worker, ...]
    latest: int = 0
    """How many rounds have begun, which names the last one."""
    number: int = 0
    """The number that the job has given to that round."""
    members: tuple[int, ...] = ()
    floor: int = 0
    """The ``age`` of the newest state that one of them has brought along."""
    committed: frozenset[Contents] = frozenset()
    loss: str = ""
    """The action that has taken the members' last copy of the round's state, or "" while they have one."""

    @property
    def is_whole(self) -> bool:
        return bool(self.members) and all(self.workers[slot].round == self.latest for slot in self.members)

    def with_worker(self, slot: int, worker: Worker) -> World:
        return self._replace(workers=(*self.workers[:slot], worker, *self.workers[slot + 1 :]))


class Node(NamedTuple):
    """The explorer's handle for the worker in one slot."""

    id: str
    pc: str = ""


class State(NamedTuple):
    store: World
    workers: tuple[Node, ...]
    left: Budget
    history: None = None


def age(state: Contents) -> int:
    if state[-1] > CALL:
        return 100 * state[-2] + 10 * len(state) + state[-1] - CALL
    return 0 if len(state) == 1 else 100 * state[-1] + 10 * len(state)


def is_call_due(mark: Mark) -> bool:
    return mark.position < Position.CONFIRMED


def _spoil(state: Contents) -> Contents:
    return state[0], HALF_DONE


def _new_process(slot: int) -> Worker:
    return Worker((-1 - slot,))


def initial(config: Config) -> State:
    slots = range(config.workers)
    return State(World(tuple(map(_new_process, slots))), tuple(Node(str(slot)) for slot in slots), config.budget)


def moves(config: Config, world: World, node: Node) -> Iterator[Move]:
    """Yield all steps that one worker takes by itself."""
    slot = int(node.id)
    for action, worker in _change_worker(config, world, world.workers[slot]):
        yield Move(action, _note_loss(world.with_worker(slot, worker), action), node)
    for action, worker, cost in _take_state(config.mistake, world, slot):
        yield Move(action, _note_loss(world.with_worker(slot, worker), action), node, cost)


def _note_loss(world: World, action: str) -> World:
    members = [world.workers[slot] for slot in world.members]
    is_held = not members or any(each.pc == "changing" or age(each.state) >= world.floor for each in members)
    return world._replace(loss="" if is_held else world.loss or action)


def _take_state(mistake: str, world: World, slot: int) -> Iterator[tuple[str, Worker, str]]:
    """Yield the ways in which a worker loses its state, each with the part of the budget that pays for it."""
    me = world.workers[slot]
    yield "Crash", _new_process(slot), "crashes"
    if me.version != FRESH:
        without_state = me._replace(state=_spoil(me.state), version=FRESH, mark=NO_MARK)
        if me.pc == ("ready" if mistake == "gives up silently" else "parked"):
            yield "GiveUp", without_state, "give_ups"
        if me.pc == "copying":
            yield "MakeRoom", without_state, "give_ups"
    if slot in world.members and _may_drain(mistake, world, slot):
        yield "Drain", _new_process(slot), "drains"


def _may_drain(mistake: str, world: World, slot: int) -> bool:
    staying = [_holding(world, other) for other in world.members if other != slot]
    if mistake == "any state will do":
        staying = [each._replace(has_current=each.has_any) for each in staying]
    return mistake == "drains at once" or not may_take_last_copy([_holding(world, slot)], staying)


def _holding(world: World, slot: int) -> Holding:
    worker = world.workers[slot]
    has_current = worker.round == world.latest and worker.pc not in ("parked", "copying")
    return Holding(can_hold=True, has_current=has_current, has_earlier=worker.version != FRESH)


def _change_worker(config: Config, world: World, me: Worker) -> Iterator[tuple[str, Worker]]:
    mistake = config.mistake
    if me.pc == "copying":
        yield "Load", me._replace(pc="ready", state=me.source_state, version=me.plan.version, mark=me.source_mark)
    is_round_broken = not (world.is_whole and me.round == world.latest)
    if me.pc == "voted" or (mistake == "no vote" and me.pc == "ready" and is_round_broken):
        yield "Change", me._replace(pc="changing", state=(*me.state, HALF_DONE))
    if me.pc == "changing":
        version = commit(me.version, me.plan, me.version.step + 1)
        mark = me.mark._replace(position=Position.STEP_ENDED) if config.has_after_step else me.mark
        yield "Commit", me._replace(pc="ready", state=(*me.state[:-1], me.round), version=version, mark=mark)
    if me.pc == "ready" and is_call_due(me.mark):
        yield "AfterStep", me._replace(pc="called", state=(*me.state, CALL + me.round))
    if me.pc == "confirmed":
        yield "Adopt", me._replace(pc="ready", mark=Mark(Position.CONFIRMED, round=me.plan.round, token=me.plan.token))
    is_torn = me.pc == "changing" and mistake != "parks torn"
    if me.pc != "parked" and may_park(
        Symptom.PEER_LOST, was_told_to_leave=False, is_state_torn=is_torn, is_error_old=False
    ):
        yield "Park", _park(mistake, me)


def _park(mistake: str, me: Worker) -> Worker:
    state = me.state
    if me.pc == "copying" and (loads_in_place(me.version) or mistake == "copies in place"):
        state = _spoil(state)
    if me.pc in ("called", "confirmed") and mistake != "no savepoint":
        state = state[:-1]
    mark = me.mark._replace(position=Position.CONFIRMED) if mistake == "no repetition" else me.mark
    return Worker(state, me.version, mark=mark)


def environment(config: Config, world: World, held: frozenset[str]) -> Iterator[Event]:
    """Yield the collectives, and the loss of the store."""
    parked = [slot for slot, worker in enumerate(world.workers) if worker.pc == "parked"]
    for size in () if world.is_whole else range(len(parked)):
        for group in combinations(parked, size + 1):
            yield Event("Begin", _begin(config.mistake, world, group), "rounds")
    members = [world.workers[slot] for slot in world.members]
    if world.is_whole and all(each.pc == "ready" and not is_call_due(each.mark) for each in members):
        yield Event("Vote", _vote(world, "voted", {(*each.state, world.latest) for each in members}), "commits")
    if world.is_whole and all(each.pc == "called" for each in members):
        yield Event("Confirm", _vote(world, "confirmed", {each.state for each in members}), None)
    yield Event("LoseStore", world._replace(number=0), "store_losses")


def _begin(mistake: str, world: World, group: tuple[int, ...]) -> World:
    workers, latest, number = [world.workers[slot] for slot in group], world.latest + 1, world.number + 1
    is_held = any(each.version != FRESH for each in workers)
    if must_build_again(was_started_before_round=True, does_anybody_hold_state=is_held) and mistake != "keeps mixture":
        workers = list(map(_new_process, group))
    nonce = 0 if mistake == "no token" else 10 - latest
    plan = _plan(mistake, [Claim(each.version, number, nonce) for each in workers], [each.mark for each in workers])
    common = plan._replace(source=0, receivers=frozenset())  # These two are of no use afterwards.
    source, floor = workers[plan.source], max(age(each.state) for each in workers)
    for rank, slot in enumerate(group):
        member = workers[rank]._replace(round=latest, plan=common, source_state=source.state, source_mark=source.mark)
        world = world.with_worker(slot, member._replace(pc="copying" if rank in plan.receivers else "ready"))
    return world._replace(latest=latest, number=number, members=group, floor=floor, loss="")


def _plan(mistake: str, claims: Sequence[Claim], marks: Sequence[Mark]) -> HandoverPlan:
    if mistake == "most steps":
        most = max(claim.version.step for claim in claims)
        claims = [claim if claim.version.step == most else claim._replace(version=FRESH) for claim in claims]
    if mistake == "position only":
        marks = [Mark(mark.position) for mark in marks]
    plan = plan_handover(claims)
    return plan if mistake == "first holder" else prefer_furthest(plan, marks)


def _vote(world: World, pc: str, allowed: set[Contents]) -> World:
    for slot in world.members:
        world = world.with_worker(slot, world.workers[slot]._replace(pc=pc))
    return world._replace(committed=world.committed | allowed)


def leased(config: Config, node: Node) -> tuple[str, ...]:
    """Return no keys, because no worker keeps one alive."""
    return ()


def remember(config: Config, history: None, before: World, after: World) -> None:
    """Remember nothing, because the ``World`` has all the history that the invariants need."""
