"""A member, its guard and a successor as a labelled transition relation. ``tla/agent/Lifetime.tla`` explains each step.

This module supplies only the clocks, the network and the guard. Every deadline comes from the agent's own
``renew_lifetime`` and ``limit_orphaned_stop``, and every takeover from its state machine and its limits. So a change of
their arithmetic changes this graph.

The state holds durations. The agent's functions take moments, and get them on a clock that shows 0 when the node has
sent its current read.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from rallypoint.model.agent.job import FAILED
from rallypoint.model.agent.job.fencing import Sign, limit_orphaned_stop
from rallypoint.model.agent.job.limits import DEFAULT_LIMITS, Limits, compute_limits
from rallypoint.model.agent.job.machine import life
from rallypoint.model.agent.job.machine.actions import LimitLifetime, MarkStopped, ReadRound
from rallypoint.model.agent.job.machine.common import renew_lifetime
from rallypoint.model.agent.job.machine.events import RecordRead, RoundRead
from rallypoint.model.agent.job.machine.phases import Doubting, Joining
from rallypoint.model.agent.job.machine.state import NodeState, Setup
from rallypoint.model.agent.job.record import RUNNING, WORKER_FAILURE, Member, Record
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.relation import Event, Move

MEMBER, SUCCESSOR = "member", "successor"
_ROUND_ID = "round"


@dataclass(frozen=True, slots=True)
class Budget:
    doubts: int = 0
    """How many doubts may still be written."""


@dataclass(frozen=True)
class Config:
    """One system to explore. All times are in seconds."""

    budget: Budget
    outage_s: int
    """The member's ``outage_timeout``."""
    stop_s: int
    """The member's ``--shutdown-timeout``."""
    drift_percent: int
    """By how much the successor's clock is faster than the member's."""
    kill_takes_s: int
    """For how long the workers may outlive the guard's deadline."""
    excess_s: int = 0
    """A fault: this is added to each renewal."""
    renews_from_reply: bool = False
    """A fault: a renewal counts from the reply, and not from the request."""
    may_die: bool = False
    """Whether the member's agent may stop its workers, and may die."""
    has_early_word: bool = False
    """A fault: the guard says its last word when the agent dies."""
    has_late_stop: bool = False
    """A fault: a stop keeps its deadline even if the lifetime ends before."""
    may_end: bool = False
    """Whether the successor may be shut out, and the member may then dismiss its guard."""
    has_early_dismissal: bool = False
    """A fault: the member dismisses its guard although a successor may still start."""
    workers: int = 2
    """The explorer's name for the number of nodes."""

    @property
    def rules(self) -> Config:
        """The explorer hands only the rules to ``environment``, which needs the times."""
        return self

    @cached_property
    def member(self) -> NodeState:
        return _node(MEMBER, _limits(self.outage_s, self.stop_s))

    @cached_property
    def successor(self) -> NodeState:
        """Its own limits are the shortest, so it has to go by those that the member has stated."""
        return _node(SUCCESSOR, _limits(0, 0))

    @cached_property
    def roster(self) -> Roster:
        limits = self.member.limits
        return Roster((Member(MEMBER, "ticket", "lease", stop_timeout=limits.stop_s, lifetime=limits.lifetime_s),))

    @cached_property
    def longest_s(self) -> int:
        """No duration is counted beyond this one, which is enough for a takeover."""
        return math.floor(self.successor.limits.takeover_s(self.roster.members)) + 1

    def capped(self, seconds: float) -> int:
        """A part of a second counts as a whole one, so that a deadline which is only slightly late is found, too."""
        return math.ceil(min(seconds, self.longest_s))

    def on_successors_clock(self, seconds: int) -> float:
        return seconds * (100 + self.drift_percent) / 100


def _limits(outage_s: int, stop_s: int) -> Limits:
    return compute_limits(
        join_s=DEFAULT_LIMITS.join_s,
        last_call_s=DEFAULT_LIMITS.last_call_s,
        heartbeat_s=DEFAULT_LIMITS.heartbeat_s,
        health_check_s=DEFAULT_LIMITS.health_check_s,
        stop_s=stop_s,
        barrier_s=DEFAULT_LIMITS.barrier_s,
        outage_s=outage_s,
        is_outage_timeout_set=True,
    )


def _node(name: str, limits: Limits) -> NodeState:
    return NodeState(Setup(Rules(1, 1), limits, name), has_inspected_machine=True, renewed_at=0.0)


class Read(NamedTuple):
    """A read of the record. It is "sent" until the store serves it, and "served" until the reply arrives."""

    stage: str = "none"
    doubt: int = 0
    """The doubt in the reply."""
    age: int = 0
    """The seconds since the request."""


NO_READ = Read()


