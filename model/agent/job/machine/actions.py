"""What the machine asks its driver to do. An action is answered by ``Done`` unless its docstring names an event."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from rallypoint.model.agent.job.assignments import Address, Application, Assignment, Neighbour
from rallypoint.model.agent.job.commands import Answer
from rallypoint.model.agent.job.events import Decided, Planned, Started
from rallypoint.model.agent.job.evidence import Evidence, Failure
from rallypoint.model.agent.job.fencing import GivenPort
from rallypoint.model.agent.job.machine.values import Problem, SaveStatus, StopOrder, WorkerStart
from rallypoint.model.agent.job.ranks import Offer, Ranks
from rallypoint.model.agent.job.record import Member, Record, RollCall
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.core.waiting import LastCall


class Action:
    """Any action can also be answered by ``Failed``."""


@dataclass(frozen=True)
class BestEffort(Action):
    """Answer ``Done`` even if the action fails."""

    action: Action


@dataclass(frozen=True)
class Retried(Action):
    """Repeat the action for so many seconds while the store cannot be reached."""

    action: Action
    seconds: float


@dataclass(frozen=True)
class RetriedOnce(Action):
    """Repeat the action if its reply may have been lost, but not after the time ``until``."""

    action: Action
    until: float = math.inf


def unwrap(action: Action) -> Action:
    return unwrap(action.action) if isinstance(action, BestEffort | Retried | RetriedOnce) else action


@dataclass(frozen=True)
class AwaitNews(Action):
    """Wait until something happens to the workers or to the round. It is answered by ``News``."""

    seconds: float
    heeds_notifications: bool = False
    is_job_ending: bool = False
    has_workers: bool = True


@dataclass(frozen=True)
class AwaitWallTime(Action):
    """Sleep until this Unix time. It comes from another node's clock, so the sleep has a limit."""

    moment: float
    limit_s: float


@dataclass(frozen=True)
class Log(Action):
    line: str
    level: Literal["INFO", "WARNING", "ERROR"] = "INFO"


@dataclass(frozen=True)
class LogOutage(Action):
    line: str


@dataclass(frozen=True)
class Trace(Action):
    """Record a decision in the form in which TLC validates it."""

    decision: Decided | Planned | Started


class KeyAction(Action):
    """A request about the job's keys."""


@dataclass(frozen=True)
class Listen(KeyAction):
    """Have the store notify this node of the next change of the record, if it can."""


@dataclass(frozen=True)
class AwaitNotification(KeyAction):
    seconds: float


@dataclass(frozen=True)
class ReadRecord(KeyAction):
    """It is answered by ``RecordRead``."""


@dataclass(frozen=True)
class ProbeStore(KeyAction):
    """Wait longer than usual for any reply. If that is slow, the following requests get more time, too."""


@dataclass(frozen=True)
class ReplaceRecord(KeyAction):
    """Compare and set. It is answered by ``RecordReplaced``."""

    before: Record
    after: Record


@dataclass(frozen=True)
class UpdateRecord(KeyAction):
    """Apply one of the changes in ``updates.py`` atomically. It is answered by ``RecordUpdated``."""

    change: Callable[[Record], Record]


@dataclass(frozen=True)
class ReadRound(KeyAction):
    """Read the roster of this record's round, and the chosen fields of the answer ``RoundRead``."""

    record: Record
    living: bool = False
    stopped: bool = False
    marked: bool = False
    fates: bool = False


@dataclass(frozen=True)
class ReadRivals(ReadRound):
    """The living nodes include those that are still in the rendezvous before this node's."""


@dataclass(frozen=True)
class CountMembers(KeyAction):
    """It is answered by ``MembersCounted``."""


@dataclass(frozen=True)
class CallRoll(KeyAction):
    """It is answered by ``RollCalled``."""

    members: tuple[Member, ...]
    living: frozenset[str]


@dataclass(frozen=True)
class ReadEvidence(KeyAction):
    """Add the members' evidence to this roll call. It is answered by ``RollCalled``."""

    call: RollCall


@dataclass(frozen=True)
class WriteEvidence(KeyAction):
    ticket: str
    evidence: Evidence


@dataclass(frozen=True)
class WriteReport(KeyAction):
    ticket: str
    report: str


@dataclass(frozen=True)
class WriteAnswer(KeyAction):
    answer: Answer


@dataclass(frozen=True)
class WriteSaveStatus(KeyAction):
    ticket: str
    status: SaveStatus


@dataclass(frozen=True)
class ReadSaveStatuses(KeyAction):
    """It is answered by ``SaveStatusesRead``."""

    call: RollCall


@dataclass(frozen=True)
class AnnounceSignal(KeyAction):
    """Record that all workers get this signal in ``lead_s``. ``SignalAnnounced`` follows within ``limit_s``."""

    round_id: str
    number: int
    lead_s: float
    limit_s: float


@dataclass(frozen=True)
class MarkDead(KeyAction):
    ticket: str
    is_proved: bool


@dataclass(frozen=True)
class MarkStopped(KeyAction):
    ticket: str


