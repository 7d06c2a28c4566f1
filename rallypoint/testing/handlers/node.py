"""What the cluster knows of one handler's process, and the gate through which that process reaches the store."""

from __future__ import annotations

import math
import re
import threading
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import quote, urlencode

from rallypoint.testing.calls.wire import Fate, Symptom
from rallypoint.testing.calls.wire import Fault as RequestFault
from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.handlers.backend_calls import BackendCall
from rallypoint.testing.handlers.faults import LOSSES, Plan
from rallypoint.testing.proxies.gate import Gate, HeldRequest, is_renewal, is_watch
from rallypoint.testing.proxies.proxy import MEMBER_LISTS, Exchange, Fault, Predicate, is_write
from rallypoint.testing.schedule import Method
from rallypoint.testing.traces.record import Met

TraceLengths: TypeAlias = dict[Path, int]
"""The number of lines of each trace file. It places an event among the requests of a node."""
LATE_REPLY_TIMEOUT_S = 20.0
_SUCCEEDED = re.compile(rb'"succeeded": ?true')


class AppliedWrite(NamedTuple):
    """A write that the store has performed."""

    exchange: Exchange
    reply: bytes
    lost_at: TraceLengths | None = None
    """If the reply was lost, the lengths of the node's traces at that moment."""
    is_late: bool = False
    """Whether its sender had given up on it."""


class Strike(NamedTuple):
    """A fault has struck a request."""

    fault: RequestFault
    is_slow: bool
    """Whether the node finds out only when the request times out."""


GateEvent: TypeAlias = HeldRequest | AppliedWrite | Exchange | Strike
"""A request that is held, a write that has taken effect, a long poll that has begun, or a fault."""


class Keeper:
    """Decides when a node's requests reach the store, and reports what passes its gate.

    It holds those requests of ``next_rendezvous`` whose order matters, and it injects the faults of its ``plan``.
    """

    endpoint: str

    def __init__(
        self, node: HandlerNode, report: Callable[[HandlerNode, GateEvent], None], is_ordered: Predicate
    ) -> None:
        self._node = node
        self._report = report
        self.is_ordered = is_ordered
        self.plan = Plan()
        self.overtaken: dict[HeldRequest, int] = {}
        """The requests that wait while other calls go on, and for how many more steps."""
        self._late: dict[HeldRequest, float] = {}  # Each write is due when so many others have been performed.
        self._delivering = threading.RLock()
        self._performed_writes = 0

    def release_overtaken(self, steps: float) -> bool:
        """Let so many steps pass, and return whether a request has been released. The next fault may strike it."""
        is_any_due = False
        for held, steps_left in list(self.overtaken.items()):
            if steps > steps_left:
                del self.overtaken[held]
                self.decide(held)
                is_any_due = True
            else:
                self.overtaken[held] -= 1
        return is_any_due

    def deliver(self, *, only_due: bool) -> int:
        """Let the store perform the writes whose sender has given up on them, and return their number.

        A write that the store refuses leaves no trace, so it might as well be still on its way. With ``only_due`` it
        stays, and so it arrives at a moment at which it matters, if there is one.
        """
        limit, count = self._performed_writes if only_due else math.inf, 0
        with self._delivering:
            for held in [held for held, due in list(self._late.items()) if due <= limit and self._is_abandoned(held)]:
                if self._arrive_late(held) or not only_due:
                    del self._late[held]
                    count += 1
        return count

    def decide(self, held: HeldRequest) -> None:
        node, exchange = self._node, held.exchange
        if exchange.path == "/v2/machines":  # The true answer would let the client go around the gate.
            held.answer("200 OK", f"http://{self.endpoint}")
        elif exchange.path in MEMBER_LISTS or exchange.path == "/health":
            held.answer("404 Not Found", "")
        elif (fault := self.plan.take_fault(exchange, node.asked or node.call)).fate is Fate.PASSES:
            self._admit(held)
        elif fault.fate is Fate.HELD:
            self.overtaken[held] = fault.amount
            self._report(node, Strike(fault, is_slow=False))
        else:
            self._strike(held, fault)

    def report_reply(self, exchange: Exchange, status: int, reply: bytes) -> None:
        if exchange.fault is Fault.DROP_REPLY:
            self._node.dropped_replies += 1
        self._performed_writes += is_write(exchange) and not is_renewal(exchange)
        if is_write(exchange) and status < 300 and not is_renewal(exchange):
            lost_at = self._node.trace_lengths() if exchange.fault is Fault.DROP_REPLY else None
            self._report(self._node, AppliedWrite(exchange, reply, lost_at))

    def _admit(self, held: HeldRequest) -> None:
        node, exchange = self._node, held.exchange
        if is_watch(exchange):
            self._report(node, exchange)
        elif node.call == Method.JOIN and not (node.asked or is_renewal(exchange)) and self.is_ordered(exchange):
            self._report(node, held)
            if not node.runs_freely:
                return
        held.release()

    def _strike(self, held: HeldRequest, fault: RequestFault) -> None:
        """Lose a request or its reply. Only the simulator has the other faults."""
        if fault.fate not in LOSSES:
            self._admit(held)
            return
        self.plan.choose_symptom(has_connected=bool(self._node.rounds))
        self._report(self._node, Strike(fault, self.plan.symptom is Symptom.SILENCE))
        if fault.fate is Fate.REPLY_LOST:
            self._lose_reply(held)
            return
        self._late.pop(held, None)
        if fault.fate is Fate.LATE and is_write(held.exchange):
            self._late[held] = self._performed_writes + fault.amount
        self._lose_request(held)

    def _lose_request(self, held: HeldRequest) -> None:
        held.refuse()

    def _lose_reply(self, held: HeldRequest) -> None:
        held.release(drop_reply=True)

    def _arrive_late(self, held: HeldRequest) -> bool:
        """Return whether the store has accepted the request."""
        status, reply = self._perform_without_sender(held)
        is_accepted = status < 300 and (held.exchange.path != "/v3/kv/txn" or bool(_SUCCEEDED.search(reply)))
        if is_accepted and is_write(held.exchange) and not is_renewal(held.exchange):
            self._report(self._node, AppliedWrite(held.exchange, reply, is_late=True))
        return is_accepted

    def _is_abandoned(self, held: HeldRequest) -> bool:
        return True

    def _perform_without_sender(self, held: HeldRequest) -> tuple[int, bytes]:
        """Return the status and the reply."""
        raise NotImplementedError


