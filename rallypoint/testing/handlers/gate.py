"""The gate of one node: which of its requests meet the faults of its plan, and which wait for their turn."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from rallypoint.testing.cluster import JobSpec, NodeKind
from rallypoint.testing.gates.faults import Fate, Plan, RequestFault, RequestKind, Stall
from rallypoint.testing.gates.injector import Injector, InterceptedRequest, Strike
from rallypoint.testing.gates.real import RealGate
from rallypoint.testing.gates.simulated import PORTS, GatedEtcd, SimulatedGate
from rallypoint.testing.handlers.node import HandlerNode, TraceLengths
from rallypoint.testing.proxies.gate import is_renewal
from rallypoint.testing.proxies.proxy import MEMBER_LISTS, V3_WATCH, Exchange, Predicate, ProxyFault, is_write
from rallypoint.testing.schedule import Method


class AppliedWrite(NamedTuple):
    """A write that the store has performed."""

    exchange: Exchange
    reply: bytes
    lost_at: TraceLengths | None = None
    """If the reply was lost, the lengths of the node's traces at that moment."""
    is_late: bool = False
    """Whether its sender had given up on it."""


GateEvent: TypeAlias = InterceptedRequest | AppliedWrite | Exchange | Strike | None
"""A request that waits for its turn, a write that has taken effect, a long poll that has begun, or a fault.

None says that a join has sent a request that need not wait.
"""
Report: TypeAlias = Callable[[HandlerNode, GateEvent], None]


class NodeInjector(Injector):
    """Besides the faults of its ``plan``, it holds those requests of ``next_rendezvous`` whose order matters."""

    def __init__(self, node: HandlerNode, report: Report, is_ordered: Predicate) -> None:
        Injector.__init__(self)
        self.plan = Plan()
        """A plan that names no call is for the node's heartbeats, and for what else it sends between its calls."""
        self.reply_plan = Plan()
        """These faults outlast the node's calls. They strike only requests whose order matters, in their turn."""
        self._is_ordered = is_ordered
        self.requests = 0
        """Deletions do not count, because a clean-up rightly sends many at once."""
        self._node = node
        self._report = report

    def end_faults(self) -> None:
        """Let nothing that is left of a race strike or hold the node's requests any more."""
        self.plan = Plan()
        self.release_overtaken(math.inf)

    def end_plan_of(self, call: str) -> None:
        if self.plan.call == call:
            self.plan = Plan()

    def find_plan(self, request: InterceptedRequest) -> Plan | None:
        running_call = self._node.asked or self._node.call
        renews = is_renewal(request.exchange) or request.exchange.path == "/v3/lease/keepalive"
        is_exposed = running_call == self.plan.call and not renews if self.plan.call else renews or not running_call
        return self.plan if is_exposed else None

    def has_connected(self, request: InterceptedRequest) -> bool:
        return self._node.has_joined

    def overtakes(self, exchange: Exchange) -> bool:
        return is_write(exchange) and not is_renewal(exchange)

    def let_pass(self, request: InterceptedRequest) -> None:
        node, exchange = self._node, request.exchange
        if request.kind is RequestKind.WATCH and exchange.path != V3_WATCH:
            self._report(node, exchange)
        elif node.call == Method.JOIN and not (node.asked or is_renewal(exchange)) and self._is_ordered(exchange):
            must_wait = not node.turn.runs_freely
            self._report(node, request if must_wait else None)
            if must_wait:
                return
        self.perform(request)

    def perform(self, request: InterceptedRequest) -> None:
        """Release a request whose turn has come."""
        is_exposed = self.reply_plan.faults and not request.is_abandoned and self._is_ordered(request.exchange)
        if is_exposed and (fault := self.reply_plan.take_fault(request.kind)) and fault.fate is not Fate.PASSES:
            self._inject(request, fault, self.reply_plan)
        else:
            request.release()

    def report_arrival(self, request: InterceptedRequest) -> None:
        self.requests += request.exchange.method != "DELETE"

    def report_strike(self, request: InterceptedRequest, strike: Strike) -> None:
        self._report(self._node, strike)

    def report_write(self, request: InterceptedRequest, status: int, reply: bytes, *, is_late: bool) -> None:
        if status < 300 and not is_renewal(request.exchange):
            lost_at = self._node.trace_lengths() if request.exchange.fault is ProxyFault.DROP_REPLY else None
            self._report(self._node, AppliedWrite(request.exchange, reply, lost_at, is_late))


class NodeGate(NodeInjector, RealGate):
    """The proxy between a real node and the ``store``."""

    def __init__(self, store: tuple[str, int], node: HandlerNode, report: Report, is_ordered: Predicate) -> None:
        NodeInjector.__init__(self, node, report, is_ordered)
        RealGate.__init__(self, store, self)


class SimulatedNodeGate(NodeInjector, SimulatedGate):
    """It keeps each write that our node has given up while it was held, so that ``deliver`` can let it arrive late."""

    def __init__(self, etcd: GatedEtcd, job: JobSpec, node: HandlerNode, report: Report, is_ordered: Predicate) -> None:
        NodeInjector.__init__(self, node, report, is_ordered)
        SimulatedGate.__init__(self, etcd, self, MEMBER_LISTS if job.store_members > 1 else ())
        self.can_fail_over = job.endpoints > 1 and node.kind is not NodeKind.PYTORCH_HANDLER

    def hang(self, *, everywhere: bool, lags: bool = False) -> None:
        """Stall all members, or the one in use unless another one has stalled already."""
        if everywhere or not self.stalled_ports:
            self.stall(PORTS if everywhere else [self.port_in_use], Stall.LAGS if lags else Stall.HANGS)

    def find_plan(self, request: InterceptedRequest) -> Plan | None:
        """A stalled member gives no reply anyway. If it used up the pauses of a plan, no attempt could succeed."""
        return None if self.port_in_use in self.stalled_ports else super().find_plan(request)

    def disturb_etcd(self, request: InterceptedRequest, fault: RequestFault) -> bool:
        if fault.fate is Fate.HISTORY_FORGOTTEN:
            self.etcd.clear_history()
        elif self.can_fail_over and not self.stalled_ports:
            self.hang(everywhere=False, lags=fault.fate is Fate.MEMBER_LAGS)
        else:
            return False
        return True

    def end_faults(self) -> None:
        super().end_faults()
        self.reply_losses.clear()  # Otherwise the next event of a watch could still be lost.

    def decide(self, request: InterceptedRequest) -> None:
        is_change = request.kind is RequestKind.WRITE and not is_renewal(request.exchange)
        if is_change and self._node.kind is not NodeKind.PYTORCH_HANDLER:
            self.postpone(request, math.inf)
        super().decide(request)
