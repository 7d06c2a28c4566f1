"""Everything that the test records of a job of bare handlers. An event says what has happened, and checks nothing."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple, TypeAlias

from rallypoint.testing.cluster import Fault, FaultKind
from rallypoint.testing.handlers.margins import QUICK_S
from rallypoint.testing.schedule import Ending, Method

AnyNode: TypeAlias = Any
"""A ``HandlerNode``. That class sums up these events, so this module cannot import it."""
ABSENT, FINAL, CLOSED = "absent", "final", "closed"
QUESTIONS = (Method.IS_CLOSED, Method.COUNT_WAITING)
CLOSINGS = (Method.CLOSE, Method.SHUTDOWN, "end_job")
DEPARTURES = (Method.JOIN, Method.LEAVE, Method.SHUTDOWN)
"""A member that calls one of these gives up its round."""


class StoredRun(NamedTuple):
    """What the store holds of a run."""

    status: str
    """ABSENT, FINAL, CLOSED, or a protocol's word for a round that is forming."""
    round: int | None = None
    live_members: int = 0
    waiting: int = 0
    text: str = ""
    size: int = 0
    """The number of nodes with which the round has become final, or 0 if the store does not tell."""

    @property
    def outcome(self) -> str:
        found = re.search("succeeded|failed", self.text)
        return found[0] if found else ""

    def __str__(self) -> str:
        if self.status == FINAL:
            return f"final in round {self.round} (members with a lease: {self.live_members}, waiting: {self.waiting})"
        return self.status if self.round is None or self.status == CLOSED else f"{self.status} in round {self.round}"


class WholeRound(NamedTuple):
    """The members of the final round at one moment. There are none unless all are there and have their leases."""

    members: Sequence[AnyNode]
    since: float
    is_calm: bool
    """Whether all of them had got over their earlier faults, if any, and had renewed their leases since."""


class CallError(NamedTuple):
    name: str
    text: str
    is_documented: bool = True

    def __str__(self) -> str:
        return f"{self.name}: {self.text}" if self.text else self.name


class CallingThread(Enum):
    MAIN = "main"
    SECOND = "second"
    """It makes the calls that come while the main thread is busy."""
    WORKER = "worker"
    """It waits in a round's store, while the other two go on."""


@dataclass(frozen=True, eq=False)
class HandlerEvent:
    time: float


@dataclass(frozen=True, eq=False)
class NodeEvent(HandlerEvent):
    node: AnyNode


# --- what the nodes do --------------------------------------------------------------------------------------------


@dataclass(frozen=True, eq=False)
class Began(NodeEvent):
    """A node has begun to call a method of its ``HandlerProcess``. The last three fields describe that moment."""

    method: str
    arguments: tuple[Any, ...]
    thread: CallingThread
    deadline: float
    """The manual lets the call give up at this time."""
    member: Joined | None
    store: StoredRun
    whole: WholeRound

    @property
    def ending(self) -> Ending | None:
        """The way in which the call tries to close the run, if it does."""
        return Ending(self.arguments[0] if self.arguments else self.method) if self.method in CLOSINGS else None

    def __str__(self) -> str:
        arguments = ", ".join(repr(getattr(each, "value", each)) for each in self.arguments)
        return f"{self.method}({arguments}) of node {self.node.name}"


@dataclass(frozen=True, eq=False)
class Ended(NodeEvent):
    call: Began
    outcome: Any
    """What the call has returned, or a ``CallError``."""
    store: StoredRun
    was_troubled: bool
    """Whether a fault may have delayed the call."""

    @property
    def error(self) -> str:
        return self.outcome.name if isinstance(self.outcome, CallError) else ""

    @property
    def is_departure(self) -> bool:
        return self.call.method in DEPARTURES and (self.call.method != Method.JOIN or bool(self.error))

    @property
    def is_quick(self) -> bool:
        return not self.error and self.time - self.call.time < QUICK_S

    def __str__(self) -> str:
        result = f"has {'raised' if self.error else 'returned'} {self.outcome} after {self.time - self.call.time:.1f} s"
        return f"{self.call} {result}, while {self.node} and the run is {self.store}"


@dataclass(frozen=True, eq=False)
class Joined(NodeEvent):
    """``next_rendezvous`` has returned these values."""

    round: int
    """This number is unique even if the store has begun to count anew. The node knows the round as ``number``."""
    number: int
    rank: int
    world_size: int
    host: str
    port: int

    def __str__(self) -> str:
        place = f"round {self.round} as rank {self.rank} of {self.world_size}, at {self.host}:{self.port}"
        return f"node {self.node.name} has joined {place}"


