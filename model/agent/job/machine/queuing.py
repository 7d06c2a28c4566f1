"""A node takes no place that another one needs. It asks ``admission.may_enter`` at three moments.

1. Before it joins, it stands aside until a place has been left for it among the living nodes for a while.
2. While it joins, it gives way if the record reserves all places, and it has not stood aside for that record yet.
3. After the rendezvous, it gives its place back if a living owner has been left out for it.

A node that has a place by the record alone reads no roster for any of this.
"""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job import admission, planning
from rallypoint.model.agent.job.admission import Claims
from rallypoint.model.agent.job.machine.actions import (
    Action,
    AwaitNotification,
    CheckHealth,
    CountMembers,
    Leave,
    Listen,
    Log,
    ReadLiving,
    ReadRecord,
    ReadRound,
    Retried,
)
from rallypoint.model.agent.job.machine.common import fail_as_ended, follow_job
from rallypoint.model.agent.job.machine.events import (
    Done,
    Entered,
    Event,
    Failed,
    LivingRead,
    MembersCounted,
    RecordRead,
    RoundRead,
    WaitEnded,
    Woken,
)
from rallypoint.model.agent.job.machine.phases import Entering, Phase, Queuing, StandingAside
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, finish, perform, sleep
from rallypoint.model.agent.job.machine.values import Meeting, Problem, Trouble
from rallypoint.model.agent.job.record import ENDED, REGROUPING, Record
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.core.node_ids import process_of, processes_of

LEASE_POLL_INTERVAL_S = 0.25
OUTAGE_POLL_INTERVAL_S = 0.05


