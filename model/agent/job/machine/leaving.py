"""A node leaves the run. If it hosts the store, it stays while the others need that, and then ends the job for all.

SIGTERM to the store's host ends the job. Before the first round, the others wait for it to come back instead. If the
host leaves for another reason, such as a failed health command, it keeps serving the store. It ends the job when all
other nodes have exited, or when they stay fewer than MIN for the grace period. Before the first round, it waits
``last_call_timeout`` for them.

The job's outcome is lost with the store. So the host waits ``Limits.linger_s`` for the others to exit, and
``Limits.cut_off_reader_s`` for finished nodes that are cut off. Any other node that is cut off or still stops its
workers misses the outcome, and fails after ``join_timeout``.

The healthy workers of a failed job are stopped when its store ends. So a host whose own workers have not failed waits
``Limits.barrier_s`` for the other members, as PyTorch's agent does in its exit barrier.
"""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.machine.actions import (
    Action,
    BestEffort,
    CallRoll,
    CloseWorkerStore,
    Exit,
    Leave,
    Log,
    MarkStopped,
    ReadClosed,
    ReadMarks,
    ReadRecord,
    ReadRound,
    Retried,
    RetriedOnce,
    UpdateRecord,
    WatchAsStandby,
    WatchNeighbour,
)
from rallypoint.model.agent.job.machine.common import close_run, end_outage, ride_out
from rallypoint.model.agent.job.machine.events import (
    Aborted,
    ClosedRead,
    Done,
    Entered,
    Event,
    Failed,
    MarksRead,
    RecordRead,
    RecordUpdated,
    RollCalled,
    RoundRead,
    Woken,
)
from rallypoint.model.agent.job.machine.phases import AwaitingReaders, ClosingStore, Exited, Hosting, Leaving
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, perform, sleep
from rallypoint.model.agent.job.machine.updates import NoteThatHostLeaves
from rallypoint.model.agent.job.machine.values import Problem, Trouble
from rallypoint.model.agent.job.record import ENDED, STOPPED_BY_OPERATOR, Record, RollCall
from rallypoint.model.agent.job.roster import Roster

HOST_POLL_INTERVAL_S = 0.5
READER_POLL_INTERVAL_S = 0.05


