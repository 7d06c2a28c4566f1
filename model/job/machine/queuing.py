"""A node waits for its turn, so that it takes no place which a member needs. ``admission.py`` has the rules."""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.job import admission, planning
from rallypoint.model.job.machine.actions import (
    Action,
    AwaitNotification,
    CheckHealth,
    CountMembers,
    Listen,
    Log,
    ReadLiving,
    ReadRecord,
    ReadRound,
    Retried,
)
from rallypoint.model.job.machine.common import fail_as_ended, follow_job
from rallypoint.model.job.machine.events import (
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
from rallypoint.model.job.machine.phases import Phase, Queuing, StandingAside
from rallypoint.model.job.machine.state import NodeState, Ready, enter, finish, perform, sleep
from rallypoint.model.job.machine.values import Problem, Trouble
from rallypoint.model.job.node_ids import process_of
from rallypoint.model.job.record import ENDED, REGROUPING, Member, Record
from rallypoint.model.job.roster import Roster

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
        case RecordRead(record):
            return _consider_first_record(replace(phase, record=record), follow_job(node, record), now)
        case WaitEnded(Record() as record) if phase.is_standby or record.round_id == phase.record.round_id:
            # A standby also stays out of the next round for a moment, because its exchange may have to be repeated.
            return _consider(replace(phase, record=record), node, now)
        case LivingRead(living) if node.link.node_id in living:
            # The members count only on a standby that they can see, so one without a lease has to get one at once.
            return _read(phase, node, now, ReadRound(phase.record))
        case RoundRead(record, roster) if planning.is_place_reserved(record, node.link.node_id):
            return stand_aside(phase, node, now, record, node.settle_s, roster.members)
        case RoundRead(record, roster) if not owns_place(node, record, roster):
            return stand_aside(phase, node, now, record, node.settle_s)
        case WaitEnded() | LivingRead() | RoundRead():
            return _take_turn(phase, node)
        case Failed(Problem(Trouble.UNREACHABLE)):
            return finish(phase, node)
    return None


def _read(phase: Queuing, node: NodeState, now: float, action: Action) -> Ready:
    return perform(phase, node, Retried(action, phase.retry_until - now) if phase.is_standby else action)


def _consider_first_record(phase: Queuing, node: NodeState, now: float) -> Ready:
    record = phase.record
    if record == node.final_record:
        return fail_as_ended(phase, node, record)
    node = node.with_place(may_have_to_give_way=is_outside_of(node, record))
    if phase.is_standby:
        node = node.with_place(seen_alive=record.round_id)
        if not record.round_id and node.link.has_outlived_store:  # All reservations are lost.
            return stand_aside(phase, node, now, record, node.limits.return_s + node.link.slack_s)
    return _consider(phase, node, now)


def _consider(phase: Queuing, node: NodeState, now: float) -> Ready:
    record = phase.record
    if record.round_id == node.place.round_id:
        return _take_turn(phase, node)
    if planning.is_place_reserved(record, node.link.node_id):
        if record.phase == REGROUPING:
            return stand_aside(phase, node, now, record, node.limits.return_s + node.link.slack_s)
        ready = _read(phase, node, now, ReadRound(record))
        line = "waiting until the next round has formed, because all its places are reserved"
        return ready if phase.is_standby else ready.after(Log(line))
    if phase.is_standby and planning.is_undecided(record):
        return _read(phase, node, now, ReadLiving())
    return _take_turn(phase, node)


def _take_turn(phase: Queuing, node: NodeState) -> Ready:
    return finish(phase, node.with_place(waited_out=(phase.record.round_id, phase.record.phase)))


def stand_aside(
    caller: Phase, node: NodeState, now: float, record: Record, seconds: float, members: tuple[Member, ...] = ()
) -> Ready:
    """Wait for another record for so many seconds, and longer while these ``members`` have time to return."""
    limit = now + node.limits.rejoin_s(members, node.link.slack_s) if members else now
    owners, processes = admission.find_place_owners(record, members), (process_of(it.rendezvous_id) for it in members)
    phase = StandingAside(caller, record, owners, seconds, now + seconds, limit, frozenset(processes))
    return enter(phase, node, "the members may need all places")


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
            processes = set(map(process_of, living))
            ahead = admission.find_standbys_ahead(processes - phase.members, process_of(node.link.node_id))
            if admission.are_places_needed(phase.owners | ahead, processes, node.rules.max_nodes):
                phase = replace(phase, deadline=max(phase.deadline, min(now + phase.seconds, phase.limit)))
            return perform(phase, node, AwaitNotification(min(LEASE_POLL_INTERVAL_S, max(0.0, phase.deadline - now))))
        case Failed(Problem(Trouble.UNREACHABLE | Trouble.INTERRUPTED)):
            return sleep(phase, node, now + OUTAGE_POLL_INTERVAL_S, "the store does not answer")
    return None


def is_outside_of(node: NodeState, record: Record) -> bool:
    return record.round_id not in ("", node.place.round_id) and record.phase not in ENDED


def may_be_kept_out(node: NodeState, record: Record) -> bool:
    """Does the record reserve all places, and has this node not yet waited for their owners?"""
    has_waited = (record.round_id, record.phase) == node.place.waited_out
    return not has_waited and admission.must_give_way(record, node.place.round_id, node.link.node_id)


def owns_place(node: NodeState, record: Record, roster: Roster) -> bool:
    """A node whose exchange was interrupted is a member without knowing it."""
    return process_of(node.link.node_id) in admission.find_place_owners(record, roster.members)
