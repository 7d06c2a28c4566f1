"""The end of a node's round: its workers stop, and it returns to the rendezvous or gives up."""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.machine.actions import (
    AwaitNews,
    BestEffort,
    CloseWorkerStore,
    Leave,
    Log,
    MarkDead,
    MarkStopped,
    RaiseError,
    ReadRound,
    RestartWorkers,
    Retried,
    StopWorkers,
    UpdateRecord,
    WatchNeighbour,
    WriteReport,
)
from rallypoint.model.agent.job.machine.announcing import should_announce
from rallypoint.model.agent.job.machine.common import end_work, fail_as_ended, order_stop, queue, remember_round
from rallypoint.model.agent.job.machine.events import (
    Done,
    Entered,
    Event,
    Failed,
    News,
    RecordUpdated,
    RoundRead,
    WorkersStopped,
)
from rallypoint.model.agent.job.machine.phases import (
    NO_TIMERS,
    Announcing,
    Concluding,
    Departing,
    Errand,
    Failing,
    InRound,
    Mixed,
    Phase,
    Reporting,
    Returning,
    Running,
    ShutOut,
    Stopping,
)
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, perform
from rallypoint.model.agent.job.machine.updates import EndRegrouping
from rallypoint.model.agent.job.machine.values import Problem, Sequel, Trouble
from rallypoint.model.agent.job.record import WITHDRAWN, Record, has_ended_since


def step_stopping(phase: Stopping, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered() if node.final_round is None and (success := _find_later_success(phase)) is not None:
            read = Retried(ReadRound(success), node.limits.linger_s)
            return perform(phase, node, read, reason="the store may end while its workers stop")
        case RoundRead():
            return enter(phase, node._replace(final_round=event), "it has the roster of the last round")
        case Entered() | Failed(_, ReadRound()) if phase.order.sequel is Sequel.NEXT_ROUND:
            return perform(phase, node, RestartWorkers(phase.order))
        case Entered():
            return perform(phase, node, StopWorkers(phase.order))
        case WorkersStopped(had_failed, fatal_exit):
            node = node._replace(had_workers_failed=had_failed)
            if fatal_exit is not None and isinstance(phase.then, Returning) and node.rules.heeds_fatal_exit():
                failing = Failing(fatal_exit._replace(host=node.setup.label), _round_id_of(phase.then, node))
                return enter(failing, node, "an exit code forbids the restart")
            return enter(phase.then, node, "its workers have ended")
        case Failed(problem):
            return enter(Reporting(RaiseError(problem)), node, "its workers could not be stopped")
    return None


def _find_later_success(phase: Stopping) -> Record | None:
    """Return the record of a later round if this node is about to restart, although its job has succeeded in it."""
    if (
        phase.order.sequel is not Sequel.NEXT_ROUND
        or phase.round is None
        or (later := phase.round.later_record) is None
    ):
        return None
    return later if has_ended_since(phase.round.record, later) and later.phase == SUCCEEDED else None


def _round_id_of(returning: Returning, node: NodeState) -> str:
    """Without a round, the node either withdraws from a regrouping or comes from a mixed round."""
    if returning.round is not None:
        return returning.round.me.round_id
    return node.known.round_id if returning.withdraws else ""


def step_returning(phase: Returning, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered() if phase.watched_ticket:
            return perform(phase, node, AwaitNews(0.0, has_workers=False))
        case News(sign=sign):
            ready = enter(replace(phase, watched_ticket=""), node, "it has looked at its neighbour's socket")
            if sign is None:
                return ready
            return ready.after(BestEffort(MarkDead(phase.watched_ticket, node.rules.proves_stop(sign))))
        case Entered():
            node = node._replace(outage_since=None)
            closing = WatchNeighbour(None), CloseWorkerStore()
            if (round := phase.round) is not None:
                node = remember_round(node, round)
                if (later := round.later_record) is not None and has_ended_since(round.record, later):
                    return fail_as_ended(phase, node._replace(final_record=later), later).after(*closing)
            if phase.withdraws:
                report = Retried(WriteReport(node.member_ticket, WITHDRAWN), node.limits.join_s)
                if phase.round is not None:
                    return perform(phase, node, *closing, report)
                update = BestEffort(UpdateRecord(EndRegrouping(node.known.round_id)))
                return perform(phase, node, *closing, report, update)
            if phase.stands_down:
                line = "the workers of this node keep causing failures, so it gives its place to a standby"
                mark = BestEffort(MarkStopped(node.member_ticket))
                return perform(phase, node.with_place(round_id=""), *closing, Log(line), mark, Leave())
            return perform(phase, node, *closing)
        case Done() | RecordUpdated():
            return queue(node, "it wants to be in the next round", is_standby=False)
    return None


def give_up(phase: Phase, problem: Problem, node: NodeState, now: float, signal: int = 0) -> Ready:
    """Leave the job because of a problem that no phase can handle.

    A member stops its workers before it tells the others, because they take a node that has left for one without any.
    """
    while isinstance(phase, Errand):
        phase = phase.caller
    if problem.kind in (Trouble.JOB_ENDED, Trouble.CLOSED, Trouble.CLOSED_AS_SUCCESS):
        return enter(ShutOut(problem), node, problem.kind.value)
    round = phase.round if isinstance(phase, InRound | Stopping) else None
    if problem.kind is Trouble.UNREACHABLE and _have_workers_failed(phase):
        line = f"the workers have failed, and the store is lost: {problem.text}"
        return end_work(round, node, "the workers' error says more").after(Log(line, "ERROR"))
    has_ended = isinstance(phase, Concluding) or (
        isinstance(phase, Stopping) and phase.order.sequel is Sequel.END_OF_WORK
    )
    order = replace(order_stop(round, Sequel.END_OF_WORK if has_ended else Sequel.ERROR), received_signal=signal)
    if node.setup.is_alone or (signal and node.link.hosts_store):
        order = replace(order, is_job_over=True)
    then: Phase = Reporting(RaiseError(problem))
    if round is not None and problem.kind is not Trouble.UNREACHABLE:
        timers = phase.timers if isinstance(phase, Running) else NO_TIMERS
        then = Departing(round, changed_at=now, timers=timers, problem=problem, signal=signal)
    stopping = Stopping(order, then, round)
    if signal and isinstance(phase, Running) and should_announce(phase.round, node):
        return enter(Announcing(phase.round, stopping, now + node.limits.announce_s), node, "it has received a signal")
    return enter(stopping, node, problem.kind.value)


def _have_workers_failed(phase: Phase) -> bool:
    if isinstance(phase, Running):
        # Workers that have exited on another node's signal have no error of their own, and may have exited with 0.
        return phase.round.me.workers == FAILED and not phase.round.record.signal_time
    return isinstance(phase, Mixed) and phase.workers == FAILED
