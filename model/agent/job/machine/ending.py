"""The end of a job as one node sees it, and the exit code that follows from it."""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job import FAILED, SUCCEEDED, messages, retries
from rallypoint.model.agent.job.limits import closed_store_s, poll_interval_s
from rallypoint.model.agent.job.machine.actions import (
    Action,
    AwaitNews,
    DismissGuard,
    Log,
    LogStacks,
    RaiseError,
    ReadExitBarrier,
    ReadRecord,
    ReadRound,
    Retried,
    RetriedOnce,
    ReturnResult,
    UpdateRecord,
)
from rallypoint.model.agent.job.machine.common import (
    close_run,
    end_outage,
    end_work,
    order_stop,
    reconsider_predecessor,
    ride_out,
)
from rallypoint.model.agent.job.machine.events import (
    Done,
    Entered,
    Event,
    ExitBarrierRead,
    Failed,
    News,
    RecordRead,
    RecordUpdated,
    RoundRead,
    Woken,
)
from rallypoint.model.agent.job.machine.phases import Concluding, Failing, Reporting, ShutOut, Stopping
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, perform, sleep
from rallypoint.model.agent.job.machine.updates import NoteFatalExit
from rallypoint.model.agent.job.machine.values import Occupation, Problem, Sequel, Trouble
from rallypoint.model.agent.job.record import ENDED, RUNNING, STOPPED_BY_OPERATOR, Record
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.agent.job.state import NO_RECORD

REFUSAL_S = 2.0  # A request that fails within this time was refused. One to a silent store takes longer.


def step_concluding(phase: Concluding, event: Event, node: NodeState, now: float) -> Ready | None:
    round, record = phase.round, phase.round.record
    match event:
        case Entered():
            return perform(phase, node, ReadRound(record, fates=True))
        case RoundRead(roster=roster, fates=fates):
            lost = node.read_time_lost(record, now)
            return _announce_end(phase, node, messages.describe_end(record, roster, fates, lost))
        case RecordRead() | Failed(_, ReadRecord()):
            return _follow_store(phase, event, node, now)
        case Failed(Problem(Trouble.UNREACHABLE)):
            is_stopped = record.cause == STOPPED_BY_OPERATOR
            return _announce_end(phase, node, messages.JOB_IS_STOPPED if is_stopped else f"the job has {record.phase}")
        case Done() if record.phase == SUCCEEDED and round.was_broken and node.link.hosts_store:
            return sleep(phase, node, now + node.limits.late_reader_s, "a node without a heartbeat may read the end")
        case Done() | Woken() if record.phase == SUCCEEDED:
            return end_work(round, node, "the job has succeeded")
        case Done() if round.me.workers == RUNNING and _may_workers_finish(record, node):
            phase = replace(phase, deadline=now + node.limits.traceback_s, may_finish=True)
            news = AwaitNews(poll_interval_s(round.size))
            return perform(phase, node, DismissGuard(), LogStacks(record.root_cause), news)
        case Done() if round.me.workers == RUNNING:
            phase = replace(phase, deadline=now + node.limits.traceback_s)
            return perform(phase, node, AwaitNews(poll_interval_s(round.size)))
        case News(workers) if workers == RUNNING and now < phase.deadline:
            return perform(phase, node, AwaitNews(poll_interval_s(round.size)))
        case News(workers) if workers == RUNNING and phase.may_finish and event.occupation is not Occupation.BLOCKED:
            # A closed run admits nobody. But a TCPStore ends with its host, which can then start the job again.
            is_closure_safe = node.setup.store_outlives_job or node.link.hosts_store
            action = AwaitNews(poll_interval_s(round.size)) if is_closure_safe else RetriedOnce(ReadRecord())
            ready = perform(replace(phase, has_told=True), node, action)
            line = "no round follows, so the workers of this node may finish; send a signal to this agent to stop them"
            return ready if phase.has_told else ready.after(Log(line, "WARNING"))
        case Done() | News():
            return _fail_with_job(phase, node)
    return None


def _follow_store(phase: Concluding, event: RecordRead | Failed, node: NodeState, now: float) -> Ready:
    """Let the workers of a failed job go on for as long as its TCPStore lasts, as PyTorch's agent does.

    A store that refuses a request has ended. One that is silent may only be cut off, and gets the grace period.
    """
    going_on = perform(phase, node, AwaitNews(poll_interval_s(phase.round.size)))
    if isinstance(event, RecordRead):
        if event.record.job_id == phase.round.record.job_id:
            return end_outage(going_on, now)
    elif now - event.asked_at > REFUSAL_S and (ready := ride_out(event, going_on, now, node.limits.grace_s)):
        return ready
    line = "the store of the failed job has ended, so the workers of this node stop"
    return _fail_with_job(phase, node, has_lost_store=True).after(Log(line, "WARNING"))


