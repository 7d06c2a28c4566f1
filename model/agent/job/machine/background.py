"""The decisions that are made while the machine of ``life.py`` is blocked, mostly by the agent's other threads.

A standby is blocked in its rendezvous. Meanwhile it watches the process of one member, as that member's neighbour does.
The heartbeat's thread notices an agent that is blocked for no such reason, for example on a full log pipe.
"""

from __future__ import annotations

import math
from enum import Enum
from typing import NamedTuple

from rallypoint.model.agent.job.assignments import Neighbour
from rallypoint.model.agent.job.fencing import choose_watched_member
from rallypoint.model.agent.job.limits import Limits
from rallypoint.model.agent.job.machine.actions import (
    Action,
    DismissSign,
    MarkDead,
    ReadRecord,
    ReadRound,
    WatchNeighbour,
)
from rallypoint.model.agent.job.machine.events import Event, News, RecordRead, RoundRead
from rallypoint.model.agent.job.machine.phases import Coordinating, Exchanging, Phase, StandingAside, Starting
from rallypoint.model.agent.job.machine.values import Link, Witness
from rallypoint.model.agent.job.record import ACTIVE, ENDED, Record
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.core.release import Release


class StandbyState(NamedTuple):
    rules: Rules
    name: str
    witness: Witness
    round_id: str = ""
    """The last round whose roster it has read."""
    watched_ticket: str = ""
    release: Release = Release()


def step_standby(state: StandbyState, event: Event, now: float) -> tuple[StandbyState, tuple[Action, ...]]:
    """Each look begins with ``News``, and the answer to the last action is its next event."""
    match event:
        case News(sign=sign) if sign is not None and state.rules.proves_stop(sign):
            mark = MarkDead(state.watched_ticket, is_proved=True)
            return state._replace(witness=Witness()), (mark, DismissSign(), ReadRecord())
        case News():
            return state, (ReadRecord(),)
        case RecordRead(record) if record.phase in ACTIVE and record.round_id != state.round_id:
            return state, (ReadRound(record),)
        case RoundRead(record, roster) if record.round_id != state.round_id and _is_of_other_release(state, roster):
            # The node has to leave only if that job is alive.
            return state._replace(round_id=record.round_id), (ReadRound(record, living=True),)
        case RoundRead(record, roster):
            state, members = state._replace(round_id=record.round_id), roster.members
            if (member := choose_watched_member(state.name, members)) is not None:
                state = state._replace(witness=Witness(record.round_id, members, now), watched_ticket=member.ticket)
                neighbour = Neighbour(members.index(member), member, member.host, member.liveness_port)
                return state, (WatchNeighbour(neighbour),)
    return state, ()


def _is_of_other_release(state: StandbyState, roster: Roster) -> bool:
    return bool(roster.describe_other_release(state.name, state.release))


def starts_workers_in_advance(record: Record) -> bool:
    """That pays only in a running job. If no worker can hand them its state, they have to build theirs again."""
    return bool(record.round_id) and record.phase not in ENDED


def feeds_watchdog(phase: Phase, *, is_inside_join: bool) -> bool:
    """Inside a join, the protocol's driver feeds it. That knows its own waits, but not how long a node stands aside."""
    return not is_inside_join or isinstance(phase, StandingAside)


class Heartbeat(Enum):
    STOPS = "stops"
    STOPS_IF_ROUND_IS_BROKEN = "stops if the round is broken"


def decide_on_heartbeat(overdue_s: float, *, is_member: bool, has_guard_struck: bool) -> Heartbeat:
    """A blocked agent is left behind when others wait for it.

    That also happens at last in a round that seems to go on, because the agent may never have started its workers.

    The agent first keeps its heartbeat for ``Limits.blocked_s``. After that, it counts as lost when its round ends or
    its guard kills its workers, and at the latest after ``Limits.unnoticed_s`` more. It joins again when it can.
    """
    if overdue_s > Limits.unnoticed_s or not is_member or has_guard_struck:
        return Heartbeat.STOPS
    return Heartbeat.STOPS_IF_ROUND_IS_BROKEN


class KeyWait(NamedTuple):
    """A node's wait for a key that another node of its rendezvous is to write."""

    must_abort: bool = False
    closed_at: float | None = None
    """When the node first found the run closed."""


def step_key_wait(
    wait: KeyWait, phase: Phase, link: Link, now: float, *, is_stale: bool, stop_time: float = math.inf
) -> KeyWait:
    """A node whose workers still run waits until ``stop_time`` at most, so that it can stop them before its guard does.

    In a closed run, a round may still start and finish, but nobody tells the node of lost nodes any more.
    """
    exchange = phase.caller if isinstance(phase, Coordinating) else phase
    if isinstance(exchange, Exchanging) and exchange.regroup_until is not None and now >= stop_time:
        return KeyWait(must_abort=True)
    if link.is_member:
        return KeyWait(must_abort=is_stale)
    closed_at = now if wait.closed_at is None else wait.closed_at
    is_overdue = now - closed_at > Limits.closed_run_s and isinstance(phase, Exchanging | Coordinating | Starting)
    return KeyWait(is_stale or is_overdue, closed_at)