class NodeGate(Keeper, Gate):
    """The proxy between a real node and the ``store``."""

    def __init__(
        self,
        store: tuple[str, int],
        node: HandlerNode,
        report: Callable[[HandlerNode, GateEvent], None],
        is_ordered: Predicate,
    ) -> None:
        Keeper.__init__(self, node, report, is_ordered)
        Gate.__init__(self, store, self.decide)

    def redirect(self, store: tuple[str, int]) -> None:
        self._upstream = store
        self.cut()

    def _update(self, exchange: Exchange, status: int, reply: bytes) -> None:
        super()._update(exchange, status, reply)
        self.report_reply(exchange, status, reply)

    def _perform_without_sender(self, held: HeldRequest) -> tuple[int, bytes]:
        exchange = held.exchange
        query = f"?{urlencode(exchange.form)}" if exchange.key else ""  # Only the v2 API has keys in its paths.
        with closing(HTTPConnection(*self._upstream, timeout=LATE_REPLY_TIMEOUT_S)) as connection:
            connection.request(exchange.method, quote(exchange.path) + query, None if query else exchange.body)
            response = connection.getresponse()
            return response.status, response.read()


class Invocation(NamedTuple):
    """The message that makes a node call a method of its ``HandlerProcess``."""

    method: str
    arguments: tuple[Any, ...] = ()
    in_other_thread: bool = False