def _fail_with_job(phase: Concluding, node: NodeState, *, has_lost_store: bool = False) -> Ready:
    problem = Problem(Trouble.CLOSED, f"run {node.setup.run_id!r} is closed: {phase.summary}")
    reporting = Reporting(RaiseError(problem, has_failed_elsewhere=True))
    order = order_stop(phase.round, Sequel.END_OF_WORK)
    order = replace(order, has_lost_store=has_lost_store or order.has_lost_store)
    return enter(Stopping(order, reporting, phase.round), node, "the job has failed")


def _may_workers_finish(record: Record, node: NodeState) -> bool:
    """Return whether the healthy workers of a failed job run until they end by themselves, as under PyTorch's agent.

    A hung worker would never end, and a user who has set ``hang_timeout`` has asked for its stop.
    """
    has_hung = record.root_cause is not None and record.root_cause.is_hang
    return node.rules.lets_workers_finish(record) and not (has_hung and node.setup.has_hang_timeout)


def _announce_end(phase: Concluding, node: NodeState, summary: str) -> Ready:
    outcome = phase.round.record.phase
    line = Log(summary, "INFO" if outcome == SUCCEEDED else "ERROR")
    node = node._replace(is_end_final=retries.is_final(phase.round.record))
    return perform(replace(phase, summary=summary), node, line, close_run(node, outcome))


def step_failing(phase: Failing, event: Event, node: NodeState, now: float) -> Ready | None:
    """Take a step of a node whose worker has failed fatally: record that, and close the run.

    If the job has gone on to another round meanwhile, only this node exits.
    """
    why = messages.describe_fatal_exit(phase.failure)
    match event:
        case Entered() if phase.round_id:
            update = UpdateRecord(NoteFatalExit(phase.round_id, node.setup.name, phase.failure))
            return perform(phase, node, Log(why, "ERROR"), Retried(update, node.limits.store_grace_s))
        case Entered():
            return perform(phase, node._replace(is_end_final=True), Log(why, "ERROR"), close_run(node, FAILED))
        case RecordUpdated(record) if record.round_id == phase.round_id:
            return perform(phase, node._replace(is_end_final=retries.is_final(record)), close_run(node, record.phase))
        case RecordUpdated() | Done() | Failed():
            result = ReturnResult() if node.had_workers_failed else RaiseError(Problem(Trouble.CLOSED, why))
            return enter(Reporting(result), node, "its workers must not start again")
    return None


def step_shut_out(phase: ShutOut, event: Event, node: NodeState, now: float) -> Ready | None:
    def read(action: Action) -> Ready:
        is_worth_waiting = node.setup.store_outlives_job
        return perform(phase, node, Retried(action, node.limits.join_s) if is_worth_waiting else RetriedOnce(action))

    match event:
        case Entered() if phase.problem.kind is Trouble.JOB_ENDED and _knows_own_store(node):
            # The members may have failed to close the run.
            return perform(phase, node, close_run(node, phase.problem.outcome))
        case Entered() | Done() if node.final_round is not None:
            return Ready(phase, node, event=node.final_round)
        case Entered() | Done():
            return read(ReadRecord() if node.final_record is None else ReadRound(node.final_record, fates=True))
        case RecordRead(record):
            # The look at the living nodes shows whether this record comes from another TCPStore.
            return read(ReadRound(record, living=not node.setup.store_outlives_job, fates=True))
        case RoundRead(record):
            return _explain_closed_run(phase.problem, reconsider_predecessor(node, record), event)
        case ExitBarrierRead(was_reached) if node.rules.is_mixed_success(was_reached):
            return _exit_as_not_needed(node)
        case ExitBarrierRead():
            return _reject(node, f": {messages.MISSED_ROSTER}", "the store has lost the record")
        case Failed(Problem(Trouble.UNREACHABLE)) if (
            node.final_record is not None and node.final_record.phase == FAILED
        ):
            return Ready(phase, node, event=RoundRead(node.final_record, Roster()))
        case Failed(Problem(Trouble.UNREACHABLE)) if not (phase.has_retried or node.setup.store_outlives_job):
            retry = Retried(ReadRecord(), _find_patience_s(phase.problem, node))
            return perform(replace(phase, has_retried=True), node, retry, reason="the store's host waits for this node")
        case Failed(problem):
            return enter(Reporting(RaiseError(problem)), node, "the job's outcome is unknown")
    return None


def _find_patience_s(problem: Problem, node: NodeState) -> float:
    """Return for how long a node tries again to read the job's outcome.

    A node that may yet exit with 0 tries for as long as the TCPStore may be there.
    """
    has_succeeded = problem.kind is Trouble.CLOSED_AS_SUCCESS or problem.outcome == SUCCEEDED
    return min(closed_store_s(()), node.limits.join_s) if has_succeeded else node.limits.linger_s


