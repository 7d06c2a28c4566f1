"""A joining node tells the rendezvous what it knows about the job: whom the last call waits for, and who gives way."""

from __future__ import annotations

from rallypoint.model.job import admission
from rallypoint.model.job.admission import LastCall
from rallypoint.model.job.machine.actions import ReadLiving, ReadRecord, ReadRound, Reply
from rallypoint.model.job.machine.common import fail_as_ended, follow_job
from rallypoint.model.job.machine.events import Asked, Event, Failed, LivingRead, RecordRead, Returned, RoundRead
from rallypoint.model.job.machine.phases import Advising, Phase, Queuing
from rallypoint.model.job.machine.queuing import is_outside_of, may_be_kept_out, owns_place
from rallypoint.model.job.machine.state import LastCallWatch, NodeState, Ready, enter, perform
from rallypoint.model.job.machine.values import Problem, Topic, Trouble
from rallypoint.model.job.node_ids import process_of
from rallypoint.model.job.record import REGROUPING, Member, Record


def take_question(caller: Phase, question: Asked, node: NodeState, now: float) -> Ready:
    phase = Advising(caller, question)
    if question.topic is Topic.TURN:
        return enter(Queuing(phase, is_standby=True), node, "the round before this standby has ended")
    if question.topic is Topic.GIVING_WAY and not node.place.may_have_to_give_way:
        return _reply(phase, node, False)
    if question.topic is Topic.MEMBERS and now >= node.last_call.awaits_members_until and not _may_be_left_over(node):
        return _reply(phase, node, False)
    return perform(phase, node, ReadRecord())


def step_advising(phase: Advising, event: Event, node: NodeState, now: float) -> Ready | None:
    match phase.question.topic, event:
        case Topic.TURN, Returned():
            return _reply(phase, node, None)
        case Topic.GIVING_WAY, RecordRead(record):
            return _consider_giving_way(phase, follow_job(node, record), record)
        case Topic.GIVING_WAY, RoundRead(record, roster):
            return _reply(phase, node, not owns_place(node, record, roster))
        case Topic.WAITING_NODES, RecordRead(record):
            is_awaited = admission.awaits_waiting_nodes(record, phase.question.joined, node.rules.node_unit)
            return _reply(phase, node, is_awaited)
        case _, RecordRead(record) if admission.is_between_rounds(record) and record != node.last_call.record:
            return perform(phase, node, ReadRound(record))
        case _, RecordRead(record):
            return _consider_last_call(phase, node, now, record)
        case _, RoundRead(record, roster):
            node = node.with_last_call(record=record, members=roster.members, since=now, changed_at=now, joined=0)
            return _consider_last_call(phase, node, now, record)
        case _, LivingRead(living):
            return _count_arrivals(phase, node, now, living)
        case topic, Failed(Problem(Trouble.UNREACHABLE)):
            return _reply(phase, node, _answer_without_store(topic, node.last_call, now))
        case _, Failed(problem):
            return _reply(phase, node, problem)
    return None


def _reply(phase: Advising, node: NodeState, answer: LastCall | bool | Problem | None) -> Ready:
    return perform(phase.caller, node, Reply(answer))


def _answer_without_store(topic: Topic, watch: LastCallWatch, now: float) -> LastCall | bool:
    """The node keeps its place, and goes on waiting for whomever it was waiting for."""
    if topic is not Topic.LAST_CALL:
        return topic is not Topic.GIVING_WAY
    return LastCall.EXTEND if watch.was_extended or now < watch.awaits_members_until else LastCall.AS_CONFIGURED


def _consider_giving_way(phase: Advising, node: NodeState, record: Record) -> Ready:
    if record == node.final_record:
        return fail_as_ended(phase, node, record)
    if may_be_kept_out(node, record):
        return perform(phase, node, ReadRound(record))
    return _reply(phase, node.with_place(may_have_to_give_way=is_outside_of(node, record)), False)