@dataclass(eq=False, slots=True)
class HandlerNode:
    name: str
    kind: NodeKind
    gate: Any = field(init=False)  # a ``NodeGate`` or a ``SimulatedGate``
    pid: int = field(init=False)
    send: Callable[[Any], object] = field(init=False)
    read_traces: Callable[[], Mapping[Path, list[str]]] = dict  # the lines of each trace
    exit_code: int | None = None
    was_killed: bool = False
    kill_point: str = ""  # ``Fault.within`` of a kill that waits for a join or a gather
    kill_countdown: int = 0
    is_paused: bool = False
    is_cut_off: bool = False
    was_away: bool = False  # paused, cut off or held for long, since it last began to join
    requests: int = 0  # on the simulator, and without deletions, of which a clean-up sends many at once
    cuts: int = 0
    cuts_before_call: int = 0
    dropped_replies: int = 0  # to writes, whether the store has performed or refused them

    call: str = ""  # the method that is running
    calls: int = 0
    result: Any = None  # what the last call has returned
    lost_replies: list[str] = field(default_factory=list)  # the purposes of those writes in this call
    join_began_at: float | None = None  # for its latest call of ``next_rendezvous``
    join_deadline: float = math.inf  # if that call or this node has a timeout of its own
    gives_up_at: float = math.inf  # From then on, its call may fail because it has not reached the store.
    outcome: Any = None  # what the last call has returned or raised
    asked: str = ""  # the method that is running in its other thread
    answer: Any = None  # what that method has returned

    runs_freely: bool = False  # whether the gate holds nothing
    held: HeldRequest | None = None
    held_since: float = 0.0  # at its gate, or by a pause
    loses_held_reply: bool = False
    long_poll: Exchange | None = None
    request: Any = None  # the model's request that has no reply yet
    released_at: float = 0.0

    member: Met | None = None  # until it joins again or leaves
    rounds: dict[int, int] = field(default_factory=dict)  # the unique number of each round that it has reported
    lease: str = ""  # its latest keep-alive, or its place in the queue
    has_renewed: bool = False  # since it became a member
    abandoned_lease: str = ""  # from when it leaves until it joins again
    has_left_for_good: bool = False  # by ``leave``, or by ``shutdown`` in a wait, until it joins with a new handler
    departures: list[TraceLengths] = field(default_factory=list)  # each time that it has left or died
    backend_calls: dict[int, BackendCall] = field(default_factory=dict)  # of PyTorch's handler to our backend

    options: Mapping[str, str] = field(default_factory=dict)  # its own, which go before those of the job
    has_hanging_endpoint: bool = False  # while its other one works
    slack_s: float = 0.0  # what it may add to its short deadlines, because its store has seemed slow
    ended_at: float = 0.0  # when its last call has ended
    identity: str = ""  # in its latest attempt to join
    strikes: list[tuple[float, Strike]] = field(default_factory=list)  # the faults of its gate's plans, and their times
    troubled_until: float = 0.0  # Until then, it may still be getting over such a fault.

    @property
    def is_asked(self) -> bool:
        return bool(self.asked)

    @property
    def is_ours(self) -> bool:
        return self.kind is NodeKind.HANDLER

    @property
    def is_alive(self) -> bool:
        return self.exit_code is None

    @property
    def can_reach_store(self) -> bool:
        return self.is_alive and not self.is_paused and not self.is_cut_off

    @property
    def is_ready(self) -> bool:
        return self.can_reach_store and not self.call

    @property
    def join_timeout_s(self) -> float:
        """Its own ``join_timeout``, or infinity, because no rule waits for the default."""
        return float(self.options.get("join_timeout", math.inf))

    def trace_lengths(self) -> TraceLengths:
        return {path: len(lines) for path, lines in self.read_traces().items()}

    def forget_request(self) -> None:
        self.held = self.long_poll = None
        self.loses_held_reply = False

    def release_request(self) -> None:
        held, loses_reply = self.held, self.loses_held_reply
        if held is not None:
            self.forget_request()
            held.release(drop_reply=loses_reply)

    def begin_call(self, method: str, *arguments: Any) -> None:
        assert not self.call
        self.call = method.value if isinstance(method, Method) else method
        self.calls += 1
        self.result, self.gives_up_at, self.cuts_before_call = None, math.inf, self.cuts
        self.lost_replies = []
        self.has_left_for_good &= method != Method.JOIN
        if method in (Method.JOIN, Method.LEAVE, Method.SHUTDOWN):
            self.member = None
            self.abandoned_lease = "" if method == Method.JOIN else self.lease
        self.send(Invocation(self.call, arguments))

    def end_plan_of(self, call: str) -> None:
        if self.gate.plan.call == call:
            self.gate.plan = Plan()

    def count_down_to_kill(self, point: str) -> bool:
        """Note that the node has passed this point, and return whether it is to be killed now."""
        if point != self.kill_point:
            return False
        self.kill_countdown -= 1
        return self.kill_countdown == 0

    def __str__(self) -> str:
        if not self.is_alive:
            state = "was killed" if self.was_killed else "has exited"
        elif self.member is not None:
            state = f"is rank {self.member.rank} of {self.member.world} in round {self.member.version}"
        else:
            request = self.request or self.held or (self.long_poll and f"a watch of {self.long_poll.key}")
            state = f"is in {self.call}, at {request or 'no request'!s:.60}" if self.call else "is idle"
        return f"node {self.name} ({self.kind.value}) {state}"