# TLA+: HasMissedJob
def _has_missed_job(node: NodeState, record: Record) -> bool:
    """Return whether the store was replaced, and does not show the success of this node's job.

    In a store that is not its own, a node believes only the recorded success of the job that it has seen running.
    """
    return node.link.is_stranger and not (record.phase == SUCCEEDED and record.job_id == node.job_id)


def _knows_own_store(node: NodeState) -> bool:
    """Return whether this node can tell that the store is its own job's.

    A node that has never tried to join cannot tell its job's TCPStore from that of the next job. If both jobs have the
    same id, it behaves like a node of the next one.

    A node that has missed its own job's outcome also takes a new store with the same id for its own. If the next job
    is running, the node joins it, or makes it fail if their commands differ. If that job has ended, the node exits
    with 1.
    """
    return node.setup.store_outlives_job or node.link.hosts_store or node.link.has_joined is not None


def _explain_closed_run(problem: Problem, node: NodeState, found: RoundRead) -> Ready:
    """Decide how a node ends that has found its run closed.

    A node exits with 0 only if the job that has succeeded is its own. For that, it must have found the run open when
    it started.

    If etcd loses its data as the job succeeds, a standby cannot compare its command with the job's. It exits with 1, or
    starts the job again if it finds the run open. A mixed job records no command, so its standbys exit with 0 whatever
    their own is. On etcd, they can exit with 1 if it loses its data, or if they are held up for more than 400 s after
    the job's end.
    """
    record = found.record
    is_stale = record.job_id == node.predecessor.job_id and not node.came_late
    outcome = record.phase if record.phase in ENDED and not is_stale else ""
    is_final = retries.is_closed_for_good(
        NO_RECORD if is_stale else record,
        came_late=node.came_late,
        store_outlives_job=node.setup.store_outlives_job,
    )
    node = node._replace(is_end_final=is_final)
    if outcome == FAILED:
        advice = ". A new job needs its own --rdzv-id" if node.came_late else ""
        summary = messages.describe_end(record, found.roster, found.fates)
        return _reject(node, f": {summary}{advice}", "the job has failed")
    if problem.outcome == FAILED or not (outcome or problem.kind is Trouble.CLOSED_AS_SUCCESS):
        return enter(Reporting(RaiseError(problem)), node, "it has heard of a failure, or of no success")
    # The next job may have replaced a TCPStore while this node was held up or cut off.
    if not node.setup.store_outlives_job and _has_missed_job(node, record):
        return _reject(node, f": {messages.MISSED_OUTCOME}", "the store may be that of the next job")
    # A success that seemed to be over may be the one for which the run was closed while this node started.
    has_succeeded = record.phase == SUCCEEDED
    if has_succeeded and not found.roster.members:
        return _reject(node, f": {messages.MISSED_ROSTER}", "the roster has ended with the store")
    if not outcome and node.had_workers_failed:
        return _reject(node, ", and the workers of this node have failed", "its own workers have failed")
    why = node.rules.why_another_job(
        node.setup.launch,
        found.roster.launches if has_succeeded else (),
        came_late=node.came_late or (has_succeeded and is_stale),
        finished_before=node.finished_before,
    )
    if why:
        advice = "Give this job its own --rdzv-id (run_id in a LaunchConfig)"
        return _reject(node, f": a job has succeeded under this id, but {why}. {advice}", "it belongs to another job")
    if node.setup.store_outlives_job and not has_succeeded:
        read = Retried(ReadExitBarrier(), node.limits.join_s)
        return perform(ShutOut(problem), node, read, reason="the job was mixed, or its record is lost")
    return _exit_as_not_needed(node)


def _reject(node: NodeState, why: str, reason: str) -> Ready:
    closed = Problem(Trouble.CLOSED, f"run {node.setup.run_id!r} is closed{why}")
    return enter(Reporting(RaiseError(closed)), node, reason)


def _exit_as_not_needed(node: NodeState) -> Ready:
    """Exit with 0 as a standby that was never needed. ``elastic_launch`` then returns an empty dictionary."""
    line = "the job has succeeded; this node is not needed"
    return enter(Reporting(ReturnResult(was_needed=False)), node, "its job has succeeded").after(Log(line, "WARNING"))


def step_reporting(phase: Reporting, event: Event, node: NodeState, now: float) -> Ready | None:
    match event, phase.result:
        case Entered(), RaiseError(has_failed_elsewhere=True) if node.had_workers_failed:
            return perform(phase, node, ReturnResult(), reason="its own workers have failed, too")
        case Entered(), result:
            return perform(phase, node, result)
    return None
