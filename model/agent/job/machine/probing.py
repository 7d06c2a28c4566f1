"""A member asks another one through the store whether it lives. A sign of its end is only a reason to ask."""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job import FAILED
from rallypoint.model.agent.job.limits import poll_interval_s
from rallypoint.model.agent.job.machine.actions import (
    DismissSign,
    ExamineWorkers,
    Expire,
    MarkDead,
    ReadRecord,
    UpdateRecord,
)
from rallypoint.model.agent.job.machine.common import renew_lifetime
from rallypoint.model.agent.job.machine.events import (
    Done,
    Entered,
    Event,
    ProbeEnded,
    RecordRead,
    RecordUpdated,
    Woken,
    WorkersExamined,
)
from rallypoint.model.agent.job.machine.phases import Evicting, Probing
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, finish, perform, sleep
from rallypoint.model.agent.job.machine.updates import AskForSignOfLife
from rallypoint.model.agent.job.machine.values import SignOfLife
from rallypoint.model.agent.job.record import ACTIVE, SUSPECTED, Record

PROBE_POLL_INTERVAL_S = 0.01


def step_evicting(phase: Evicting, event: Event, node: NodeState, now: float) -> Ready | None:
    """Take a step of a member whose liveness connection to its neighbour has ended.

    A firewall can end that connection, too. So the neighbour counts as lost only if a worker fails meanwhile, or if it
    gives no answer within one poll interval and ``Limits.probe_s``. That is 0.3 s for up to 20 nodes, and at most
    1.2 s in a larger job. A slow store adds to it.

    Every other loss is noticed by the heartbeat timeout, so a node that is paused or cut off cannot be told from a dead
    one. Nobody watches the liveness port of an agent while it joins again. If it is killed then, the restart can take
    half a minute.
    """
    round = phase.caller.round
    match event:
        case Entered():
            seconds = poll_interval_s(round.size) + node.limits.probe_s + node.link.slack_s
            if round.me.workers == FAILED:
                seconds = 0.0
            probing = Probing(phase, round.me.round_id, (round.neighbour.rank,), seconds, ends_on_failure=True)
            return enter(probing, node, "a firewall may have reset the connection")
        case ProbeEnded(SignOfLife.MISSING):
            member = round.neighbour.member
            mark = MarkDead(member.ticket, node.rules.proves_stop(phase.sign))
            return perform(phase, node, mark, Expire(member.rendezvous_id), reason="the neighbour does not answer")
        case ProbeEnded():
            return finish(phase, node).after(DismissSign())
        case Done():
            caller = replace(phase.caller, round=replace(round, neighbour_lost_at=phase.began_at))
            return finish(replace(phase, caller=caller), node).after(DismissSign())
    return None


def step_probing(phase: Probing, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered():
            return _ask_next(phase, node)
        case RecordUpdated(record):
            return _look_for_answer(replace(phase, deadline=now + phase.seconds), node, now, record)
        case Woken():
            return perform(phase, node, ReadRecord())
        case RecordRead(record):
            node, renewal = renew_lifetime(node, event, phase.round_id)
            return _look_for_answer(phase, node, now, record).after(*renewal)
        case WorkersExamined(evidence) if evidence.failure is not None:
            return finish(phase, node, ProbeEnded(SignOfLife.MISSING))
        case WorkersExamined():
            return _wait(phase, node, now)
    return None


def _ask_next(phase: Probing, node: NodeState) -> Ready:
    if not phase.ranks:
        return finish(phase, node, ProbeEnded(SignOfLife.GIVEN))
    return perform(phase, node, UpdateRecord(AskForSignOfLife(phase.round_id, phase.ranks[0])))


def _look_for_answer(phase: Probing, node: NodeState, now: float, record: Record) -> Ready:
    if record.round_id != phase.round_id or record.phase not in ACTIVE or record.probed not in (None, phase.ranks[0]):
        return finish(phase, node, ProbeEnded(SignOfLife.UNKNOWN))
    if record.probed is None:
        return _ask_next(replace(phase, ranks=phase.ranks[1:]), node)
    if now >= phase.deadline or (phase.ends_on_failure and record.phase == SUSPECTED):
        return finish(phase, node, ProbeEnded(SignOfLife.MISSING))
    return perform(phase, node, ExamineWorkers()) if phase.ends_on_failure else _wait(phase, node, now)


def _wait(phase: Probing, node: NodeState, now: float) -> Ready:
    return sleep(phase, node, now + PROBE_POLL_INTERVAL_S, "the member may still answer")