@dataclass(frozen=True, eq=False)
class Wrote(NodeEvent):
    """The store has performed a write."""

    is_late: bool
    is_reply_lost: bool
    purpose: str = ""
    lease: str = ""
    """The node's keep-alive or its place in the queue, if the write has created one."""
    revives_lease: bool = False
    """Whether a late write may have brought back the node's latest lease."""
    round: int | None = None
    """This is None unless the write has changed the run's state."""
    size: int = 0
    document: Mapping[str, Any] = field(default_factory=dict)
    """Only on etcd's v2 API: the new state."""

    def __str__(self) -> str:
        return f"node {self.node.name} has broken that with its write {self.purpose!r} in round {self.round}"


class Renewed(NodeEvent):
    """A node of ours has renewed its lease."""


@dataclass(frozen=True, eq=False)
class Exited(NodeEvent):
    code: int
    output: str
    """What the nodes have printed."""


@dataclass(frozen=True, eq=False)
class Changed(HandlerEvent):
    """The test has read the store, and has found a change."""

    before: StoredRun
    store: StoredRun

    def __str__(self) -> str:
        return f"the run was {self.before}, and is {self.store}"


# --- what the test does to them -----------------------------------------------------------------------------------


@dataclass(frozen=True, eq=False)
class Injected(HandlerEvent):
    fault: Fault


@dataclass(frozen=True, eq=False)
class Recovered(NodeEvent):
    kind: FaultKind


@dataclass(frozen=True, eq=False)
class Struck(NodeEvent):
    """A fault has struck one request."""

    is_held: bool
    is_lost: bool
    """Whether the node gets no reply to it."""
    is_slow: bool
    """Whether the node finds that out only when the request times out."""
    is_stall: bool
    """Whether the node's endpoint hangs from now on."""


@dataclass(frozen=True, eq=False)
class Delayed(NodeEvent):
    """The test has kept the node waiting for so long, by a pause or at its gate."""

    seconds: float
    is_overtaken: bool = False
    """Whether a race has held the request, which may then have been a heartbeat or a watch."""


class HistoryForgotten(HandlerEvent):
    """etcd has forgotten its past events."""


class StateLost(HandlerEvent):
    """The store has lost the run's state, and with it the numbers of the rounds."""


# --- what the test finds when it looks ----------------------------------------------------------------------------


@dataclass(frozen=True, eq=False)
class Awaited(NodeEvent):
    """The test has waited for the end of a call, at most until ``due_at``."""

    call: Began
    due_at: float


class Polled(Ended):
    """The last answer to a question that was repeated for as long as answers may lag behind the store."""


class PolledWhileIdle(Polled):
    """The same, in a whole round whose members do not react to the nodes that wait."""


@dataclass(frozen=True, eq=False)
class Gathered(NodeEvent):
    """All members of a round have run their workers."""

    results: Sequence[Ended]


@dataclass(frozen=True, eq=False)
class Left(NodeEvent):
    """The node has been told to leave at the time ``since``, or its join has timed out then."""

    since: float
    has_lease: bool

    @property
    def is_quick(self) -> bool:
        return self.time - self.since < QUICK_S


@dataclass(frozen=True, eq=False)
class LeaseRead(NodeEvent):
    """The test has looked for the node's lease, after it has let more than the heartbeat timeout pass."""

    has_lease: bool


@dataclass(frozen=True, eq=False)
class RoundWatched(NodeEvent):
    """A whole round has been idle for a while, with these nodes waiting behind it."""

    members: Sequence[AnyNode]
    waiting: Sequence[AnyNode]


@dataclass(frozen=True, eq=False)
class Aged(HandlerEvent):
    """No node has touched a closed run until its TTL was over."""

    store: StoredRun
    ttl_s: float


@dataclass(frozen=True, eq=False)
class TimePassed(NodeEvent):
    seconds: float
    requests: int
    """How many this node has sent meanwhile. No other node of ours has sent more."""


@dataclass(frozen=True, eq=False)
class Settled(HandlerEvent):
    """These nodes have acted as their agents would, for as long as a job may take to recover."""

    nodes: Sequence[AnyNode]
    had_time_to_renew: bool


@dataclass(frozen=True, eq=False)
class ExtraDataRead(HandlerEvent):
    stored: Mapping[str, str]


@dataclass(frozen=True, eq=False)
class Compared(HandlerEvent):
    """The model has been given the requests and the replies so far."""

    deviation: str
    requests: int
    has_joins: bool
    """Whether any of these nodes has completed a join."""