def _consider_last_call(phase: Advising, node: NodeState, now: float, record: Record) -> Ready:
    watch, question = node.last_call, phase.question
    awaits_members = (
        now < watch.awaits_members_until
        and admission.awaits_members(record, question.joined)
        and not _is_out_of_time(watch, question, now)
    )
    if _stands_in_for_member(node, record, question):
        if watch.joined != question.joined:
            node = node.with_last_call(joined=question.joined, joined_at=now)
        awaits_members |= now < node.last_call.joined_at + node.limits.return_s + node.link.slack_s
    elif watch.joined:
        node = node.with_last_call(joined=0)
    if question.topic is Topic.MEMBERS:
        return _reply(phase, node, awaits_members)
    if awaits_members:
        return _reply(phase, node, LastCall.EXTEND)
    if admission.is_between_rounds(record):
        return perform(phase, node, ReadLiving())
    return _reply(phase, node.with_last_call(was_extended=False), LastCall.AS_CONFIGURED)


def _may_be_left_over(node: NodeState) -> bool:
    """Only with units do other nodes take part in a regrouping."""
    return node.rules.node_unit > 1 and node.place.may_have_to_give_way


def _stands_in_for_member(node: NodeState, record: Record, question: Asked) -> bool:
    """Would this standby end the last call of a regrouping from which a member is missing?"""
    members = node.last_call.members
    if record.phase != REGROUPING or not _may_be_left_over(node) or any(it.node == node.setup.name for it in members):
        return False
    if question.joined_ids is not None:
        return not _have_joined(members, question.joined_ids)
    # In the dynamic protocol, a member can complete the round by itself if the missing node is only a standby.
    return question.joined <= len(members) or (question.topic is Topic.MEMBERS and question.joined < record.expected)


def _have_joined(members: tuple[Member, ...], joined_ids: frozenset[str]) -> bool:
    return {process_of(member.rendezvous_id) for member in members} <= set(map(process_of, joined_ids))


def _is_out_of_time(watch: LastCallWatch, question: Asked, now: float) -> bool:
    """A regrouping gives up only on newcomers. Without a member, it would stop the workers in any case."""
    if now < watch.limit:
        return False
    if question.joined_ids is None:
        return question.joined >= len(watch.members)
    return _have_joined(watch.members, question.joined_ids)


def _count_arrivals(phase: Advising, node: NodeState, now: float, living: frozenset[str]) -> Ready:
    if living != node.last_call.living:
        node = node.with_last_call(living=living, changed_at=now)
    watch, question, record = node.last_call, phase.question, node.last_call.record
    assert record is not None
    returning = admission.find_returning(record, watch.members)
    stopping = {member for member in watch.members if member.rendezvous_id in living}
    if stopping:
        node = node.with_place(seen_alive=record.round_id)
    if question.joined_ids is not None:
        # A member that has tried to regroup stops its workers under another lease than the roster names.
        outside = set(map(process_of, living - question.joined_ids))
        stopping |= {member for member in returning if process_of(member.rendezvous_id) in outside}
    # The record may be that of a job that has died out, and then the nodes of the next one are still starting.
    knows_round = record.round_id in (node.place.round_id, node.place.seen_alive)
    is_in_time = now - watch.since < node.limits.rejoin_s(stopping, node.link.slack_s)
    processes = set(map(process_of, living))
    arrivals = admission.Arrivals(
        joined=question.joined,
        living=len(living),
        stopping=len(stopping) if is_in_time else 0,
        is_settled=now - watch.changed_at > node.settle_s,
        can_tell_losses=knows_round and not node.link.had_outage,
        is_owner_expected=admission.is_expected(record, len(watch.members), node.place.round_id, node.link.node_id),
        absent=sum(process_of(member.rendezvous_id) not in processes for member in returning),
        is_out_of_time=_is_out_of_time(watch, question, now),
    )
    verdict = admission.judge_last_call(record, arrivals)
    return _reply(phase, node.with_last_call(was_extended=verdict is LastCall.EXTEND), verdict)
