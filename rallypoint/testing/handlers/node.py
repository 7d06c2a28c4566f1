"""What the test knows of one handler's process. Only the node's own methods change that."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from rallypoint.testing.cluster import FaultKind, NodeKind
from rallypoint.testing.gates.injector import InterceptedRequest
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.backend_calls import BackendCall
from rallypoint.testing.handlers.margins import HANG_LAG_S, RETRY_LAG_S
from rallypoint.testing.proxies.proxy import Exchange
from rallypoint.testing.schedule import Method

TraceLengths: TypeAlias = dict[Path, int]
"""The number of lines of each trace file. It places an event among the requests of a node."""
CUTS = (FaultKind.CUT_STORE, FaultKind.HANG_STORE)
ENDPOINT_FAULTS = (FaultKind.HANG_ENDPOINT, FaultKind.LAG_ENDPOINT)
RESTARTS = (FaultKind.STORE_RESTART, FaultKind.STORE_KILL_LEADER)


class NodeHost(NamedTuple):
    """Where a node runs, and how the test reaches it."""

    address: str
    pid: int
    gate: Any
    send: Callable[[Any], object]
    signal: Callable[[int], object]
    reap: Callable[[], int]  # It ends the process if that still runs, and returns its exit code.
    read_traces: Callable[[], Mapping[Path, list[str]]]


@dataclass(slots=True)
class Turn:
    """Where a node's ``next_rendezvous`` stands. Unless it runs freely, each of its requests waits for its turn."""

    perform: Callable[[InterceptedRequest], object] = InterceptedRequest.release
    runs_freely: bool = False
    held: InterceptedRequest | None = None
    held_since: float = 0.0
    long_poll: Exchange | None = None

    def hold(self, request: InterceptedRequest, now: float) -> None:
        self.held, self.held_since, self.long_poll = request, now, None

    def watch(self, long_poll: Exchange | None) -> None:
        self.long_poll = long_poll

    def forget(self) -> None:
        self.held = self.long_poll = None

    def release(self) -> None:
        if (held := self.held) is not None:
            self.forget()
            self.perform(held)

    def run_freely(self) -> None:
        self.runs_freely = True
        self.release()

    def take_turns(self) -> None:
        self.runs_freely = False


