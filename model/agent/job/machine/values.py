"""The values that events, actions and phases share."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from rallypoint.model.agent.job.assignments import Address
from rallypoint.model.agent.job.evidence import Failure
from rallypoint.model.agent.job.ranks import Ranks
from rallypoint.model.agent.job.record import Member
from rallypoint.model.agent.job.time_lost import Tally


class Trouble(Enum):
    """The kinds of problem. The driver translates between them and PyTorch's exceptions."""

    UNREACHABLE = "the store cannot be reached"
    INTERRUPTED = "the round has broken before its workers have started"
    NO_PLACE = "the node has left a round in the making, because others need all places"
    TIMED_OUT = "no round has formed in time"
    CLOSED = "the run is closed"
    CLOSED_AS_SUCCESS = "the run is closed, and says that its job has succeeded"
    JOB_ENDED = "the record says that the job has ended, and the run may still be open"
    INVALID = "the store's contents or the node's options are wrong"
    OTHER_COMMAND = "the node runs another command than the job"
    UNHEALTHY = "the node is not fit to run workers"
    DRAINED = "an operator has drained the node"
    ABORTED = "a signal or an unexpected exception ends the agent"


@dataclass(frozen=True)
class Problem:
    kind: Trouble
    text: str = ""
    """It is for people. No decision reads it."""
    outcome: str = ""
    """How the job has ended, for JOB_ENDED, and for CLOSED if the run says so."""


@dataclass(frozen=True)
class Meeting:
    """The result of a rendezvous. Its rank 0 is the coordinator, and has opened a store at ``address``."""

    number: int
    rank: int
    size: int
    address: Address
    nodes: tuple[str, ...] = ()
    """The ids of its nodes, except those of PyTorch."""


@dataclass(frozen=True)
class WorkerStart:
    """Everything that workers are started with."""

    number: int
    ranks: Ranks
    address: Address
    attempt: int
    """How often the job's workers were restarted before, for whatever reason."""
    failures: int
    """How many of these restarts have used up ``--max-restarts``."""
    kill_time: float | None = None
    """When the guard is to kill the workers unless their lifetime is renewed."""


class Occupation(Enum):
    """What the running workers of a node are seen to do."""

    UNKNOWN = "they train, or their hooks tell nothing else"
    BLOCKED = "all wait for their peers, in a call that may not notice a loss"
    INDEPENDENT = "one does without its peers, as in a last evaluation or save"


class Sequel(Enum):
    """What follows when the workers have stopped."""

    NEXT_ROUND = "the node joins again"
    END_OF_WORK = "the job has ended, or this node has done its part"
    ERROR = "the node exits with an error"


@dataclass(frozen=True)
class StopOrder:
    """What the job's side knows about why the workers stop. ``model/agent/workers`` decides how they do."""

    sequel: Sequel
    received_signal: int = 0
    """The signal that this agent has received."""
    peer_signal: int = 0
    """The signal that a node received which leaves this round."""
    has_lost_peer: bool = False
    """Whether a member is lost, so that no collective of the round can complete."""
    root_cause: Failure | None = None
    is_commanded: bool = False
    """Whether an operator has ended the round, so that there is no hurry."""
    is_job_over: bool = False
    """Whether it is certain that no round follows on any node."""
    has_lost_store: bool = False
    """Whether the store is gone or cannot be reached. PyTorch's agent then stops its workers, too."""


class Topic(Enum):
    """What the rendezvous asks while a node joins. These are the methods of ``JoinPolicy``."""

    LAST_CALL = "judge_last_call"
    TURN = "wait_for_turn"
    GIVING_WAY = "must_give_way"


class Witness(NamedTuple):
    """A round that a standby has seen running, and does not know to have stopped."""

    round_id: str = ""
    members: tuple[Member, ...] = ()
    seen_at: float = 0.0


class Link(NamedTuple):
    """What a node knows about its rendezvous without a request. It comes with every event."""

    node_id: str = ""
    is_member: bool = False
    hosts_store: bool = False
    has_joined: bool | None = None
    """Whether the last attempt to join has succeeded. It is None before the first one."""
    slack_s: float = 0.0
    """What to add to a short deadline, because the store has lately been slow."""
    had_outage: bool = False
    """Whether the heartbeat has had trouble within one heartbeat timeout."""
    has_outlived_store: bool = False
    """Whether the store has lost the round behind which this node was waiting."""
    standby_until: float = 0.0
    """When this node last stopped waiting as a standby."""
    witness: Witness = Witness()
    is_stranger: bool = False
    """Whether, by its last look at the nodes, the store that it has last joined, or else first seen, was replaced."""
    lists_every_node: bool = False
    """Whether the protocol names each living node at all times, and opens a round only when the last one is empty.

    Such a protocol asks about a last call only when it would end it.
    """
    former_members: frozenset[str] = frozenset()
    """The nodes of this node's last rendezvous, if the store has lost that."""
    time_lost: Tally = Tally()
    """It goes into offers and messages, and no decision reads it."""


class SaveStatus(Enum):
    """What a member says about its workers while newcomers wait. The values are stored."""

    UNKNOWN = ""
    SAVING = "saving"
    NOT_SAVING = "not saving"


class SignOfLife(Enum):
    GIVEN = "given"
    MISSING = "missing"
    UNKNOWN = "unknown"
    """The round has ended, or another question has replaced this one."""
