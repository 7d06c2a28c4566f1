"""Decides about each request that a gate has intercepted, and reports what has really happened."""

from __future__ import annotations

import math
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial

from rallypoint.testing.gates.faults import LOSSES, STALLS, Fate, Plan, RequestFault, RequestKind, Symptom
from rallypoint.testing.proxies.gate import HeldRequest
from rallypoint.testing.proxies.proxy import MEMBER_LISTS, Exchange

_SUCCEEDED = re.compile(rb'"succeeded": ?true')


class InterceptedRequest(HeldRequest, ABC):
    """A request at a gate, and what the simulator or a proxy can do to it."""

    endpoint: str
    """The address to which the client has sent it."""
    origin: object
    """The simulated connection or the real proxy through which it has come."""
    has_failed = False
    """Whether its sender has been told that it has failed."""

    @cached_property
    def kind(self) -> RequestKind:
        return RequestKind.of(self.exchange)

    @property
    @abstractmethod
    def is_abandoned(self) -> bool:
        """Whether its sender has given up on it."""

    @abstractmethod
    def arrive(self) -> None:
        """Let it reach its member of etcd, and so the injector, unless that member hangs."""

    @abstractmethod
    def lose_reply(self, symptom: Symptom, on_loss: Callable[[], None]) -> None:
        """Let etcd perform it, and show the symptom in place of the reply."""

    @abstractmethod
    def delay_reply(self, seconds: float) -> None:
        """Let etcd perform it now, and send the reply later."""

    @abstractmethod
    def perform_without_sender(self) -> tuple[int, bytes]:
        """Let etcd perform it, and return the status and the reply."""

    def fail(self, symptom: Symptom) -> None:
        """Show the symptom to its sender. etcd does not see the request."""
        self.has_failed = symptom is not Symptom.SILENCE
        if symptom.is_reply:
            self.answer(*symptom.reply_to(self.exchange))
        elif self.has_failed:
            self.refuse()


@dataclass(frozen=True, slots=True)
class Strike:
    """A fault has taken effect. One whose request never comes, or that cannot be injected, is not reported."""

    fault: RequestFault
    """Its target is the kind of the request."""
    plan: Plan
    symptom: Symptom | None = None
    """What the client has seen of a loss."""

    def __str__(self) -> str:
        return f"{self.fault} ({self.symptom.value})" if self.symptom else str(self.fault)

    @property
    def kinds(self) -> tuple[Fate | Symptom, ...]:
        return (self.fault.fate, self.symptom) if self.symptom else (self.fault.fate,)

    @property
    def is_slow(self) -> bool:
        """Whether the client finds out only when its request times out."""
        return self.symptom is Symptom.SILENCE or self.fault.fate in STALLS