def step_leaving(phase: Leaving, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered():
            marks = [BestEffort(MarkStopped(node.member_ticket))] if node.member_ticket else []
            closing = WatchAsStandby(False), WatchNeighbour(None), CloseWorkerStore()
            return perform(replace(phase, since=now), node._replace(outage_since=None), *closing, *marks)
        case Done() if not node.link.hosts_store:
            return enter(Exited(), node, "nobody needs it")
        case Done() if not phase.at_once:
            return enter(Hosting(), node, "the others may need its store").after(Leave())
        case Done():
            return enter(ClosingStore(), node, "it was told to exit")
        case Aborted() if not phase.at_once and now < phase.since + node.limits.probe_s + node.link.slack_s:
            # Without the mark, the others would keep the port of its workers for their whole lifetime.
            # But a store that has been silent for longer is not asked again.
            return enter(Leaving(at_once=True), node, "the others must still learn that it leaves")
        case Failed() | Aborted():
            return enter(Exited(), node, "it was interrupted")
    return None


def step_hosting(phase: Hosting, event: Event, node: NodeState, now: float) -> Ready | None:
    """The others ride out the absence of a node for the grace period, and need the store meanwhile."""
    match event:
        case Entered() | Woken():
            return perform(phase, node, ReadClosed())
        case ClosedRead(False):
            return perform(phase, node, ReadRecord())
        case RecordRead(record) if record.phase not in ENDED:
            return perform(phase, node, ReadRound(record, living=True, marked=now < phase.needed_until))
        case RoundRead(living=living) if node.rules.store_host_stays(len(living), is_early=False):
            return end_outage(_keep_hosting(replace(phase, needed_until=now + node.limits.grace_s), node, now), now)
        case RoundRead() if _may_be_needed_soon(phase, event, node, now):
            return end_outage(_keep_hosting(phase, node, now), now)
        case ClosedRead() | RecordRead() | RoundRead():
            return end_outage(enter(AwaitingReaders(now + node.limits.cut_off_reader_s), node, "the job is over"), now)
        case Failed(Problem(Trouble.UNREACHABLE)):
            ready = ride_out(event, _keep_hosting(phase, node, now), now, node.limits.store_grace_s)
            return ready or enter(ClosingStore(), node, "its own store does not answer")
        case Failed() | Aborted():
            return enter(ClosingStore(), node, "it was interrupted")
    return None


def _may_be_needed_soon(phase: Hosting, found: RoundRead, node: NodeState, now: float) -> bool:
    if now < phase.needed_until and len(found.marked) < len(found.roster.members):
        return True
    is_early = now - node.setup.started_at < node.limits.last_call_s and node.link.has_joined is None
    return node.rules.store_host_stays(len(found.living), is_early=is_early)


def _keep_hosting(phase: Hosting, node: NodeState, now: float) -> Ready:
    ready = sleep(replace(phase, has_told=True), node, now + HOST_POLL_INTERVAL_S, "the others need its store")
    line = "this node has left the job, but keeps hosting its store for the others"
    return ready if phase.has_told else ready.after(Log(line, "WARNING"))


def step_awaiting_readers(phase: AwaitingReaders, event: Event, node: NodeState, now: float) -> Ready | None:
    def read(action: Action) -> Ready:
        return perform(phase, node, Retried(action, phase.deadline - now))

    match event:
        case Entered():
            return read(ReadRecord())
        case RecordRead(record) if record.phase in ENDED:
            return read(ReadRound(record))
        case RoundRead(record, roster) if record.cause == STOPPED_BY_OPERATOR:
            # The command can wait for the workers only while it has a store to ask.
            return read(_read_marks_of_present(record, roster))
        case RoundRead(record, roster) if node.rules.lets_workers_finish(record) and not node.had_workers_failed:
            phase = replace(phase, deadline=now + max(node.limits.barrier_s, node.limits.cut_off_reader_s))
            return read(_read_marks_of_present(record, roster))
        case RoundRead(roster=roster):
            return read(CallRoll(roster.members, frozenset()))
        case RollCalled(RollCall() as call):
            finished = (call.members[rank] for rank in call.finished)
            return read(ReadMarks(tuple(member.ticket for member in finished)))
        case MarksRead(awaited) if awaited and now < phase.deadline:
            until = now + READER_POLL_INTERVAL_S
            return sleep(replace(phase, awaited=awaited), node, until, "a finished member has not left yet")
        case Woken():
            return read(ReadMarks(phase.awaited))
        case RecordRead() | RollCalled() | MarksRead() | Failed() | Aborted():
            return enter(ClosingStore(), node, "it waits for nobody")
    return None


def _read_marks_of_present(record: Record, roster: Roster) -> ReadMarks:
    return ReadMarks(tuple(member.ticket for rank, member in enumerate(roster.members) if rank not in record.missing))


def step_closing_store(phase: ClosingStore, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case Entered():
            return perform(phase, node, RetriedOnce(ReadClosed()))
        case ClosedRead(False):
            return perform(phase, node, RetriedOnce(UpdateRecord(NoteThatHostLeaves(node.rules))))
        case RecordUpdated(record) if record.phase in ENDED or node.link.has_joined is not False:
            # A host that has only timed out before the first round closes nothing.
            return perform(phase, node, close_run(node, SUCCEEDED if record.phase == SUCCEEDED else FAILED))
        case ClosedRead() | RecordUpdated() | Done() | Failed() | Aborted():
            return enter(Exited(), node, "it takes the store away")
    return None


def step_exited(phase: Exited, event: Event, node: NodeState, now: float) -> Ready:
    return perform(phase, node, Exit())