@dataclass(frozen=True)
class ReadMarks(KeyAction):
    """It is answered by ``MarksRead``."""

    tickets: tuple[str, ...]


@dataclass(frozen=True)
class ReadLastRound(KeyAction):
    """Read all that a plan for these offers depends on. It is answered by ``LastRoundRead``."""

    offers: tuple[Offer, ...]


@dataclass(frozen=True)
class WriteRoster(KeyAction):
    round_id: str
    roster: Roster


@dataclass(frozen=True)
class DeleteRound(KeyAction):
    """Delete a round's roster, and the keys of these of its members."""

    round_id: str
    tickets: tuple[str, ...]


@dataclass(frozen=True)
class ForgetEarlierRounds(KeyAction):
    """Delete what this node has written in earlier rounds."""

    tickets: tuple[str, ...]


@dataclass(frozen=True)
class ReadPorts(KeyAction):
    """It is answered by ``PortsRead``."""


@dataclass(frozen=True)
class ReplacePorts(KeyAction):
    """Compare with the last ``ReadPorts``, and set. It is answered by ``PortsReplaced``."""

    ports: tuple[GivenPort, ...]


class JoinAction(Action):
    """A way to join the rendezvous."""


@dataclass(frozen=True)
class Join(JoinAction):
    """It is answered by ``Joined``. Before that, the rendezvous can send ``Asked`` any number of times."""


@dataclass(frozen=True)
class JoinBriefly(JoinAction):
    """Join, perform ``read`` after ``count_after_s``, and answer ``JoinAbandoned`` after ``seconds``."""

    seconds: float
    count_after_s: float
    read: ReadRound
    read_wait_s: float
    """How much longer it waits for a ``read`` that is still under way, as on a slow store."""


@dataclass(frozen=True)
class Rejoin(JoinAction):
    """Join for workers that keep running."""

    seconds: float


class RunAction(Action):
    """Any other request to the rendezvous."""


@dataclass(frozen=True)
class Leave(RunAction):
    pass


@dataclass(frozen=True)
class Expire(RunAction):
    rendezvous_id: str


@dataclass(frozen=True)
class PostRefusal(RunAction):
    """Put the notice of ``model/core/refusal.py`` on this node's round, unless it is there."""


@dataclass(frozen=True)
class ReadLiving(RunAction):
    """It is answered by ``LivingRead``. In the dynamic protocol, it sends the heartbeat, too."""


@dataclass(frozen=True)
class ReadMembership(RunAction):
    """It is answered by ``MembershipRead``."""


@dataclass(frozen=True)
class ReadClosed(RunAction):
    """It is answered by ``ClosedRead``."""


@dataclass(frozen=True)
class ReadExitBarrier(RunAction):
    """Look for PyTorch's exit barrier in the stores of all rounds. It is answered by ``ExitBarrierRead``."""


@dataclass(frozen=True)
class CloseRun(RunAction):
    """Close the run, so that waiting nodes learn of the end.

    It is answered by ``OutcomeRejected`` if the rendezvous has gone on without this node.
    """

    outcome: str

    @property
    def can_be_rejected(self) -> bool:
        """Whether ``OutcomeRejected`` can answer this.

        The attempt without an outcome is the last one, whatever comes of it.
        """
        return bool(self.outcome)


@dataclass(frozen=True)
class EndMixedJob(RunAction):
    """Close the run, unless the job goes on without this node."""

    outcome: str


@dataclass(frozen=True)
class AskAsPyTorch(RunAction):
    """Ask the handler as PyTorch's agent does. It is answered by ``HandlerAnswered``."""

    whether_closed: bool = False


class ExchangeAction(Action):
    """A step of the rank exchange, on the store of the last rendezvous."""


@dataclass(frozen=True)
class OpenExchange(ExchangeAction):
    """It is answered by ``ExchangeOpened``. Workers that keep running keep their ``ticket`` and their store."""

    ticket: str = ""


@dataclass(frozen=True)
class PublishOffer(ExchangeAction):
    application: Application


@dataclass(frozen=True)
class CheckOffers(ExchangeAction):
    """Look for the offers of the first ``count`` nodes, or of all. It is answered by ``OffersChecked``."""

    count: int | None
    seconds: float


@dataclass(frozen=True)
class AgreeWhetherMixed(ExchangeAction):
    """It is answered by ``FoundMixed`` with these ranks of PyTorch's exchange, or else by ``Done``."""

    ranks: Ranks
    proposal: bool | None
    """The first proposal of any node counts. With None, this node waits for one."""


@dataclass(frozen=True)
class CollectOffers(ExchangeAction):
    """It is answered by ``OffersCollected``."""


@dataclass(frozen=True)
class PublishAssignments(ExchangeAction):
    assignments: tuple[Assignment, ...]


@dataclass(frozen=True)
class AwaitAssignment(ExchangeAction):
    """It is answered by ``Assigned``."""


