"""What happens to the requests of a call on their way to etcd.

Each call comes with a list of faults, such as ``["write: reply lost", "next: held for 1 step"]``. The first one waits
for the call's next request of the named kind, and then the second one takes its turn. While a request is held, the
state machine goes on with other steps. So any call can happen between any two requests of another.
"""

from __future__ import annotations

import json
import math
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from typing import Any, NamedTuple

from rallypoint.testing.linearizability import Operation

RECOVERY_S = 12.0
"""After this time a client has got over a fault. It may have to give up a silent watch, and then a silent read."""
ATTEMPT_S = 5.0
"""After this time a client gives up one request."""
HISTORY_EVENTS = 1000
MAX_BURST, MAX_REQUESTS_PER_S = 100, 30
"""A client that sends more floods etcd. One that must poll does so five times a second, with a few requests each."""
UNNOTICED_DELAY_S = 0.4
SETTLING_S = 0.7
"""A call that has not gone on within this time is waiting for something."""


class Fate(Enum):
    PASSES = "passes"
    HELD = "held"
    LOST = "lost"
    REPLY_LOST = "reply lost"
    LATE = "late"
    """Its sender takes it for lost, and yet it arrives."""
    MEMBER_HANGS = "member hangs"
    """The member begins to hang just as the request reaches it."""
    MEMBER_LAGS = "member lags"
    """From this request on, the member passes requests on, but applies none."""
    HISTORY_FORGOTTEN = "history forgotten"
    """Others write so often just before the request that etcd forgets all earlier events."""


class Symptom(Enum):
    """What a client sees in place of a reply."""

    RESET = "reset"
    SILENCE = "silence"
    ERROR = "error"
    NO_LEADER = "no leader"
    BAD_GATEWAY = "bad gateway"
    NOT_FOUND = "not found"
    """A proxy has lost its route to etcd."""
    REDIRECT = "redirect"
    FOREIGN = "foreign page"
    CUT_OFF = "cut off"
    """The reply reports a success, but its body ends early."""
    ANY = "any"
    """Each loss has one of the other symptoms."""

    @property
    def is_reply(self) -> bool:
        return self not in (Symptom.RESET, Symptom.SILENCE)

    def choose(self, random: Random, *, has_connected: bool) -> Symptom:
        """Return the symptom of one loss. A client rightly gives up if its very first reply is "not found"."""
        symptom = random.choice([it for it in Symptom if it is not Symptom.ANY]) if self is Symptom.ANY else self
        return Symptom.BAD_GATEWAY if symptom is Symptom.NOT_FOUND and not has_connected else symptom


class Stall(Enum):
    """How a member of etcd fails to serve."""

    HANGS = "hangs"
    LAGS = "lags"
    IS_DOWN = "is down"


class Fault(NamedTuple):
    target: str
    """The kind of request that it waits for, or "next" for any."""
    fate: Fate
    amount: int = 0
    """For how many steps it is held, how many requests overtake it, or for how many seconds the member hangs."""

    def __str__(self) -> str:
        units = {Fate.HELD: " for {} step", Fate.LATE: " by {} request", Fate.MEMBER_HANGS: " for {} second"}
        amount = units[self.fate].format(self.amount) + "s" * (self.amount > 1) if self.amount else ""
        return f"{self.target}: {self.fate.value}{amount}"


FAULTS = {
    str(fault): fault
    for target in ("next", "write", "watch")
    for fault in (
        *(Fault(target, fate) for fate in (Fate.PASSES, Fate.LOST, Fate.REPLY_LOST, Fate.HISTORY_FORGOTTEN)),
        *(Fault(target, Fate.HELD, steps) for steps in (1, 2, 4)),
        *(Fault(target, Fate.LATE, requests) for requests in (1, 2, 3, 5, 10, 30)),
        *(Fault(target, Fate.MEMBER_HANGS, seconds) for seconds in (7, 40)),
    )
}
"""All faults, by the texts that stories use."""


class Request(NamedTuple):
    method: str
    target: str
    body: str = ""

    @property
    def kind(self) -> str:
        if self.target == "/v3/watch" or "wait=true" in self.target:
            return "watch"
        is_v3_read = self.target == "/v3/kv/range" or (self.target == "/v3/kv/txn" and "request_put" not in self.body)
        return "read" if self.method == "GET" or is_v3_read else "write"

    def timeout_reply(self, symptom: Symptom = Symptom.ERROR) -> bytes:
        """Return what etcd or a proxy answers in place of the result. The request may still be committed."""
        is_v3 = self.target.startswith("/v3/")
        reason = f"etcdserver: {'no leader' if symptom is Symptom.NO_LEADER else 'request timed out'}"
        v2_error = 500, json.dumps({"errorCode": 300, "message": "Raft Internal Error", "cause": reason, "index": 0})
        v3_error = 503, json.dumps({"error": reason, "code": 14, "message": reason})
        status, body = {
            Symptom.BAD_GATEWAY: (502, "Bad Gateway"),
            Symptom.NOT_FOUND: (404, "404 page not found"),
            Symptom.REDIRECT: (307, ""),
            Symptom.FOREIGN: (200, '{"status": "under maintenance"}'),
            Symptom.CUT_OFF: (200, '{"header": {"revision": "1' if is_v3 else '{"action": "get", "node": {"key": "/'),
        }.get(symptom, v3_error if is_v3 else v2_error)
        return f"HTTP/1.1 {status} -\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


