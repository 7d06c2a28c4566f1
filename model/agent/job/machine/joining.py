"""The way of a node without workers: into a rendezvous, and from there into the round, onto the bench, or back."""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job import messages, planning
from rallypoint.model.agent.job.assignments import Assignment
from rallypoint.model.agent.job.machine.actions import (
    BestEffort,
    CloseWorkerStore,
    CountRefusals,
    Join,
    JoinBriefly,
    Log,
    ReadClosed,
    ReadMembership,
    ReadRecord,
    ReadRivals,
    ReadRound,
    Retried,
    WatchAsStandby,
    WatchNeighbour,
    WriteReport,
)
from rallypoint.model.agent.job.machine.advising import take_question
from rallypoint.model.agent.job.machine.common import (
    RETRY_PAUSE_S,
    begin_round,
    end_outage,
    fail_as_ended,
    follow_job,
    forget_earlier_rounds,
    queue,
    reconsider_predecessor,
    ride_out,
)
from rallypoint.model.agent.job.machine.doubting import note_empty_store
from rallypoint.model.agent.job.machine.events import (
    Asked,
    Assigned,
    ClosedRead,
    Done,
    Entered,
    Event,
    Failed,
    FoundMixed,
    JoinAbandoned,
    Joined,
    MembershipRead,
    RecordRead,
    RefusalsCounted,
    Returned,
    RoundRead,
    WaitEnded,
    Woken,
)
from rallypoint.model.agent.job.machine.phases import (
    Benched,
    Doubting,
    Entering,
    Exchanging,
    Joining,
    Mixed,
    Queuing,
    Starting,
    Withdrawing,
)
from rallypoint.model.agent.job.machine.queuing import give_place_back, may_displace_owner
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, fail, perform, sleep
from rallypoint.model.agent.job.machine.values import Problem, Trouble, WorkerStart
from rallypoint.model.agent.job.ranks import Ranks
from rallypoint.model.agent.job.record import ENDED, FINISHING, LEFT, WITHDRAWN
from rallypoint.model.core.node_ids import process_of
from rallypoint.model.core.release import describe_conflict

COUNT_AHEAD_S = 5.0  # The nodes are counted before any of them withdraws, or takes the store away.
MAX_RETRY_PAUSE_S = 2.0
BENCH_POLL_INTERVAL_S = 0.1


