"""The rules that several phases share."""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job import SUCCEEDED, admission, messages
from rallypoint.model.agent.job.assignments import Assignment
from rallypoint.model.agent.job.fencing import renews_lifetime
from rallypoint.model.agent.job.identity import has_gone_on
from rallypoint.model.agent.job.machine.actions import (
    Action,
    BestEffort,
    CloseRun,
    ForgetEarlierRounds,
    LimitLifetime,
    Log,
    LogOutage,
    Retried,
    RetriedOnce,
    ReturnResult,
)
from rallypoint.model.agent.job.machine.events import Failed, RecordRead
from rallypoint.model.agent.job.machine.phases import Joining, Phase, Queuing, Reporting, Returning, Round, Stopping
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter
from rallypoint.model.agent.job.machine.values import Problem, Sequel, StopOrder, Trouble
from rallypoint.model.agent.job.node import Node
from rallypoint.model.agent.job.record import ENDED, STORE_HOST_LEFT, Record
from rallypoint.model.agent.job.state import NO_RECORD

GUARD_UPDATE_INTERVAL_S = 1.0
RETRY_PAUSE_S = 0.2


def renew_lifetime(node: NodeState, read: RecordRead, round_id: str) -> tuple[NodeState, tuple[Action, ...]]:
    """Renew the workers' lifetime if this read has found their round going on without a doubt.

    The lifetime is a lease, and the guard is told of its new end at intervals.
    """
    if not renews_lifetime(read.record, round_id):
        return node, ()
    if read.asked_at < node.guard_told_at + GUARD_UPDATE_INTERVAL_S:
        return node._replace(renewed_at=read.asked_at), ()
    node = node._replace(renewed_at=read.asked_at, guard_told_at=read.asked_at)
    return node, (LimitLifetime(node.kill_time),)


def ride_out(failed: Failed, meanwhile: Ready, now: float, limit_s: float) -> Ready | None:
    """Go on as ``meanwhile`` says although the store is unreachable, or return None after ``limit_s`` in a row.

    The first failure shows no outage, however long this node was held up before it.
    """
    node = meanwhile.node
    if node.outage_since is not None:
        return meanwhile if now - node.outage_since <= limit_s else None
    if not limit_s:
        return None
    why = f"{failed.problem.text}; {messages.CHECK_STORE}"
    line = f"going on without {node.setup.store_name}, for {limit_s:g} s at most: {why}"
    return meanwhile._replace(node=node._replace(outage_since=failed.asked_at)).after(LogOutage(line))


def end_outage(ready: Ready, now: float) -> Ready:
    """Note that the store has answered all requests of one look."""
    node = ready.node
    if node.outage_since is None:
        return ready
    line = f"{node.setup.store_name} is back after {now - node.outage_since:.1f} s"
    return ready._replace(node=node._replace(outage_since=None)).after(LogOutage(line))


def reconsider_predecessor(node: NodeState, record: Record) -> NodeState:
    return node._replace(predecessor=NO_RECORD) if has_gone_on(node.predecessor, record) else node


def follow_job(node: NodeState, record: Record) -> NodeState:
    """Take note of a record that is read between rounds. If it ends this node's job, it is the ``final_record``."""
    node = reconsider_predecessor(node, record)
    if admission.has_job_ended(record, node.job_id, node.predecessor.job_id):
        return node._replace(final_record=record)
    return node if record.phase in ENDED else node._replace(job_id=record.job_id)


def fail_as_ended(phase: Phase, node: NodeState, record: Record) -> Ready:
    problem = Problem(Trouble.JOB_ENDED, f"run {node.setup.run_id!r} is closed", record.phase)
    return Ready(phase, node, event=Failed(problem), reason=f"the job has {record.phase}")


def close_run(node: NodeState, outcome: str, *, names_outcome: bool = True) -> Action:
    """Return the action that closes the run, with its retries.

    A success is worth waiting for etcd. The host of a TCPStore closes the run itself.
    """
    close = CloseRun(outcome if names_outcome else "")
    if node.setup.store_outlives_job and outcome == SUCCEEDED:
        return BestEffort(Retried(close, node.limits.join_s))
    return BestEffort(RetriedOnce(close))


def begin_round(node: NodeState, assignment: Assignment) -> tuple[NodeState, Round]:
    assert assignment.ranks is not None
    assert assignment.neighbour is not None
    rank, record = assignment.ranks.group_rank, assignment.record
    serves = node.link.hosts_store or (rank == 0 and node.setup.serves_worker_store)
    me = Node(node.setup.name, record.round_id, rank, serves)
    # No round is planned before the last one is over, so a round that this node has seen as a standby is settled.
    node = node.with_place(round_id=record.round_id, rank=rank)._replace(dismissed_witness=node.link.witness)
    size, takes_over = assignment.ranks.group_world_size, not node.member_ticket and record.round > record.first_round
    node = node._replace(has_seen_other_nodes=node.has_seen_other_nodes or size > 1 or takes_over)
    node = node._replace(member_ticket=node.tickets[-1], known_launches=assignment.launches, job_id=record.job_id)
    node = node._replace(store_host=assignment.store_host)
    return node, Round(me, size, assignment.neighbour, record)


def remember_round(node: NodeState, round: Round) -> NodeState:
    return node._replace(known=round.record, last_rank=round.me.rank)


def order_stop(round: Round | None, sequel: Sequel, *, is_cut_off: bool = False) -> StopOrder:
    if round is None:
        return StopOrder(sequel, has_lost_peer=is_cut_off, is_job_over=sequel is Sequel.END_OF_WORK)
    record = round.record
    has_lost_peer = is_cut_off or round.later_record is not None or bool(record.missing)
    order = StopOrder(sequel, peer_signal=record.stop_signal, has_lost_peer=has_lost_peer, root_cause=record.root_cause)
    return replace(
        order,
        is_commanded=bool(record.orders and record.signal_time),
        is_job_over=record.phase in ENDED,
        has_lost_store=record.cause == STORE_HOST_LEFT,
    )


def restart(returning: Returning, node: NodeState, now: float, reason: str) -> Ready:
    node = node._replace(joining_since=now, down_since=node.down_since or now)
    order = order_stop(returning.round, Sequel.NEXT_ROUND, is_cut_off=returning.withdraws)
    order = replace(order, has_lost_store=returning.withdraws and returning.round is not None)
    return enter(Stopping(order, returning, returning.round), node, reason)


def end_work(round: Round | None, node: NodeState, reason: str) -> Ready:
    """Exit with the result of this node's own workers."""
    return enter(Stopping(order_stop(round, Sequel.END_OF_WORK), Reporting(ReturnResult()), round), node, reason)


def depart_finished(round: Round | None, node: NodeState) -> Ready:
    line = "the workers of this node have finished, and it exits without knowing how the job ends"
    return end_work(round, node, "it has done its part").after(Log(line))


def queue(node: NodeState, reason: str, *, is_standby: bool) -> Ready:
    return enter(Queuing(Joining(), is_standby), node, reason)


def forget_earlier_rounds(ready: Ready) -> Ready:
    """Delete this node's keys of earlier rounds first. What cannot be deleted does no harm."""
    tickets = ready.node.tickets
    ready = ready._replace(node=ready.node._replace(tickets=tickets[-1:]))
    return ready.after(BestEffort(RetriedOnce(ForgetEarlierRounds(tickets[:-1]))))
