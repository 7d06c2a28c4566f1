"""What the machine learns: the answers to its actions, signals, and that time has passed."""

from __future__ import annotations

from dataclasses import dataclass

from rallypoint.model.agent.job.assignments import Address, Application, Assignment, LastRound
from rallypoint.model.agent.job.evidence import Evidence, Failure
from rallypoint.model.agent.job.fates import NO_FATES, Fates
from rallypoint.model.agent.job.fencing import GivenPort, Sign
from rallypoint.model.agent.job.holders import NOTHING, Holding
from rallypoint.model.agent.job.machine.actions import Action
from rallypoint.model.agent.job.machine.values import Meeting, Occupation, Problem, SaveStatus, SignOfLife, Topic
from rallypoint.model.agent.job.ranks import Ranks
from rallypoint.model.agent.job.record import Member, Record, RollCall
from rallypoint.model.agent.job.roster import Roster


class Event:
    pass


@dataclass(frozen=True)
class Entered(Event):
    """The node has just come into its phase."""


@dataclass(frozen=True)
class Woken(Event):
    """The time ``wake_at`` has come."""


@dataclass(frozen=True)
class Done(Event):
    action: Action


@dataclass(frozen=True)
class Failed(Event):
    """An action has failed, and those after it were not performed. ``action`` is None if a phase has given up."""

    problem: Problem
    action: Action | None = None
    asked_at: float = 0.0


@dataclass(frozen=True)
class Aborted(Event):
    """The agent has received this signal. With 0, an order or an unexpected exception has interrupted it."""

    signal: int = 0
    problem: Problem | None = None
    """Why an operator's order ends this node."""


@dataclass(frozen=True)
class Released(Event):
    """PyTorch's agent has its result, and all workers have ended."""

    was_signalled: bool


# The answers of the store.


@dataclass(frozen=True)
class RecordRead(Event):
    record: Record
    asked_at: float
    """When the request was sent. A lifetime counts from then, because the answer may have been under way for long."""


@dataclass(frozen=True)
class RecordReplaced(Event):
    is_written: bool


@dataclass(frozen=True)
class RecordUpdated(Event):
    record: Record


@dataclass(frozen=True)
class RoundRead(Event):
    record: Record
    roster: Roster
    living: frozenset[str] = frozenset()
    stopped: tuple[int, ...] = ()
    """The ranks of the members that are proved to have stopped their workers."""
    marked: frozenset[str] = frozenset()
    """The tickets of the members that have exited, or seem to have."""
    fates: Fates = NO_FATES
    """What has become of the members that the record misses."""


@dataclass(frozen=True)
class MembersCounted(Event):
    count: int


@dataclass(frozen=True)
class RollCalled(Event):
    call: RollCall | None
    """It is None if the roster is gone."""
    living: frozenset[str] = frozenset()


@dataclass(frozen=True)
class SaveStatusesRead(Event):
    call: RollCall
    statuses: tuple[SaveStatus, ...]
    """They are in the order of the members' ranks."""


@dataclass(frozen=True)
class SignalAnnounced(Event):
    moment: float
    """The record's ``signal_time``, or 0 if the store has not answered in time."""


@dataclass(frozen=True)
class MarksRead(Event):
    unmarked: tuple[str, ...]


@dataclass(frozen=True)
class LastRoundRead(Event):
    last: LastRound
    new_id: str
    wall_time: float


@dataclass(frozen=True)
class PortsRead(Event):
    ports: tuple[GivenPort, ...]


@dataclass(frozen=True)
class PortsReplaced(Event):
    ports: tuple[GivenPort, ...]
    is_written: bool


# The answers and questions of the rendezvous.


@dataclass(frozen=True)
class Joined(Event):
    meeting: Meeting


@dataclass(frozen=True)
class JoinAbandoned(Event):
    found: RoundRead | None
    """It is None if the store has not answered in time."""


@dataclass(frozen=True)
class Asked(Event):
    topic: Topic
    joined: int = 0
    joined_ids: frozenset[str] = frozenset()
    """The nodes in the last call."""


@dataclass(frozen=True)
class LivingRead(Event):
    living: frozenset[str]


@dataclass(frozen=True)
class MembershipRead(Event):
    is_stale: bool
    has_waiting_nodes: bool


@dataclass(frozen=True)
class ClosedRead(Event):
    is_closed: bool


@dataclass(frozen=True)
class ExitBarrierRead(Event):
    was_reached: bool


@dataclass(frozen=True)
class OutcomeRejected(Event):
    outcome: str


@dataclass(frozen=True)
class HandlerAnswered(Event):
    is_called_back: bool
    is_closed: bool


@dataclass(frozen=True)
class ExchangeOpened(Event):
    ticket: str
    host: str


@dataclass(frozen=True)
class RanksExchanged(Event):
    ranks: Ranks


@dataclass(frozen=True)
class OffersChecked(Event):
    are_present: bool


@dataclass(frozen=True)
class FoundMixed(Event):
    ranks: Ranks


@dataclass(frozen=True)
class OffersCollected(Event):
    applications: tuple[Application, ...]


@dataclass(frozen=True)
class Assigned(Event):
    assignment: Assignment


@dataclass(frozen=True)
class AddressKnown(Event):
    address: Address
    ports: tuple[GivenPort, ...]


# What happens on the node's own machine.


@dataclass(frozen=True)
class WorkerStoreOpened(Event):
    address: Address | None
    """It is None if every allowed port is in use."""


@dataclass(frozen=True)
class ConnectionFailed(Event):
    error: str


@dataclass(frozen=True)
class RefusalsCounted(Event):
    count: int


@dataclass(frozen=True)
class GuardsAwaited(Event):
    ended: tuple[Member, ...] = ()
    """The members whose guard has said its last word."""


@dataclass(frozen=True)
class MachineInspected(Event):
    members: tuple[Member, ...]
    own_addresses: frozenset[str]
    free_ports: frozenset[int]


@dataclass(frozen=True)
class News(Event):
    workers: str
    """RUNNING, SUCCEEDED, FAILED or STOPPED."""
    has_guard_struck: bool = False
    """The agent's own clock cannot tell that the lifetime is over, because it stands still in a suspend."""
    sign: Sign | None = None
    """A sign of the neighbour's end."""
    may_have_changed: bool = True
    """It is false if the store would have notified this node of a change of the record."""
    fatal_exit: Failure | None = None
    """A worker that has exited with one of ``fatal_exit_codes``."""
    occupation: Occupation = Occupation.UNKNOWN


@dataclass(frozen=True)
class SaveDetected(Event):
    is_saving: bool
    holding: Holding = NOTHING


@dataclass(frozen=True)
class WorkersExamined(Event):
    evidence: Evidence
    was_killed: bool
    """Whether a signal has ended a worker, which came neither from the agent nor from its guard."""


@dataclass(frozen=True)
class DevicesChecked(Event):
    why_busy: str
    """It is empty if new workers can use them."""


@dataclass(frozen=True)
class WorkersStopped(Event):
    had_failed: bool
    fatal_exit: Failure | None = None


# The results with which an errand returns to its caller.


@dataclass(frozen=True)
class Returned(Event):
    pass


@dataclass(frozen=True)
class WaitEnded(Event):
    changed: Record | None
    """The next record, or None if the time has run out."""


@dataclass(frozen=True)
class ProbeEnded(Event):
    answer: SignOfLife


@dataclass(frozen=True)
class Confirmed(Event):
    """The round still goes on."""