class World(NamedTuple):
    """The record, the network and the timers."""

    deadline: int | None
    """The seconds that are left until the guard's deadline, or None once it has killed the workers or is dismissed."""
    doubt: int = 0
    """The number of the doubt in the record, or 0 if it has none."""
    written: int = 0
    """How many doubts have been written."""
    member_read: Read = NO_READ
    successor_read: Read = NO_READ
    watched: int = 0
    """The doubt that the successor waits out, or 0."""
    waited: int = 0
    """For how many seconds it had known that doubt when it last sent a read, or by now if none is under way."""
    agent: str = "acting"
    """The member's agent is "acting", "stopping" or "dead"."""
    stop: int = 0
    """The seconds that are left of the stop that is under way."""
    is_guard_awaited: bool = False
    """Whether ``waited`` counts the successor's wait for the guard."""
    is_over: bool = False
    """Whether the successor is shut out."""

    def read_of(self, node: str) -> Read:
        return self.member_read if node == MEMBER else self.successor_read

    def with_read(self, node: str, read: Read) -> World:
        return self._replace(member_read=read) if node == MEMBER else self._replace(successor_read=read)


class Node(NamedTuple):
    id: str
    pc: str
    """A member's workers are "starting", "running", "unguarded" or "ended".

    A successor is "joining", "doubting", "awaiting", "started" or "shut out".
    """


class State(NamedTuple):
    store: World
    workers: tuple[Node, ...]
    left: Budget
    history: None = None


def initial(config: Config) -> State:
    """Return the state in which the member has just made its offer, with which its lifetime begins."""
    nodes = Node(MEMBER, "starting"), Node(SUCCESSOR, "joining")
    return State(World(config.capped(config.member.kill_time)), nodes, config.budget)


def moves(config: Config, world: World, node: Node) -> Iterator[Move]:
    """Yield all steps of one node, with those of its read and of its guard."""
    if node.pc not in ("unguarded", "ended", "started", "shut out"):
        yield from _network_moves(config, world, node)
        yield from _member_moves(config, world, node) if node.id == MEMBER else _successor_moves(config, world, node)
        if config.may_die:
            yield from _dying_moves(config, world, node) if node.id == MEMBER else _guard_moves(config, world, node)
        if config.may_end:
            yield from _ending_moves(config, world, node)


def _ending_moves(config: Config, world: World, node: Node) -> Iterator[Move]:
    if node.id == SUCCESSOR:
        after = world._replace(successor_read=NO_READ, watched=0, waited=0, is_guard_awaited=False, is_over=True)
        yield Move("ShutOut", after, node._replace(pc="shut out"))
    elif node.pc == "running" and world.agent == "acting" and world.member_read == NO_READ:
        record = _record(world.doubt)._replace(phase=FAILED if world.is_over else RUNNING, cause=WORKER_FAILURE)
        if config.member.rules.lets_workers_finish(record) or config.has_early_dismissal:
            yield Move("DismissGuard", world._replace(deadline=None), node._replace(pc="unguarded"))


def _network_moves(config: Config, world: World, node: Node) -> Iterator[Move]:
    read = world.read_of(node.id)
    if read == NO_READ:
        if world.agent == "acting" if node.id == MEMBER else node.pc != "awaiting":
            yield Move("Send", world.with_read(node.id, Read("sent")), node)
        return
    if read.stage == "sent":
        doubt = world.written if node.pc == "starting" else world.doubt
        yield Move("Serve", world.with_read(node.id, Read("served", doubt, read.age)), node)
    waited = config.capped(world.waited + read.age) if node.pc == "doubting" else world.waited
    yield Move("Lose", world.with_read(node.id, NO_READ)._replace(waited=waited), node)


def _member_moves(config: Config, world: World, node: Node) -> Iterator[Move]:
    assert world.deadline is not None
    read, without_read = world.member_read, world.with_read(MEMBER, NO_READ)
    if read.stage == "served":
        for action, was_guard_just_told in ("Renew", False), ("RenewQuietly", True):
            deadline = _renew(config, read, world.deadline, node, was_guard_just_told=was_guard_just_told)
            yield Move(action, without_read._replace(deadline=deadline), node)
    if node.pc == "starting" and read == NO_READ:
        yield Move("StartWorkers", world, node._replace(pc="running"))
    if world.deadline <= 0:
        yield Move("Kill", without_read._replace(deadline=None, stop=0), node._replace(pc="ended"))


def _dying_moves(config: Config, world: World, node: Node) -> Iterator[Move]:
    assert world.deadline is not None
    if node.pc != "running":
        return
    if world.agent == "acting" and world.member_read == NO_READ:
        yield Move("BeginStop", world._replace(agent="stopping", stop=config.stop_s), node)
    if world.agent == "stopping" or world.stop:
        yield Move("Exit", world._replace(deadline=None, stop=0), node._replace(pc="ended"))
    if world.agent != "dead":
        is_unlimited = config.has_late_stop and world.stop > 0
        deadline = config.capped(limit_orphaned_stop(world.stop, math.inf if is_unlimited else world.deadline))
        yield Move("Die", world._replace(agent="dead", deadline=deadline, member_read=NO_READ), node)


