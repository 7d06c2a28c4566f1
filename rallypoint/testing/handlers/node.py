"""What the cluster knows of one handler's process."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.gates.faults import Plan
from rallypoint.testing.gates.injector import Strike
from rallypoint.testing.handlers.backend_calls import BackendCall
from rallypoint.testing.proxies.gate import HeldRequest
from rallypoint.testing.proxies.proxy import Exchange
from rallypoint.testing.schedule import Method
from rallypoint.testing.traces.record import Met

TraceLengths: TypeAlias = dict[Path, int]
"""The number of lines of each trace file. It places an event among the requests of a node."""


class Invocation(NamedTuple):
    """The message that makes a node call a method of its ``HandlerProcess``."""

    method: str
    arguments: tuple[Any, ...] = ()
    in_other_thread: bool = False


@dataclass(eq=False, slots=True)
class HandlerNode:
    name: str
    kind: NodeKind
    gate: Any = field(init=False)  # a ``NodeGate`` or a ``SimulatedNodeGate``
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