@dataclass(eq=False)
class Call:
    """One call of a public method, and what has become of it."""

    client: str
    method: str
    arguments: tuple[Any, ...]
    faults: deque[Fault] = field(default_factory=deque)
    """Those that have not struck yet."""
    start: float = math.inf
    end: float = math.inf
    result: Any = None
    error: Exception | None = None
    struck: list[str] = field(default_factory=list)
    busy_until: float = 0.0
    """Until then, it may still be reacting to its start or to a fault."""
    symptom: Symptom = Symptom.RESET
    """That of its latest loss."""
    requests: list[Request] = field(default_factory=list)
    unanswered: list[Request] = field(default_factory=list)
    """The requests whose replies it may have missed."""
    late: list[Request] = field(default_factory=list)
    """Those of them that may have arrived after it had given them up."""
    foreign_events: range = range(0)
    """The numbers of the writes that other users of etcd have made during the call."""

    @property
    def has_ended(self) -> bool:
        return self.end < math.inf

    def as_operation(self, apply: Callable[[Any], Iterable[Hashable]], **fields: Any) -> Operation:
        """Return an operation that takes effect during this call. If the call has raised, it may be later, or never."""
        return Operation(self.start, None if self.error else self.end, apply, text=str(self), **fields)

    def __str__(self) -> str:
        outcome = f"raises {self.error!r}" if self.error else f"-> {self.result!r}" if self.has_ended else "goes on"
        faults = f"  [{', '.join(self.struck)}]" if self.struck else ""
        return f"{self.client}.{self.method}({', '.join(map(repr, self.arguments))}) {outcome}{faults}"


class _Disturbance(NamedTuple):
    client: str | None
    """None stands for all clients."""
    start: float
    end: float
    recovery_s: float


@dataclass(eq=False)
class _Held:
    call: Call
    request: Request
    since: float
    steps_left: int
    release: Callable[[], object]


@dataclass(eq=False)
class _Late:
    call: Call
    request: Request
    overtakers_left: int
    refused_at: int = -1
    """The revision at which etcd has last refused it."""