def step_queuing(phase: Queuing, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered() if node.limits.health_check_s:
            return perform(phase, node, CountMembers() if phase.is_standby else CheckHealth())
        case MembersCounted(count) if count >= node.rules.max_nodes:
            # A round with room admits a standby at once. Another slow check would make it miss every last call.
            return perform(phase, node, CheckHealth())
        case Failed(Problem(Trouble.UNREACHABLE), CountMembers()):
            return perform(phase, node, CheckHealth())
        case Entered() | MembersCounted() | Done(CheckHealth()):
            node = node.with_place(may_have_to_give_way=True).with_last_call(record=None)
            return _read(replace(phase, retry_until=now + node.settle_s), node, now, ReadRecord())
        case RecordRead(record) | WaitEnded(Record() as record):
            return _consider(replace(phase, record=record), follow_job(node, record), now)
        case LivingRead(living) if node.link.node_id in living:
            # The members count only on a standby that they can see, so one without a lease has to get one at once.
            return _read(phase, node, now, ReadRound(phase.record))
        case RoundRead(record, roster):
            return _wait_for_turn(phase, node, now, record, roster)
        case WaitEnded() | LivingRead():
            return finish(phase, node)
        case Failed(Problem(Trouble.UNREACHABLE)):
            return finish(phase, node)
    return None


def _read(phase: Queuing, node: NodeState, now: float, action: Action) -> Ready:
    return perform(phase, node, Retried(action, phase.retry_until - now) if phase.is_standby else action)


def _consider(phase: Queuing, node: NodeState, now: float) -> Ready:
    record = phase.record
    if record == node.final_record:
        return fail_as_ended(phase, node, record)
    node = node.with_place(may_have_to_give_way=is_outside_of(node, record))
    if phase.is_standby:
        node = node.with_place(seen_alive=record.round_id)
    if _is_reserved_for_others(node, record):
        ready = _read(phase, node, now, ReadRound(record))
        line = "waiting until the next round has formed, because all its places are reserved"
        return ready if phase.is_standby else ready.after(Log(line))
    if phase.is_standby and is_outside_of(node, record) and planning.is_undecided(record):
        return _read(phase, node, now, ReadLiving())
    if phase.is_standby and not record.round_id and node.link.has_outlived_store:  # All reservations are lost.
        return _wait_for_turn(phase, node, now, record, Roster())
    return finish(phase, node)


def _wait_for_turn(phase: Queuing, node: NodeState, now: float, record: Record, roster: Roster) -> Ready:
    """Unless the places are reserved, a standby only gives the members a moment to reserve them."""
    node, claims = _begin_patience(node, now, record, roster), admission.find_claims(record, roster.members)
    if _may_enter(node, claims, None):
        return finish(phase, node)
    limit = node.place.patient_until if _is_reserved_for_others(node, record) else now
    ready = _stand_aside(phase, node, now, record, claims, limit)
    # The next round may not open while a member that has lost its place is still in the last one.
    return ready.after(Leave()) if node.link.is_member and record.round_id == node.place.round_id else ready


def _begin_patience(node: NodeState, now: float, record: Record, roster: Roster) -> NodeState:
    patient_until = now + node.limits.rejoin_s(roster.members, node.link.slack_s)
    return node.with_place(waited_for=(record.round_id, record.phase), patient_until=patient_until)


def _stand_aside(caller: Phase, node: NodeState, now: float, record: Record, claims: Claims, limit: float) -> Ready:
    phase = StandingAside(caller, record, claims, now + _absence_s(node, record), limit)
    return enter(phase, node, "the members may need all places")


def _absence_s(node: NodeState, record: Record) -> float:
    """Return for how long an owner may be without a lease. That is longer after an outage or a loss of the store.

    A regrouping that reserves no places waits for this node, which must therefore not wait for long in turn.
    """
    is_after_outage = (record.phase == REGROUPING and _is_reserved_for_others(node, record)) or not record.round_id
    return node.limits.return_s + node.link.slack_s if is_after_outage else node.settle_s


def step_standing_aside(phase: StandingAside, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered() | Woken() | Done():
            if now >= phase.deadline:
                return finish(phase, node, WaitEnded(None))
            return perform(phase, node, Listen(), ReadRecord())
        case RecordRead(record):
            node = follow_job(node, record)
            if record == node.final_record:
                return fail_as_ended(phase, node, record)
            if record != phase.record:
                return finish(phase, node, WaitEnded(record))
            return perform(phase, node, ReadLiving())
        case LivingRead(living):
            if not _may_enter(node, phase.claims, processes_of(living)):
                deadline = min(now + _absence_s(node, phase.record), phase.limit)
                phase = replace(phase, deadline=max(phase.deadline, deadline))
            return perform(phase, node, AwaitNotification(min(LEASE_POLL_INTERVAL_S, max(0.0, phase.deadline - now))))
        case Failed(Problem(Trouble.UNREACHABLE | Trouble.INTERRUPTED)):
            return sleep(phase, node, now + OUTAGE_POLL_INTERVAL_S, "the store does not answer")
    return None


def _may_enter(node: NodeState, claims: Claims, rivals: frozenset[str] | None) -> bool:
    return admission.may_enter(process_of(node.link.node_id), claims, rivals, node.rules.max_nodes)


def is_outside_of(node: NodeState, record: Record) -> bool:
    """Is a job going on whose record names this node as no member, or as a lost one?"""
    is_member = record.round_id == node.place.round_id and node.place.rank not in record.missing
    return bool(record.round_id) and record.phase not in ENDED and not is_member


def _is_reserved_for_others(node: NodeState, record: Record) -> bool:
    return is_outside_of(node, record) and planning.is_place_reserved(record, node.link.node_id)


def _has_waited_for(node: NodeState, record: Record) -> bool:
    return (record.round_id, record.phase) == node.place.waited_for


def may_be_kept_out(node: NodeState, record: Record) -> bool:
    """Does the record reserve all places, and has this node not yet waited for their owners?"""
    return _is_reserved_for_others(node, record) and not _has_waited_for(node, record)


def owns_place(node: NodeState, record: Record, roster: Roster) -> bool:
    """A node whose exchange was interrupted is a member without knowing it."""
    return _may_enter(node, admission.find_claims(record, roster.members), None)


def may_displace_owner(node: NodeState, now: float, record: Record, meeting: Meeting) -> bool:
    """Only a full round displaces an owner, unless it has formed while the last one still goes on."""
    is_contested = meeting.size == node.rules.max_nodes or planning.is_undecided(record)
    is_patient = not _has_waited_for(node, record) or now < node.place.patient_until
    is_admitted = node.link.node_id in (record.admitted or ())
    return is_outside_of(node, record) and is_contested and is_patient and not is_admitted


def give_place_back(phase: Entering, node: NodeState, now: float, found: RoundRead) -> Ready | None:
    """Return None if the node keeps its place. Its rivals are the living owners and the nodes of its rendezvous."""
    record, claims = found.record, admission.find_claims(found.record, found.roster.members)
    if _may_enter(node, claims, claims.owners & processes_of(found.living) | processes_of(phase.meeting.nodes)):
        return None
    if not _has_waited_for(node, record):
        node = _begin_patience(node, now, record, found.roster)
    return _stand_aside(phase, node, now, record, claims, node.place.patient_until).after(Leave())