@dataclass(frozen=True)
class PublishAddress(ExchangeAction):
    """It is answered by ``AddressKnown``."""

    address: Address
    ports: tuple[GivenPort, ...]
    round_id: str


@dataclass(frozen=True)
class AwaitAddress(ExchangeAction):
    """It is answered by ``AddressKnown``."""

    round_id: str


class SocketAction(Action):
    """An action on the node's own sockets."""


@dataclass(frozen=True)
class OpenWorkerStore(SocketAction):
    """Serve the workers' store for ``peer`` on no port that is ``in_use``. It is answered by ``WorkerStoreOpened``."""

    peer: str
    opened: int | None
    """The port that the store has already."""
    in_use: tuple[GivenPort, ...]


@dataclass(frozen=True)
class CloseWorkerStore(SocketAction):
    pass


@dataclass(frozen=True)
class Connect(SocketAction):
    """It is answered by ``Done`` or ``ConnectionFailed``."""

    address: Address
    seconds: float


@dataclass(frozen=True)
class CountRefusals(SocketAction):
    """Connect to these members' liveness sockets, for ``seconds`` in all. It is answered by ``RefusalsCounted``."""

    members: tuple[Member, ...]
    seconds: float


@dataclass(frozen=True)
class AwaitGuards(SocketAction):
    """Ask these members' guards whether they are finishing a dead agent's stop. It is answered by ``GuardsAwaited``.

    Those that say so within ``answer_s`` get ``limit_s`` to finish it.
    """

    members: tuple[Member, ...]
    answer_s: float
    limit_s: float


@dataclass(frozen=True)
class InspectMachine(SocketAction):
    """Look for these members' addresses and liveness ports here. It is answered by ``MachineInspected``."""

    members: tuple[Member, ...]


@dataclass(frozen=True)
class WatchNeighbour(SocketAction):
    """Watch this member's liveness socket from now on, or nobody's."""

    neighbour: Neighbour | None
    resumes: bool = False
    """The last watch was of the same member. If it got through, a refusal is a sign even at the first attempt."""


@dataclass(frozen=True)
class DismissSign(SocketAction):
    """The sign of the neighbour's end has been dealt with."""


@dataclass(frozen=True)
class WatchAsStandby(SocketAction):
    """Keep ``Link.witness`` up to date, as during a ``Join``, or stop doing so."""

    is_on: bool


class WorkerAction(Action):
    """An action that needs the node's processes, or PyTorch's agent."""


@dataclass(frozen=True)
class CheckDevices(WorkerAction):
    """It is answered by ``DevicesChecked``."""


@dataclass(frozen=True)
class CheckHealth(WorkerAction):
    pass


@dataclass(frozen=True)
class ExamineWorkers(WorkerAction):
    """It is answered by ``WorkersExamined``."""


@dataclass(frozen=True)
class FinishStep(WorkerAction):
    """Ask the workers that run ``rounds`` to park after their current step. It does not wait for that."""


@dataclass(frozen=True)
class DetectSave(WorkerAction):
    """It is answered by ``SaveDetected``."""


@dataclass(frozen=True)
class ForwardSignal(WorkerAction):
    """Send another node's signal to the workers that catch it."""

    number: int


@dataclass(frozen=True)
class LimitLifetime(WorkerAction):
    """Have the guard kill the workers at this time, even if the agent no longer acts."""

    kill_time: float


@dataclass(frozen=True)
class DismissGuard(WorkerAction):
    """Let the workers outlive their agent and their lifetime, because no other node can begin a round."""


@dataclass(frozen=True)
class LogStacks(WorkerAction):
    """Log the stacks of the workers that may explain this failure, as a stop does."""

    root_cause: Failure | None


@dataclass(frozen=True)
class StopWorkers(WorkerAction):
    """It is answered by ``WorkersStopped``."""

    order: StopOrder


@dataclass(frozen=True)
class ExchangeAsPyTorch(WorkerAction):
    """It is answered by ``RanksExchanged``."""


@dataclass(frozen=True)
class PassBarrierAsPyTorch(WorkerAction):
    pass


class Handover(Action):
    """The driver returns this action to its caller, which is PyTorch's agent or the rendezvous."""


@dataclass(frozen=True)
class Reply(Handover):
    """The answer to ``Asked``. A problem makes the join fail."""

    answer: LastCall | bool | Problem | None


@dataclass(frozen=True)
class StartWorkers(Handover):
    start: WorkerStart


@dataclass(frozen=True)
class EnterExitBarrier(Handover):
    pass


@dataclass(frozen=True)
class RestartWorkers(Handover):
    """Stop the workers by way of PyTorch's restart. It is answered by ``WorkersStopped``."""

    order: StopOrder


@dataclass(frozen=True)
class ReturnResult(Handover):
    """The node exits as its workers have, or with 0 if it was not needed."""

    was_needed: bool = True


@dataclass(frozen=True)
class RaiseError(Handover):
    problem: Problem
    has_failed_elsewhere: bool = False
    """Whether the job has failed although the workers of this member have not."""


@dataclass(frozen=True)
class Exit(Handover):
    pass
