"""Describes the steps of a node's machine in the terms of ``Job.tla``, for ``JobStepTrace.tla`` to validate."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.machine.actions import (
    Action,
    JoinAction,
    MarkStopped,
    PublishOffer,
    ReadRecord,
    ReturnResult,
    StartWorkers,
    WriteReport,
    unwrap,
)
from rallypoint.model.agent.job.machine.events import (
    Assigned,
    Done,
    Event,
    Failed,
    News,
    RecordRead,
    Released,
    RoundRead,
    WorkersStopped,
)
from rallypoint.model.agent.job.machine.phases import (
    Arriving,
    Departing,
    Errand,
    Joining,
    Mixed,
    Phase,
    Queuing,
    Reporting,
    Returning,
    ShutOut,
    Starting,
    Stopping,
)
from rallypoint.model.agent.job.machine.state import Ready
from rallypoint.model.agent.job.machine.values import Trouble
from rallypoint.model.agent.job.record import FINISHED, PRESENT, RUNNING, Record
from rallypoint.model.agent.job.state import STOPPED

_BUDGETS = "Rounds Finishes Failures Hangs Crashes Blocks Signals Expiries Outages Timeouts LostReplies Stalls"
CONSTANTS = {
    **dict.fromkeys(f"{_BUDGETS} BadAddresses Probes Marks Min Unit MaxRestarts PortCount".split(), "1"),
    **dict.fromkeys(("N", "Max"), "2"),
    **dict.fromkeys(("Host", "Others"), "{}"),
}


class NodeView(NamedTuple):
    phase: str
    workers: str


class RecordView(NamedTuple):
    phase: str = ""
    """It is empty if the step does not depend on a record that the node has read."""
    round: int = 1
    doubt: bool = False


class NodeStep(NamedTuple):
    before: NodeView
    after: NodeView
    record: RecordView
    assignment: str
    """The action of the assignment that the node has received and not yet given up."""
    effect: str = ""
    """It can be "start", "not needed", a report, or "stopped" for any report that the workers have ended."""
    is_cut_off: bool = False

    @property
    def is_specified(self) -> bool:
        return Mixed.__name__ not in (self.before.phase, self.after.phase)

    def to_tla(self) -> dict[str, object]:
        return self._asdict() | {name: getattr(self, name)._asdict() for name in ("before", "after", "record")}

    def __str__(self) -> str:
        before, after = (f"{view.phase} with {view.workers} workers" for view in (self.before, self.after))
        return f"from {before} to {after}" + (f", with the effect {self.effect!r}" if self.effect else "")


class StepObserver:
    """Follows one node. It learns about workers and the store from events, and not from what the machine believes."""

    def __init__(self) -> None:
        self._phase: Phase = Arriving()
        self._workers = STOPPED
        self._record: Record | None = None
        self._assignment = self._round_id = ""
        self._is_closed_as_success = False

    def describe(self, event: Event, ready: Ready) -> Iterator[NodeStep]:
        """Yield the steps of ``Job.tla`` for one step of the machine: the workers', the node's, and its reports."""
        before, actions = self._view(), list(map(unwrap, ready.actions))
        if isinstance(event, News) and before.workers == RUNNING and event.workers in (SUCCEEDED, FAILED):
            # Workers that end with their own lifetime or with that of their peers count as stopped.
            if not (event.has_guard_struck or _withdraws(ready.phase)):
                self._workers = event.workers
            yield NodeStep(before, self._view(), RecordView(), "")
            before = self._view()
        effect = self._take_event(event)
        if self._stands_for_itself(ready.phase, actions):
            if ready.phase == Reporting(ReturnResult(was_needed=False)) != self._phase:
                effect = "not needed"
            self._phase = ready.phase
        elif isinstance(ready.phase, ShutOut) and ready.phase.problem.kind is Trouble.CLOSED_AS_SUCCESS:
            self._is_closed_as_success = True
        after, record = self._view(), self._record_view()
        is_cut_off = isinstance(ready.phase, Returning) and ready.phase.withdraws
        yield NodeStep(before, after, record, self._assignment, effect, is_cut_off)
        if before.phase != after.phase != Starting.__name__ or isinstance(event, WorkersStopped):
            self._assignment = ""
        for report in filter(None, (_report_in(action, ready) for action in actions)):
            yield NodeStep(after, after, RecordView() if report == STOPPED else record, self._assignment, report)

    def _take_event(self, event: Event) -> str:
        match event:
            case RecordRead(record) | RoundRead(record):
                self._record = record
            case Failed(_, ReadRecord()):
                self._record = None
            case Assigned(assignment):
                self._record, self._assignment = assignment.record, assignment.action
            case Done(StartWorkers()):
                self._workers, self._round_id = RUNNING, self._record.round_id if self._record else ""
                return "start"
            case WorkersStopped() | Released() if self._workers == RUNNING:
                self._workers = STOPPED
        return ""

    def _stands_for_itself(self, phase: Phase, actions: list[Action]) -> bool:
        """Does ``Job.tla`` see this phase? If not, the node counts as still being in the last phase that it saw."""
        match phase:
            case Queuing(caller):
                return isinstance(caller, Joining)
            case Joining():
                return any(isinstance(action, JoinAction) for action in actions)
            case Departing():
                return not isinstance(self._phase, Starting)
        return not isinstance(phase, Errand | Stopping | ShutOut)

    def _view(self) -> NodeView:
        return NodeView(type(self._phase).__name__, self._workers)

    def _record_view(self) -> RecordView:
        if self._is_closed_as_success:  # A mixed job has no record, so the closed run stands for it.
            return RecordView(SUCCEEDED)
        if (record := self._record) is None:
            return RecordView()
        return RecordView(record.phase, 1 if record.round_id == self._round_id else 2, bool(record.doubt))


def _withdraws(phase: Phase) -> bool:
    return isinstance(phase, Stopping) and isinstance(phase.then, Returning) and phase.then.withdraws


def _report_in(action: Action, ready: Ready) -> str:
    match action:
        case WriteReport(_, report):
            return report if report in (FINISHED, PRESENT) else STOPPED
        case MarkStopped(ticket) if ticket == ready.node.member_ticket:
            return STOPPED
        case PublishOffer(application) if not application.offer.workers_running:
            return STOPPED
    return ""
