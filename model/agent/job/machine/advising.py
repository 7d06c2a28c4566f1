"""A joining node tells the rendezvous what it knows about the job: whom the last call waits for, and who gives way."""

from __future__ import annotations

from rallypoint.model.agent.job import admission
from rallypoint.model.agent.job.admission import Arrivals, Patience
from rallypoint.model.agent.job.machine.actions import ReadLiving, ReadRecord, ReadRound, Reply
from rallypoint.model.agent.job.machine.common import fail_as_ended, follow_job
from rallypoint.model.agent.job.machine.events import Asked, Event, Failed, LivingRead, RecordRead, Returned, RoundRead
from rallypoint.model.agent.job.machine.phases import Advising, Phase, Queuing, Regrouping
from rallypoint.model.agent.job.machine.queuing import is_outside_of, may_be_kept_out, owns_place
from rallypoint.model.agent.job.machine.state import LastCallWatch, NodeState, Ready, enter, perform
from rallypoint.model.agent.job.machine.values import Problem, Topic, Trouble
from rallypoint.model.agent.job.record import INTERRUPTED, REGROUPING, Record
from rallypoint.model.core.node_ids import process_of, processes_of
from rallypoint.model.core.waiting import LastCall, awaits_former_members


def take_question(caller: Phase, question: Asked, node: NodeState, now: float) -> Ready:
    phase = Advising(caller, question)
    if question.topic is Topic.TURN:
        return enter(Queuing(phase, is_standby=True), node, "the round before this standby has ended")
    if question.topic is Topic.GIVING_WAY:
        return perform(phase, node, ReadRecord()) if node.place.may_have_to_give_way else _reply(phase, node, False)
    if awaits_former_members(question.joined_ids, node.link.former_members, node.store_host):
        return _reply(phase, node, LastCall.AS_CONFIGURED)
    return perform(phase, node, ReadRecord())


def step_advising(phase: Advising, event: Event, node: NodeState, now: float) -> Ready | None:
    match phase.question.topic, event:
        case Topic.TURN, Returned():
            return _reply(phase, node, None)
        case Topic.GIVING_WAY, RecordRead(record):
            return _consider_giving_way(phase, follow_job(node, record), record)
        case Topic.GIVING_WAY, RoundRead(record, roster):
            return _reply(phase, node, not owns_place(node, record, roster))
        case _, RecordRead(record):
            return _watch_last_call(phase, node, now, record)
        case _, RoundRead(record, roster):
            watch = LastCallWatch(record, roster.members, now, now)
            return perform(phase, node._replace(last_call=watch), ReadLiving())
        case _, LivingRead(living):
            return _judge_last_call(phase, node, now, living)
        case topic, Failed(Problem(Trouble.UNREACHABLE)):  # The node keeps its place, and the round stays open.
            return _reply(phase, node, LastCall.EXTEND if topic is Topic.LAST_CALL else False)
        case _, Failed(problem):
            return _reply(phase, node, problem)
    return None


def _reply(phase: Advising, node: NodeState, answer: LastCall | bool | Problem | None) -> Ready:
    return perform(phase.caller, node, Reply(answer))


def _consider_giving_way(phase: Advising, node: NodeState, record: Record) -> Ready:
    if record == node.final_record:
        return fail_as_ended(phase, node, record)
    if may_be_kept_out(node, record):
        return perform(phase, node, ReadRound(record))
    return _reply(phase, node.with_place(may_have_to_give_way=is_outside_of(node, record)), False)


def _watch_last_call(phase: Advising, node: NodeState, now: float, record: Record) -> Ready:
    """Where the protocol lists every node, all of them own the last call. They do not read the roster in a restart."""
    if not admission.is_between_rounds(record):
        return _reply(phase, node, LastCall.END if node.link.lists_every_node else LastCall.AS_CONFIGURED)
    if record != node.last_call.record:
        if _is_regrouping(phase, node, record) or not node.link.lists_every_node:
            return perform(phase, node, ReadRound(record))
        node = node._replace(last_call=LastCallWatch(record, (), now, now))
    return perform(phase, node, ReadLiving())


def _is_regrouping(phase: Advising, node: NodeState, record: Record) -> bool:
    """Is this round for members whose workers run? Only with units do other nodes take part in it."""
    is_left_over = node.rules.node_unit > 1 and record.round_id != node.place.round_id
    return record.phase == REGROUPING and (isinstance(phase.caller, Regrouping) or is_left_over)


def _judge_last_call(phase: Advising, node: NodeState, now: float, living: frozenset[str]) -> Ready:
    if living != node.last_call.living:
        node = node.with_last_call(living=living, changed_at=now)
    watch, record = node.last_call, node.last_call.record
    assert record is not None
    arrivals = Arrivals(
        joined=processes_of(phase.question.joined_ids),
        living=processes_of(living),
        returning=processes_of(member.rendezvous_id for member in admission.find_returning(record, watch.members)),
        shortfall=admission.count_expected(record) - phase.question.joined,
        waited_s=now - watch.since,
        quiet_s=now - watch.changed_at,
    )
    if arrivals.returning & arrivals.living:
        node = node.with_place(seen_alive=record.round_id)
    is_out_of_time = isinstance(phase.caller, Regrouping) and now >= phase.caller.deadline - node.settle_s
    if is_out_of_time and record.phase == REGROUPING and arrivals.returning <= arrivals.joined:
        return _reply(phase, node, LastCall.END)  # Any longer wait for newcomers would stop the workers.
    return _reply(phase, node, admission.judge_last_call(arrivals, _find_patience(phase, node, record, arrivals)))


def _find_patience(phase: Advising, node: NodeState, record: Record, arrivals: Arrivals) -> Patience:
    limits, link, size = node.limits, node.link, phase.question.joined
    is_regrouping = _is_regrouping(phase, node, record)
    absent = (member for member in node.last_call.members if process_of(member.rendezvous_id) not in arrivals.joined)
    unlisted_s = 0.0 if link.lists_every_node else node.settle_s
    # A round that leaves out the counted newcomers would be stopped for them at once.
    unit = 1 if is_regrouping else node.rules.node_unit
    needs_newcomers = size // unit < record.expected // unit
    # The record may be that of a job that has died out, and then the nodes of the next one are still starting.
    knows_round = record.round_id in (node.place.round_id, node.place.seen_alive)
    return Patience(
        living_member_s=limits.rejoin_s(absent, link.slack_s),
        silent_member_s=limits.return_s + link.slack_s if is_regrouping else unlisted_s,
        living_newcomer_s=min(limits.heartbeat_s, (limits.join_s - limits.last_call_s) / 2) if needs_newcomers else 0.0,
        silent_newcomer_s=unlisted_s,
        can_tell_losses=link.lists_every_node or (knows_round and record.phase == INTERRUPTED and not link.had_outage),
    )
