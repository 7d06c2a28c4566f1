"""The phases of a node's life. Each holds only what is needed while it lasts."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from rallypoint.model.agent.job.admission import Claims
from rallypoint.model.agent.job.assignments import Address, Application, Assignment, Neighbour
from rallypoint.model.agent.job.evidence import Failure
from rallypoint.model.agent.job.fencing import GivenPort, Sign
from rallypoint.model.agent.job.machine.actions import Action, RaiseError, ReturnResult
from rallypoint.model.agent.job.machine.events import Asked
from rallypoint.model.agent.job.machine.values import Meeting, Problem, StopOrder, WorkerStart
from rallypoint.model.agent.job.node import Node, Observation
from rallypoint.model.agent.job.ranks import Ranks
from rallypoint.model.agent.job.record import RUNNING, Member, Record
from rallypoint.model.agent.job.state import NO_RECORD


class Phase:
    pass


@dataclass(frozen=True)
class Errand(Phase):
    """A phase that returns to its ``caller``: with a result, or with a failure that it does not handle itself."""

    caller: Phase


@dataclass(frozen=True)
class Round:
    """What a member knows about its round."""

    me: Node
    size: int
    neighbour: Neighbour
    record: Record
    """The record as it was last seen in this round."""
    later_record: Record | None = None
    """The record of another round, if this node has read one."""
    was_broken: bool = False
    """Whether the rendezvous has ever missed a member."""
    neighbour_lost_at: float | None = None
    """When the neighbour's socket went away, if this node has evicted it."""


@dataclass(frozen=True)
class InRound(Phase):
    """A phase in which the other members count on this node, so that it has to tell them if it leaves."""

    round: Round


@dataclass(frozen=True)
class Arriving(Phase):
    """The node finds out what has happened under its run id so far."""

    record: Record = NO_RECORD
    has_compared_options: bool = False


@dataclass(frozen=True)
class ComparingOptions(Errand):
    """The recorded job has another ``--nnodes`` or ``node_unit``. The node stays out until it knows if that lives."""

    since: float
    seen_alive_at: float


@dataclass(frozen=True)
class Inspecting(Errand):
    """The node looks on its own machine for members of the last round that have ended."""


@dataclass(frozen=True)
class Joining(Phase):
    """The node waits for a rendezvous, perhaps as a standby."""

    deadline: float | None = None
    """Until when it repeats rank exchanges that are interrupted."""
    attempts: int = 0
    timeout: Problem | None = None
    """The timeout of the last attempt. It does not count if a takeover has kept the other nodes away."""
    members: tuple[Member, ...] = ()
    """The members of the last round, once too few have come back to a job that has no restart left."""
    ended: int = 0
    """How many of them have ended, by what the store says."""


@dataclass(frozen=True)
class Queuing(Errand):
    """The node passes its health command, and stays out while the places are reserved for others."""

    is_standby: bool
    record: Record = NO_RECORD
    retry_until: float = 0.0


@dataclass(frozen=True)
class StandingAside(Errand):
    """The node waits until the record changes, or until a place has been left for it for a while."""

    record: Record
    claims: Claims
    deadline: float
    limit: float
    """While no place is left for the node, the ``deadline`` moves on, up to this time."""


@dataclass(frozen=True)
class Advising(Errand):
    """The node answers a question of the rendezvous, such as whether the last call may end."""

    question: Asked


@dataclass(frozen=True)
class Doubting(Phase):
    """No member of the last round answers. The node waits until one has stopped, or until all must have."""

    doubted: Record
    since: float
    confirmed_at: float = 0.0
    """When the last read was sent that still found the doubt."""
    has_left: bool = False
    attempts: int = 0
    """Those of ``Joining``. The node goes on backing off if a member without a lease clears each doubt."""


@dataclass(frozen=True)
class Entering(Phase):
    """A rendezvous has taken this node in. It keeps that place unless a member needs it, and asks for its ranks."""

    joining: Joining
    meeting: Meeting


@dataclass(frozen=True)
class Exchanging(Errand):
    """The node makes its offer and waits for its assignment."""

    is_coordinator: bool
    regroup_until: float | None = None
    """It is set if the workers keep running. A failed exchange costs them, so a lost reply is retried until then."""
    pytorch_ranks: Ranks | None = None


@dataclass(frozen=True)
class Coordinating(Errand):
    """The node plans the round, records the plan, and tells every node its part."""

    caller: Exchanging
    applications: tuple[Application, ...] = ()
    publication: tuple[Action, ...] = ()
    """What is to be done once the plan is recorded."""
    lost_ports: tuple[GivenPort, ...] = ()
    """It lists these again before it plans, because afterwards nobody can tell that they are missing."""
    has_awaited_guards: bool = False


@dataclass(frozen=True)
class Refusing(Errand):
    """The rendezvous has taken in a node that cannot keep to ``node_unit``. The others wait until it has exited."""

    deadline: float


@dataclass(frozen=True)
class Withdrawing(Phase):
    """The exchange was interrupted. The node tells those who may count on its workers that there are none."""

    joining: Joining
    problem: Problem


@dataclass(frozen=True)
class Benched(Phase):
    """The round has no place for this node, because it takes only whole units. The node waits for the round's end."""


@dataclass(frozen=True)
class Starting(InRound):
    """The node has its ranks, and gets the address of the workers' store."""

    entering: Entering
    assignment: Assignment
    address: Address | None = None


@dataclass(frozen=True)
class ChoosingPort(Errand):
    """Rank 0 looks for a port to which no worker of an earlier round can connect."""

    caller: Starting
    opened: int | None
    in_use: tuple[GivenPort, ...] = ()
    applications: tuple[Application, ...] = ()
    """The offers are read only if they are needed."""
    has_warned: bool = False