@dataclass(eq=False, slots=True)
class HandlerNode:
    """The fields below ``turn`` sum up the node's events so far. The history has the events themselves."""

    name: str
    kind: NodeKind
    host: NodeHost = field(init=False)
    turn: Turn = field(default_factory=Turn)

    running: tuple[on.Began, ...] = ()
    join: on.Began | None = None  # its latest call of ``next_rendezvous``
    last: on.Ended | None = None  # the latest call that its main thread has completed
    member: on.Joined | None = None  # It is None again when the node joins anew, leaves or dies.
    has_joined: bool = False
    lease: str = ""
    has_renewed: bool = False  # whether it has renewed its lease since it joined
    is_recovering: bool = False  # whether a fault has struck it since it last renewed its lease
    exit_code: int | None = None
    faults: dict[FaultKind, float] = field(default_factory=dict)  # those that last, each with its beginning
    cuts: int = 0  # how often it has lost a connection or a message
    troubled_until: float = 0.0  # Until then, it may still be getting over a fault of a request.

    request: Any = None  # the model's request that has no reply yet
    identity: str = ""  # that of its latest attempt to join
    deviation: str = ""  # the first one from the model of its calls
    backend_calls: dict[int, BackendCall] = field(default_factory=dict)  # of PyTorch's handler to our backend

    def start_on(self, host: NodeHost) -> None:
        self.host, self.turn = host, Turn(host.gate.perform)

    def note_progress(self, what: str, value: Any) -> None:
        """Take a report of the process that concerns no promise, and so is no event."""
        match what:
            case "request":
                self.request = value
            case "identity":
                self.identity = value
            case "deviation":
                self.deviation = self.deviation or f"node {self.name}: {value}"
            case "backend call":
                self.backend_calls.update([value])

    def note(self, event: on.HandlerEvent) -> None:
        match event:
            case on.Began():
                self.running += (event,)
                self.join = event if event.method == Method.JOIN else self.join
                self.member = None if event.method in on.DEPARTURES else self.member
            case on.Ended() if event.call in self.running:
                self.running = tuple(call for call in self.running if call is not event.call)
                self.last = event if event.call.thread is on.CallingThread.MAIN else self.last
            case on.Joined():
                self.member, self.has_joined, self.has_renewed = event, True, False
            case on.Wrote() if event.lease:
                self.lease = event.lease
            case on.Renewed():
                self.has_renewed, self.is_recovering = True, False
            case on.Exited():
                self.exit_code, self.running, self.member = event.code, (), None
            case on.Injected() if not (event.fault.kind is FaultKind.KILL and event.fault.at_request):
                self._note_fault(event.fault.kind, event.time)
            case on.Recovered():
                ended = (FaultKind.PAUSE,) if event.kind is FaultKind.PAUSE else (*CUTS, *ENDPOINT_FAULTS)
                self.faults = {kind: since for kind, since in self.faults.items() if kind not in ended}
                self.is_recovering = True
            case on.Struck() if event.is_stall:
                self._note_fault(FaultKind.HANG_ENDPOINT, event.time)
                self.troubled_until = max(self.troubled_until, event.time + HANG_LAG_S)
            case on.Struck() if event.is_lost:
                self.cuts, self.is_recovering = self.cuts + 1, True
                lag_s = HANG_LAG_S if event.is_slow else RETRY_LAG_S
                self.troubled_until = max(self.troubled_until, event.time + lag_s)
            case on.Delayed() if event.is_overtaken:
                self.troubled_until = max(self.troubled_until, event.time + min(HANG_LAG_S, event.seconds))
                self.is_recovering = True

    def _note_fault(self, kind: FaultKind, now: float) -> None:
        if kind in (FaultKind.KILL, FaultKind.PAUSE, *CUTS, *ENDPOINT_FAULTS):
            self.faults.setdefault(kind, now)
        self.cuts += kind in (FaultKind.RESET, FaultKind.LOSE_REQUEST, *CUTS, *ENDPOINT_FAULTS)
        self.is_recovering |= kind in RESTARTS

    def running_in(self, thread: on.CallingThread) -> on.Began | None:
        return next((call for call in self.running if call.thread is thread), None) if self.running else None

    @property
    def call(self) -> str:
        """The method that runs in the main thread, if any."""
        return call.method if (call := self.running_in(on.CallingThread.MAIN)) else ""

    @property
    def asked(self) -> str:
        """The method that runs in the second thread, if any."""
        return call.method if (call := self.running_in(on.CallingThread.SECOND)) else ""

    @property
    def keeps_renewing(self) -> bool:
        return self.has_renewed and not self.is_recovering

    @property
    def is_told_to_join(self) -> bool:
        last = self.last
        return last is not None and last.call.method == Method.COUNT_WAITING and not last.error and last.outcome > 0

    @property
    def gate(self) -> Any:
        return self.host.gate

    @property
    def is_ours(self) -> bool:
        return self.kind is NodeKind.HANDLER

    @property
    def is_foreign(self) -> bool:
        return self.kind is NodeKind.FOREIGN_HANDLER

    @property
    def is_alive(self) -> bool:
        return self.exit_code is None

    @property
    def is_paused(self) -> bool:
        return FaultKind.PAUSE in self.faults

    @property
    def is_cut_off(self) -> bool:
        return not self.faults.keys().isdisjoint(CUTS)

    @property
    def cut_off_at(self) -> float:
        return min(self.faults.get(kind, math.inf) for kind in CUTS)

    @property
    def has_hanging_endpoint(self) -> bool:
        return not self.faults.keys().isdisjoint(ENDPOINT_FAULTS)

    @property
    def can_reach_store(self) -> bool:
        return self.is_alive and not (self.faults and (self.is_paused or self.is_cut_off))

    @property
    def is_ready(self) -> bool:
        return self.can_reach_store and not self.call

    def trace_lengths(self) -> TraceLengths:
        return {path: len(lines) for path, lines in self.host.read_traces().items()}

    def __str__(self) -> str:
        if not self.is_alive:
            state = "was killed" if FaultKind.KILL in self.faults else "has exited"
        elif self.member is not None:
            state = f"is rank {self.member.rank} of {self.member.world_size} in round {self.member.round}"
        else:
            request = (
                self.request or self.turn.held or (self.turn.long_poll and f"a watch of {self.turn.long_poll.key}")
            )
            place = "" if self.is_foreign else f", at {request or 'no request'!s:.60}"
            state = f"is in {self.call}{place}" if self.call else "is idle"
        return f"node {self.name} ({self.kind.value}) {state}"