def step_joining(phase: Joining, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Asked():
            return take_question(phase, event, node, now)
        case Entered() | Returned():
            return perform(phase, node, ReadRecord())
        case RecordRead(record) if record.doubt and record.phase not in ENDED:
            return enter(Doubting(record, since=now, attempts=phase.attempts), node, "the last round is in doubt")
        case RecordRead(record):
            return _join(phase, node if record.round_id else note_empty_store(node, now))
        case Failed(Problem(Trouble.UNREACHABLE), ReadRecord()):
            return _join(phase, node)
        case JoinAbandoned(RoundRead() as found) if len(found.living) < node.rules.min_nodes:
            return _look_for_absent_members(phase, found, node)
        case RefusalsCounted(count) if len(phase.members) - phase.ended - count < node.rules.min_nodes:
            text = messages.describe_missing_survivors(phase.members, node.limits.survivors_s)
            return fail(phase, node, Trouble.TIMED_OUT, text)
        case JoinAbandoned() | RefusalsCounted():
            return perform(phase, node, Join())
        case Failed(Problem(Trouble.TIMED_OUT) as timeout) if phase.timeout is None:
            return perform(replace(phase, timeout=timeout), node, ReadRecord())
        case Failed(Problem(Trouble.NO_PLACE)):
            return enter(Queuing(phase, is_standby=True), node, "it has given way")
        case Joined(meeting):
            return enter(Entering(phase, meeting), node, "a rendezvous is complete")
    return None


def _look_for_absent_members(phase: Joining, found: RoundRead, node: NodeState) -> Ready:
    """Nobody watches a member between two rounds, so only its socket tells a killed one from one that is paused.

    A firewall also refuses connections. So a member with a heartbeat has not ended, whatever its mark says, and
    refusals count only if the store knows of a member that has ended.
    """
    members, processes = found.roster.members, set(map(process_of, found.living))
    absent = [it for it in members if it.node != node.setup.name and process_of(it.rendezvous_id) not in processes]
    ended = {member.ticket for member in absent} & (found.marked | found.fates.dead | found.fates.left)
    if not ended:
        return perform(phase, node, Join())
    silent = tuple(member for member in absent if member.ticket not in ended and member.liveness_port)
    phase = replace(phase, members=members, ended=len(ended))
    return perform(phase, node, CountRefusals(silent, node.limits.connect_s))


def _join(phase: Joining, node: NodeState) -> Ready:
    """Of several nodes that are lost together, some still seem alive when their round is given up.

    So a job with no restart left may have gone on by mistake, and then it does not wait for the whole ``join_timeout``.
    It does if the silent members would be enough, because those may come back.

    The shorter wait is ``Limits.survivors_s``. It applies if the absent members are known to have died or left, or
    refuse connections.
    """
    if phase.timeout is not None:
        return Ready(phase, node, event=Failed(phase.timeout))
    patience = node.limits.survivors_s
    if planning.counts_on_next_round(node.rules, node.known, node.setup.max_restarts) and patience < node.limits.join_s:
        read = ReadRound(node.known, living=True, marked=True, fates=True)
        return perform(phase, node, JoinBriefly(patience, patience - COUNT_AHEAD_S, read, node.limits.store_grace_s))
    return perform(phase, node, Join())


def step_entering(phase: Entering, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered() if node.place.may_have_to_give_way:
            return perform(phase, node, ReadRecord())
        case RecordRead(record):
            node = follow_job(node, record)
            if record == node.final_record:
                return fail_as_ended(phase, node, record)
            if may_displace_owner(node, now, record, phase.meeting):
                return perform(phase, node, ReadRivals(record, living=True))
            return _exchange(phase, node, now)
        case RoundRead():
            return give_place_back(phase, node, now, event) or _exchange(phase, node, now)
        case WaitEnded(None):
            return enter(phase.joining, node, "it has waited for the owners of the places")
        case WaitEnded():
            return enter(Queuing(phase.joining, is_standby=True), node, "it has given its place back to an owner")
        case Entered() | Failed(Problem(Trouble.UNREACHABLE), ReadRecord() | ReadRound()):
            return _exchange(phase, node, now)
        case FoundMixed(ranks):
            return _enter_mixed_round(phase, node, ranks)
        case Assigned(assignment):
            return _follow_assignment(phase, reconsider_predecessor(node, assignment.record), assignment)
        case Failed(Problem(Trouble.UNREACHABLE | Trouble.INTERRUPTED) as problem):
            return enter(Withdrawing(phase.joining, problem), node, "the exchange was interrupted")
    return None


def _exchange(phase: Entering, node: NodeState, now: float) -> Ready:
    """The lifetime begins before the offer is made, because no round can be in doubt before it has been planned."""
    join_s = node.limits.join_s
    deadline = max(phase.joining.deadline or now + join_s, node.link.standby_until + join_s)
    phase = replace(phase, joining=replace(phase.joining, deadline=deadline))
    exchanging = Exchanging(phase, is_coordinator=phase.meeting.rank == 0)
    return enter(exchanging, node._replace(renewed_at=now), "it keeps its place")


def _enter_mixed_round(phase: Entering, node: NodeState, ranks: Ranks) -> Ready:
    meeting = phase.meeting
    start = WorkerStart(meeting.number, ranks, meeting.address, node.restarts, node.restarts)
    line = f"{meeting.size} nodes, some of them of PyTorch: PyTorch's rules apply"
    return forget_earlier_rounds(enter(Mixed(start), node, "a node has made no offer")).after(Log(line))


def _follow_assignment(phase: Entering, node: NodeState, assignment: Assignment) -> Ready:
    if assignment.action == planning.EXIT:
        return fail_as_ended(phase, node, assignment.record)
    if assignment.action == planning.REFUSE:
        kind = Trouble.OTHER_COMMAND if assignment.runs_other_command else Trouble.INVALID
        return fail(phase, node, kind, assignment.refusal)
    conflict = describe_conflict("the job", assignment.release, "this node", node.setup.release)
    if conflict and assignment.action != planning.RETRY:  # This coordinator compares no protocols.
        report = BestEffort(WriteReport(node.tickets[-1], LEFT))
        return fail(phase, node, Trouble.INVALID, f"run {node.setup.run_id!r}: {conflict}").after(report)
    if assignment.action == planning.BENCH:
        return forget_earlier_rounds(enter(Benched(), node, "the round has no place for it"))
    if assignment.ranks is None or assignment.neighbour is None:
        return fail(phase, node, Trouble.INTERRUPTED, "the last round is not over yet")
    node, round = begin_round(node, assignment)
    return enter(Starting(round, phase, assignment), node, "it has its ranks").after(WatchNeighbour(round.neighbour))


def step_withdrawing(phase: Withdrawing, event: Event, node: NodeState, now: float) -> Ready | None:
    joining, why = phase.joining, phase.problem.text
    deadline = joining.deadline or now + node.limits.join_s
    match event:
        case Entered():
            reports = (Retried(WriteReport(ticket, WITHDRAWN), deadline - now) for ticket in node.tickets[-1:])
            return perform(phase, node, WatchNeighbour(None), CloseWorkerStore(), *reports)
        case Done() if now >= deadline:
            text = f"the rank exchange timed out after {node.limits.join_s:g} s: {why}"
            return fail(phase, node, Trouble.TIMED_OUT, text)
        case Done():
            pause = min(MAX_RETRY_PAUSE_S, RETRY_PAUSE_S * joining.attempts)
            line = f"the rank exchange was interrupted, so this node joins again: {why}"
            return sleep(phase, node, now + pause, "it backs off").after(Log(line, "WARNING"))
        case Woken():
            return enter(replace(joining, attempts=joining.attempts + 1), node, "it tries again")
    return None


def step_benched(phase: Benched, event: Event, node: NodeState, now: float) -> Ready | None:
    waiting = sleep(phase, node, now + BENCH_POLL_INTERVAL_S, "the round goes on")
    match event:
        case Entered():
            line = f"waiting as a standby, because a round takes nodes in steps of {node.rules.node_unit} (node_unit)"
            node = node.with_place(round_id="")._replace(down_since=None)
            return perform(phase, node, Log(line), CloseWorkerStore(), WatchAsStandby(True), ReadClosed())
        case Woken():
            return perform(phase, node, ReadClosed())
        case ClosedRead(False):
            return perform(phase, node, ReadMembership())
        case MembershipRead(is_stale):
            return perform(phase, node, ReadRecord()) if is_stale else end_outage(waiting, now)
        case RecordRead(record) if record.phase == FINISHING:
            # Members that have finished may leave. That does not end the round while others are there.
            return perform(phase, node, ReadRound(record, living=True))
        case RoundRead(_, roster, living) if roster.has_member_among(living):
            return end_outage(waiting, now)
        case ClosedRead() | RecordRead() | RoundRead():
            return end_outage(queue(node, "the round is over", is_standby=True).after(WatchAsStandby(False)), now)
        case Failed(Problem(Trouble.UNREACHABLE)):
            return ride_out(event, waiting, now, node.limits.join_s)
    return None