@dataclass(frozen=True)
class CheckingAddress(Errand):
    """The node makes sure that it can reach the workers' store. Its workers would otherwise hang for minutes."""

    caller: Starting
    address: Address
    since: float
    error: str = ""
    has_warned: bool = False


@dataclass(frozen=True)
class AwaitingDevices(Errand):
    """The node waits until its last workers have freed their devices. The workers of the others wait for it."""

    has_told: bool = False


@dataclass(frozen=True)
class Confirming(Errand):
    """The node makes sure that the round which it is about to start still goes on, and renews its lifetime."""

    round_id: str


class Look(Enum):
    """How far a member has come in its current look at the round."""

    IDLE = "it has had no notification, and only asks whether nodes wait"
    OBSERVING = "it reads the record and decides"
    ANSWERING = "it has read an operator's inquiry, and finds out whether its workers save"
    RENEWING = "it has decided to wait, and reads the record once more for the workers' lifetime"


@dataclass(frozen=True)
class Timers:
    """Since when each condition has held, or None."""

    finished: float | None = None
    roll_call_wanted: float | None = None
    evidence_awaited: float | None = None
    suspected: float | None = None
    missing: float | None = None


NO_TIMERS = Timers()
NOTHING_SEEN = Observation(NO_RECORD)


@dataclass(frozen=True)
class Running(InRound):
    """The node watches its workers and the record, and does what ``node.decide`` says."""

    changed_at: float
    look: Look = Look.IDLE
    seen: Observation = NOTHING_SEEN
    timers: Timers = NO_TIMERS
    idle_until: float = 0.0
    false_alarms: int = 0
    """How many notifications in a row have brought no change."""
    failed_probes: int = 0
    has_settled: bool = False
    """Whether it has waited for ``signal_settle_s``."""
    is_independent: bool = False
    """Whether a worker was last seen to do without its peers, so that the loss of one need not end its work."""


@dataclass(frozen=True)
class Departing(Running):
    """The node has stopped its workers because of a ``problem``, and tells the other members that it leaves."""

    problem: Problem = field(kw_only=True)
    signal: int = 0
    has_told: bool = False


@dataclass(frozen=True)
class Evicting(Errand):
    """The neighbour's socket is gone. The node lets its heartbeat expire, unless it answers through the store."""

    caller: Running
    sign: Sign
    began_at: float


@dataclass(frozen=True)
class Probing(Errand):
    """The node asks members for a sign of life, one after the other."""

    round_id: str
    ranks: tuple[int, ...]
    seconds: float
    ends_on_failure: bool = False
    """Failed workers are a second sign of a member's end, and the round is then over in any case."""
    deadline: float = 0.0


@dataclass(frozen=True)
class Regrouping(Phase):
    """The rendezvous has broken, but the workers are well. The node joins again while they keep running."""

    workers: str
    deadline: float = 0.0
    watched_ticket: str = ""
    """The ticket of its neighbour, whose socket it goes on watching."""


@dataclass(frozen=True)
class Mixed(Phase):
    """The round has a node of PyTorch, so PyTorch's rules apply."""

    start: WorkerStart
    workers: str = RUNNING


@dataclass(frozen=True)
class Announcing(Phase):
    """The node has received a signal, and agrees with the others on the moment at which all workers get it."""

    round: Round
    then: Stopping
    deadline: float


@dataclass(frozen=True)
class Stopping(Phase):
    """The node stops its workers."""

    order: StopOrder
    then: Phase
    round: Round | None = None


@dataclass(frozen=True)
class Returning(Phase):
    """The workers have stopped, and the node settles its last round before it joins the next one."""

    round: Round | None = None
    withdraws: bool = False
    """Whether the other members may not know that its workers have stopped."""
    stands_down: bool = False
    watched_ticket: str = ""
    """After a regrouping: the neighbour that may have ended while this node was blocked in the rendezvous."""


@dataclass(frozen=True)
class Failing(Phase):
    """The workers have stopped, and one has exited with a code that forbids a restart. The node ends the job."""

    failure: Failure
    round_id: str
    """It is empty after a mixed round, which has no record."""


@dataclass(frozen=True)
class Concluding(InRound):
    """The job has ended in this node's round. The node logs why, and closes the run."""

    summary: str = ""
    deadline: float = 0.0
    """Until then, no worker is stopped, so that it can fail with its own error."""
    may_finish: bool = False
    """Whether the workers may run on after that, unless they are blocked."""
    has_told: bool = False


@dataclass(frozen=True)
class ShutOut(Phase):
    """The run is closed. The node finds out whether its own job has succeeded without it."""

    problem: Problem
    has_retried: bool = False
    """Whether it has already waited once for a TCPStore that did not answer."""


@dataclass(frozen=True)
class Reporting(Phase):
    """The node gives PyTorch's agent its result."""

    result: ReturnResult | RaiseError


@dataclass(frozen=True)
class Leaving(Phase):
    """The node records that its workers have stopped, because the next round would otherwise wait for them."""

    at_once: bool
    since: float = 0.0


@dataclass(frozen=True)
class Hosting(Phase):
    """The node has left the job, and keeps its store while the others can run the job."""

    needed_until: float = 0.0
    has_told: bool = False


@dataclass(frozen=True)
class AwaitingReaders(Phase):
    """The host keeps the store until each finished member has left, because their exit codes depend on the record."""

    deadline: float
    awaited: tuple[str, ...] = ()


@dataclass(frozen=True)
class ClosingStore(Phase):
    """The host ends the job for all before it takes the store away."""


@dataclass(frozen=True)
class Exited(Phase):
    """The node has left the run."""
