"""Nodes take over from a round of which no member can be found. This carries "one round at a time".

Those members may be dead, or only cut off from the store and still training. So the other nodes look for proof that
one of them has stopped, and otherwise wait until all their workers must have ended. ``fencing.py`` says why that works.

Nearly every failure gives such a proof: a member joins again or leaves, a guard reports that its workers have ended, or
a new agent finds a member's liveness port free on its own machine. Containers that were killed together with their
guards give none. The wait uses up no restart.
"""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job.fencing import Sign
from rallypoint.model.agent.job.machine.actions import Leave, Log, MarkStopped, ReadRecord, ReadRound, UpdateRecord
from rallypoint.model.agent.job.machine.common import end_outage, ride_out
from rallypoint.model.agent.job.machine.events import (
    Entered,
    Event,
    Failed,
    RecordRead,
    RecordUpdated,
    Returned,
    RoundRead,
    Woken,
)
from rallypoint.model.agent.job.machine.phases import Doubting, Inspecting, Joining, Queuing
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, perform, sleep
from rallypoint.model.agent.job.machine.updates import EndDoubt
from rallypoint.model.agent.job.machine.values import Problem, Trouble
from rallypoint.model.agent.job.record import ENDED, Member, Record
from rallypoint.model.agent.job.state import NO_RECORD

DOUBT_POLL_INTERVAL_S = 0.25


def step_doubting(phase: Doubting, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered() | Woken():
            return perform(phase, node, ReadRecord())
        case RecordRead(record) if not _is_still_doubted(phase, record):
            if record.job_id == node.predecessor.job_id:
                return perform(phase, node, ReadRound(record, stopped=True))
            return _go_on(phase, node, now)
        case RoundRead(record, roster, stopped=stopped) if not _is_still_doubted(phase, record):
            # Other nodes end a doubt only if a member has stopped. Otherwise a member has answered, and its job lives.
            return _go_on(phase, node._replace(predecessor=NO_RECORD) if roster.members and not stopped else node, now)
        case RecordRead(_, asked_at) if not node.has_inspected_machine:
            return enter(Inspecting(replace(phase, confirmed_at=asked_at)), node, "the store was unreachable before")
        case RecordRead(_, asked_at):
            return perform(replace(phase, confirmed_at=asked_at), node, ReadRound(phase.doubted, stopped=True))
        case Returned():
            return perform(phase, node, ReadRound(phase.doubted, stopped=True))
        case RoundRead(_, roster, stopped=stopped):
            return _settle(phase, node, now, roster.members, stopped)
        case RecordUpdated():
            return _go_on(phase, node, now)
        case Failed(Problem(Trouble.UNREACHABLE)):
            return ride_out(event, _wait(phase, node, now), now, node.limits.join_s)
    return None


def _is_still_doubted(phase: Doubting, record: Record) -> bool:
    return record.doubt == phase.doubted.doubt and record.phase not in ENDED


def _settle(
    phase: Doubting, node: NodeState, now: float, members: tuple[Member, ...], stopped: tuple[int, ...]
) -> Ready:
    takeover_s = node.limits.takeover_s(members)
    is_over = phase.confirmed_at - phase.since > takeover_s and node.rules.proves_stop(Sign.LIFETIME_OVER)
    marks = [MarkStopped(member.ticket) for member in members if is_over or member.node == node.setup.name]
    if marks or stopped or not members:
        reason = "the workers of all members must have ended" if is_over else "a member has stopped"
        return perform(phase, node, *marks, UpdateRecord(EndDoubt(phase.doubted.doubt)), reason=reason)
    ready = end_outage(_wait(replace(phase, has_left=True), node, now), now)
    if phase.has_left:
        return ready
    line = (
        f"no node of round {phase.doubted.round} answers, but its workers may still be running: waiting up to "
        f"{takeover_s:.0f} s until they have stopped (outage_timeout and --shutdown-timeout)"
    )
    return ready.after(Leave(), Log(line, "WARNING"))


def _wait(phase: Doubting, node: NodeState, now: float) -> Ready:
    return sleep(phase, node, now + DOUBT_POLL_INTERVAL_S, "the workers of the last round may still be running")


def _go_on(phase: Doubting, node: NodeState, now: float) -> Ready:
    queuing = Queuing(Joining(attempts=phase.attempts), is_standby=True)
    return end_outage(enter(queuing, node, "the doubt has ended"), now)


def note_empty_store(node: NodeState, now: float) -> NodeState:
    """The store has lost its data. The members of the witnessed round cannot renew their lifetime since then."""
    witness = node.link.witness
    if not node.witnessed_round:
        return node
    if node.store_lost_at < witness.seen_at:
        return node._replace(store_lost_at=now)
    is_over = now - node.store_lost_at > node.limits.takeover_s(witness.members)
    return node._replace(dismissed_witness=witness) if is_over else node