class Testbed(ABC):
    """An etcd, and clients whose requests go through a ``Wire``. The client ``OBSERVER`` reaches etcd directly."""

    OBSERVER = "observer"
    prompt_s: float
    """An undisturbed call takes no longer than this."""
    is_simulated: bool
    """Then waiting costs nothing, and it is known to which of a client's threads a request belongs."""

    def __init__(self, members: int, symptom: Symptom, seed: int = 0) -> None:
        self.members = members
        self.wire = Wire(self, symptom, seed)

    @property
    @abstractmethod
    def now(self) -> float:
        """The seconds since it was started."""

    @abstractmethod
    def module(self, name: str) -> Any:
        """Import a module for the clients."""

    @abstractmethod
    def endpoints(self, client: str, first_member: int | None) -> list[str]:
        """Return a client's HOST:PORT of each member, or with None a way to etcd that bypasses the wire."""

    @abstractmethod
    def start_thread(self, call: Call, body: Callable[[], None]) -> None:
        """Start a thread of the call's client."""

    @abstractmethod
    def run_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Let at most so much time pass. The condition changes only when a call ends or a request is held."""

    @abstractmethod
    def send(self, request: Request) -> None:
        """Let etcd carry out a request at once."""

    @abstractmethod
    def revision(self) -> int:
        """Return a number that grows with each write to etcd."""

    @abstractmethod
    def add_foreign_events(self, count: int) -> None:
        """Let other users of etcd write so many times, and compact the history of the v3 API."""

    @abstractmethod
    def stall_member(self, member: int, how: Stall, seconds: float) -> None:
        """Stall a member from now on, and let any other one recover. Member 0 is the first leader."""

    @abstractmethod
    def is_stalled(self, member: int) -> bool:
        """Return whether a request to this member may get no reply."""

    @abstractmethod
    def recover_members(self) -> None: ...

    @abstractmethod
    def break_connections(self) -> None: ...

    @abstractmethod
    def close(self) -> None: ...


class Wire:
    """Decides about each request, keeps those that are held or late, and remembers who was disturbed."""

    def __init__(self, testbed: Testbed, symptom: Symptom, seed: int = 0) -> None:
        self.symptom = symptom
        self.foreign_events = 0
        self.connected: set[str] = set()
        """The clients that are known to have had a reply of etcd."""
        self._random = Random(seed)
        self._testbed = testbed
        self._delivering = threading.Lock()
        self._held: list[_Held] = []
        self._released: dict[Call, float] = {}
        """Since when each request had been held, in case it is held again."""
        self._late: list[_Late] = []
        self._disturbances: list[_Disturbance] = []

    def decide(self, call: Call, request: Request, member: int, release: Callable[[], object]) -> Fate:
        """Return the fate of a request to this member. If it is held, ask again after ``release``."""
        self.deliver_late_requests()
        since = self._released.pop(call, self._testbed.now)
        call.requests.append(request)
        fault = Fault("next", Fate.PASSES)
        if call.faults and call.faults[0].target in ("next", request.kind) and not call.has_ended:
            fault = call.faults.popleft()
            call.struck.append(str(fault._replace(target=request.kind)))
        if fault.fate is Fate.HELD:
            self._held.append(_Held(call, request, since, fault.amount, release))
            return fault.fate
        if fault.fate is Fate.MEMBER_HANGS:
            self.stall_member(member, Stall.HANGS, fault.amount)
            self.expect_activity(call, ATTEMPT_S)
            fault = fault._replace(fate=Fate.PASSES)
        elif fault.fate is Fate.HISTORY_FORGOTTEN:
            self.add_foreign_events(HISTORY_EVENTS)
            fault = fault._replace(fate=Fate.PASSES)
        for late in self._late:
            late.overtakers_left -= 1
        if fault.fate is not Fate.PASSES:
            call.symptom = self.symptom.choose(self._random, has_connected=call.client in self.connected)
            call.struck += [call.symptom.value] * (call.symptom is not self.symptom)
            silence_s = ATTEMPT_S * (call.symptom is Symptom.SILENCE)
            self.disturb(call.client, silence_s)
            self.expect_activity(call, silence_s)
            call.unanswered.append(request)
        if fault.fate is Fate.LATE and request.kind == "write":
            self._late.append(_Late(call, request, fault.amount))
            call.late.append(request)
        elif fault.fate is not Fate.LOST and self._testbed.is_stalled(member):
            call.unanswered.append(request)
            call.late.append(request)
        return fault.fate

    def deliver_late_requests(self, *, are_all_due: bool = False) -> None:
        """Deliver each late request that is due and that changes something.

        A request that etcd refuses leaves no trace, so it might as well be still on its way, and is tried again. That
        way it arrives at a moment at which it matters, if there is one.
        """
        with self._delivering:
            for late in [late for late in self._late if are_all_due or late.overtakers_left <= 0]:
                if (before := self._testbed.revision()) != late.refused_at:
                    self._testbed.send(late.request)
                    late.refused_at = before
                    if self._testbed.revision() != before:
                        self._late.remove(late)
                        late.call.struck.append(f"it arrives at {self._testbed.now:.3f}")

    def is_held(self, call: Call) -> bool:
        return any(held.call is call for held in self._held)

    def release_request(self, *, are_all_due: bool = False) -> bool:
        """Release the held request that is due first, and return whether there was one."""
        held = next((held for held in self._held if are_all_due or held.steps_left < 0), None)
        if held is None:
            return False
        self._held.remove(held)
        now = self._testbed.now
        recovery_s = RECOVERY_S if now - held.since > UNNOTICED_DELAY_S else now - held.since
        self._disturbances.append(_Disturbance(held.call.client, held.since, now, recovery_s))
        if now - held.since > ATTEMPT_S - UNNOTICED_DELAY_S:
            held.call.unanswered.append(held.request)
            held.call.late.append(held.request)
        self.expect_activity(held.call)
        self._released[held.call] = held.since
        held.release()
        return True

    def break_connections(self, running: Iterable[Call]) -> None:
        """Reset all connections. A request that is held becomes a late one."""
        self.disturb(None)
        for call in running:
            self.expect_activity(call)
            call.unanswered += call.requests[-1:]
            call.late += call.requests[-1:]
        self._testbed.break_connections()

    def add_foreign_events(self, count: int) -> None:
        self.foreign_events += count
        self._testbed.add_foreign_events(count)

    def stall_member(self, member: int, how: Stall, seconds: float) -> None:
        """Of three members the other two go on, so that no call may wait for this one to recover."""
        self._testbed.stall_member(member, how, seconds)
        self.disturb(None, seconds, RECOVERY_S + seconds * (self._testbed.members == 1))

    def count_step(self) -> None:
        for held in self._held:
            held.steps_left -= 1

    def expect_activity(self, call: Call, after_s: float = 0.0) -> None:
        call.busy_until = max(call.busy_until, self._testbed.now + after_s + SETTLING_S)

    def disturb(self, client: str | None, seconds: float = 0.0, recovery_s: float = RECOVERY_S) -> None:
        """Note a fault that lasts for so many seconds. It may delay a call by ``recovery_s``, but not for as long."""
        now = self._testbed.now
        self._disturbances.append(_Disturbance(client, now, now + seconds, recovery_s))

    def find_recovery(self, call: Call) -> float:
        """Return the time from which no fault excuses a delay of this call."""
        met = [it for it in self._disturbances if it.start <= call.end and call.start <= it.end]
        ends = (max(call.start, it.start) + it.recovery_s for it in met if it.client in (None, call.client))
        return max(ends, default=call.start)