class Injector(ABC):
    """Applies plans of faults to the requests of some clients. It keeps the requests that are held or late.

    A subclass says which plan a request belongs to, and records the reports. On a real etcd, the threads of the proxies
    call its methods.
    """

    def __init__(self) -> None:
        self.overtaken: dict[InterceptedRequest, float] = {}
        """The requests that are held while other calls go on, and for how many more steps."""
        self._late: dict[InterceptedRequest, float] = {}  # Each write is due when ``_overtakers`` reaches its number.
        self._overtakers = 0
        self._delivering = threading.RLock()

    @abstractmethod
    def find_plan(self, request: InterceptedRequest) -> Plan | None:
        """Return the plan whose faults may strike the request."""

    @abstractmethod
    def has_connected(self, request: InterceptedRequest) -> bool:
        """Return whether the sender is known to have had a reply of etcd."""

    @abstractmethod
    def overtakes(self, exchange: Exchange) -> bool:
        """Return whether the request counts among those by which a write is late."""

    @abstractmethod
    def let_pass(self, request: InterceptedRequest) -> None:
        """Release a request that no fault has struck, now or later."""

    @abstractmethod
    def report_arrival(self, request: InterceptedRequest) -> None:
        """A request has reached its member. One that was held arrives again."""

    @abstractmethod
    def report_strike(self, request: InterceptedRequest, strike: Strike) -> None: ...

    @abstractmethod
    def report_write(self, request: InterceptedRequest, status: int, reply: bytes, *, is_late: bool) -> None:
        """The store has answered a write. One whose sender had given up on it is reported only if it is accepted."""

    def disturb_etcd(self, request: InterceptedRequest, fault: RequestFault) -> bool:
        """Stall the request's member, or clear etcd's history. Return whether that was possible."""
        return False

    def decide(self, request: InterceptedRequest) -> None:
        if request.exchange.path == "/v2/machines":  # The true answer would let the client go around the gate.
            request.answer("200 OK", f"http://{request.endpoint}")
        elif request.exchange.path in (*MEMBER_LISTS, "/health"):
            request.answer("404 Not Found", "")
        elif (plan := self.find_plan(request)) and plan.faults and (fault := plan.take_fault(request.kind)):
            self._inject(request, fault, plan)
        else:
            self.let_pass(request)

    def release_overtaken(self, steps: float) -> bool:
        """Let so many steps pass, and return whether a request has been released. The next fault may strike it."""
        due = [request for request, steps_left in list(self.overtaken.items()) if steps > steps_left]
        for request in list(self.overtaken):
            self.overtaken[request] -= 1
        for request in due:
            del self.overtaken[request]
            request.arrive()
        return bool(due)

    def postpone(self, request: InterceptedRequest, overtakers: float) -> None:
        """Keep a write, so that it can arrive after so many other requests if its sender gives up on it."""
        self._late[request] = self._overtakers + overtakers

    def drop_late_creations(self) -> None:
        self._late = {it: due for it, due in self._late.items() if it.exchange.form.get("prevExist") != "false"}

    def deliver(self, *, only_due: bool) -> int:
        """Let the store perform the writes whose sender has given up on them, and return their number.

        A write that the store refuses leaves no trace, so it might as well be still on its way. With ``only_due`` it
        stays, and so it arrives at a moment at which it matters, if there is one.
        """
        limit, count = self._overtakers if only_due else math.inf, 0
        with self._delivering:
            for request in [it for it, due in list(self._late.items()) if due <= limit and it.is_abandoned]:
                if self.perform_late(request) or not only_due:
                    self._late.pop(request, None)
                    count += 1
        return count

    def perform_late(self, request: InterceptedRequest) -> bool:
        """Let the store perform a request whose sender has given up on it, and return whether it is accepted."""
        status, reply = request.perform_without_sender()
        is_accepted = status < 300 and (request.exchange.path != "/v3/kv/txn" or bool(_SUCCEEDED.search(reply)))
        if is_accepted and request.kind is RequestKind.WRITE:
            self._late.pop(request, None)
            self.report_write(request, status, reply, is_late=True)
        return is_accepted

    def note_performed(self, request: InterceptedRequest, status: int, reply: bytes) -> None:
        """The store has performed a request while its sender was waiting. A gate calls this."""
        self._late.pop(request, None)
        is_write = request.kind is RequestKind.WRITE
        if is_write:
            self.report_write(request, status, reply, is_late=False)
        if self.overtakes(request.exchange):
            self._overtakers += 1
            may_be_accepted = is_write or self._overtakers in list(self._late.values())
            if may_be_accepted and (plan := self.find_plan(request)) and plan.call:
                self.deliver(only_due=True)  # A late write does most harm right after the request that overtakes it.

    def _inject(self, request: InterceptedRequest, fault: RequestFault, plan: Plan) -> None:
        if fault.fate in LOSSES:
            self._lose(request, Strike(fault, plan, plan.choose_symptom(has_connected=self.has_connected(request))))
        elif fault.fate is Fate.HELD:
            self.overtaken[request] = fault.amount
            self.report_strike(request, Strike(fault, plan))
        elif fault.fate is Fate.REPLY_DELAYED:
            self.report_strike(request, Strike(fault, plan))
            request.delay_reply(fault.amount)
        elif fault.fate is not Fate.PASSES and self.disturb_etcd(request, fault):
            self.report_strike(request, Strike(fault, plan))
            if fault.fate in STALLS:
                request.arrive()
            else:
                self.let_pass(request)
        else:
            self.let_pass(request)

    def _lose(self, request: InterceptedRequest, strike: Strike) -> None:
        assert strike.symptom is not None
        if strike.fault.fate is Fate.REPLY_LOST:
            has_begun = request.kind is RequestKind.WATCH and strike.symptom.is_reply  # No other reply can follow then.
            symptom = Symptom.RESET if has_begun else strike.symptom
            request.lose_reply(symptom, partial(self.report_strike, request, replace(strike, symptom=symptom)))
            return
        self._late.pop(request, None)
        if strike.fault.fate is Fate.LATE:
            self.postpone(request, strike.fault.amount)
        self.report_strike(request, strike)
        request.fail(strike.symptom)