def _guard_moves(config: Config, world: World, node: Node) -> Iterator[Move]:
    """Yield the steps in which the successor deals with the guard of a dead agent."""
    if world.agent != "dead":
        return
    successor, have_workers_ended = config.successor, world.deadline is None
    after = world._replace(successor_read=NO_READ, watched=0, waited=0, is_guard_awaited=False)
    if (have_workers_ended or config.has_early_word) and successor.rules.proves_stop(Sign.GUARD_WORD):
        yield Move("HearGuard", after, node._replace(pc="started"))
    if node.pc == "joining" and not have_workers_ended:
        yield Move("AskGuard", after._replace(is_guard_awaited=True), node._replace(pc="awaiting"))
    limit_s = successor.limits.orphaned_stop_s(config.roster.members)
    if node.pc == "awaiting" and config.on_successors_clock(world.waited) > limit_s:
        yield Move("OutwaitGuard", after, node._replace(pc="started"))


def _renew(config: Config, read: Read, deadline: int, node: Node, *, was_guard_just_told: bool) -> int:
    """Let the agent take its reply, and return the seconds that are then left until the deadline."""
    now = read.age
    asked_at = config.excess_s + (now if config.renews_from_reply else 0)
    before = config.member._replace(
        renewed_at=now + deadline - config.member.limits.kill_s,
        guard_told_at=asked_at if was_guard_just_told else -math.inf,
    )
    after, actions = renew_lifetime(before, RecordRead(_record(read.doubt), asked_at), _ROUND_ID)
    if node.pc == "starting":  # The guard gets this time together with the workers.
        return config.capped(after.kill_time - now)
    told = [action.kill_time for action in actions if isinstance(action, LimitLifetime)]
    return config.capped(told[-1] - now) if told else deadline


def _successor_moves(config: Config, world: World, node: Node) -> Iterator[Move]:
    """Let the agent's state machine take the reply. Its further reads find no proof that the member has stopped."""
    read = world.successor_read
    if read.stage != "served":
        return
    doubting = Doubting(_record(world.watched), since=-config.on_successors_clock(world.waited))
    phase, now = doubting if node.pc == "doubting" else Joining(), config.on_successors_clock(read.age)
    ready = life.step(phase, RecordRead(_record(read.doubt), asked_at=0.0), config.successor, now)
    if isinstance(ready.phase, Doubting) and any(isinstance(action, ReadRound) for action in ready.actions):
        ready = life.step(ready.phase, RoundRead(_record(read.doubt), config.roster), ready.node, now)
    after = world._replace(successor_read=NO_READ, watched=0, waited=0)
    if any(isinstance(action, MarkStopped) for action in ready.actions):
        yield Move("TakeOver", after, node._replace(pc="started"))
    elif isinstance(ready.phase, Doubting):
        waited = config.capped(round((now - ready.phase.since) / config.on_successors_clock(1)))
        after = after._replace(watched=int(ready.phase.doubted.doubt), waited=waited)
        yield Move("Wait" if node.pc == "doubting" else "Notice", after, node._replace(pc="doubting"))
    else:
        yield Move("Rejoin", after, node._replace(pc="joining"))


def _record(doubt: int) -> Record:
    return Record("job", _ROUND_ID, 1, RUNNING, doubt=str(doubt or ""))


def environment(config: Config, world: World, held: frozenset[str]) -> Iterator[Event]:
    """Yield all steps that neither node takes: a second passes, or a doubt is written or removed."""
    if world.deadline is None or world.deadline > -config.kill_takes_s:
        yield Event("Tick", _tick(config, world), None)
    if world.doubt:
        yield Event("EndDoubt", world._replace(doubt=0), None)
    else:
        yield Event("Doubt", world._replace(doubt=world.written + 1, written=world.written + 1), "doubts")


def _tick(config: Config, world: World) -> World:
    def older(read: Read) -> Read:
        return read if read == NO_READ else read._replace(age=config.capped(read.age + 1))

    is_counting = (world.watched or world.is_guard_awaited) and world.successor_read == NO_READ
    return world._replace(
        deadline=None if world.deadline is None else world.deadline - 1,
        stop=max(0, world.stop - 1),
        member_read=older(world.member_read),
        successor_read=older(world.successor_read),
        waited=config.capped(world.waited + 1) if is_counting else world.waited,
    )


def leased(config: Config, node: Node) -> tuple[str, ...]:
    """No node keeps a key alive."""
    return ()


def remember(config: Config, history: None, before: World, after: World) -> None:
    """The invariants need no history."""
