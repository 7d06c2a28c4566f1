"""The simulator's etcd with a gate for each node. They offer a cluster what ``OwnEtcd`` and ``NodeGate`` do."""

from __future__ import annotations

import errno
import json
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

from rallypoint.impl.transport.etcd3_http import Answer, read_answer
from rallypoint.impl.transport.etcd_http import Node
from rallypoint.testing.calls.wire import HISTORY_EVENTS, Fate, Request, Symptom
from rallypoint.testing.calls.wire import Fault as RequestFault
from rallypoint.testing.cluster import FaultKind, JobSpec, NodeKind
from rallypoint.testing.handlers.faults import STALLS, kind_of
from rallypoint.testing.handlers.node import GateEvent, HandlerNode, Keeper, Strike
from rallypoint.testing.proxies.gate import HeldRequest, is_renewal
from rallypoint.testing.proxies.proxy import MEMBER_LISTS, Fault, Order, Predicate, is_write, parse_exchange
from rallypoint.testing.simulation.cluster import STORE_ADDRESS
from rallypoint.testing.simulation.etcd import CLUSTER_ID, EtcdServer, OldKeys, is_local_read
from rallypoint.testing.simulation.etcd_process import EtcdProcess
from rallypoint.testing.simulation.network import Network, NetworkProcess, Socket

PORT = 2379
PORTS = (PORT, 2479, 2579)
"""The endpoints of the members. They share their keys, and a gate lets one of them hang or lag for its node."""
RESTART_S = 0.6
_parse_exchange = lru_cache(1024)(parse_exchange)


class GatedEtcd(EtcdServer):
    """A simulated etcd with a gate for each node.

    ``advance`` lets the job's time pass. The cluster's own reads take none.
    """

    prefix = "/torchelastic/p2p"
    cluster_id = CLUSTER_ID
    faults = (FaultKind.STORE_RESTART, FaultKind.STORE_CLEAR_HISTORY)

    def __init__(self, network: Network, advance: Callable[[float], None]) -> None:
        super().__init__(NetworkProcess(network, "etcd", STORE_ADDRESS), PORT)
        self.gates: dict[NetworkProcess, SimulatedGate] = {}
        self._advance = advance
        self._last_reply = b""
        self.nobody = Socket(self.process, PORT)
        """Stands for the connection of a request whose sender has given up."""
        self.nobody.error, self.nobody.peer = errno.ECONNRESET, self.nobody
        self._open_all_ports()

    def get(self, key: str) -> Node | None:
        store = self.v2.store
        if (node := store.get(key)) is None:
            return None
        names = [name for name, _ in store.nodes if name.rpartition("/")[0] == key] if node.is_dir else []
        children = tuple(Node(name, None, False, 0, None) for name in names)
        return Node(key, node.value, node.is_dir, node.modified, self.v2.ttl_of(key), children=children)

    def delete(self, key: str) -> int:
        return self.v2.delete(key)

    def clear_history(self) -> None:
        self.v2.add_foreign_events(HISTORY_EVENTS)
        self.v3.add_foreign_events(HISTORY_EVENTS)

    def call(self, path: str, fields: Mapping[str, Any]) -> Answer:
        return _read_v3_response(self.v3.respond(path.removeprefix("/"), json.dumps(fields)))

    def restart(self) -> None:
        self.stop()
        for port in PORTS[1:]:
            del self.process.network.listeners[STORE_ADDRESS, port]
        self._advance(RESTART_S)
        self.start()
        self._open_all_ports()

    def perform(self, connection: Socket, method: str, target: str, body: str) -> None:
        self.gates[connection.peer.process].receive(connection, Request(method, target, body))

    def reply(self, connection: Socket, data: bytes) -> None:
        self._last_reply = data
        if connection is not self.nobody:
            self.gates[connection.peer.process].pass_on(connection, partial(super().reply, connection, data))

    def perform_now(self, connection: Socket, request: Request) -> bytes:
        """Return the reply to a write, which etcd sends after it has told the watches."""
        super().perform(connection, *request)
        return self._last_reply

    def _open_all_ports(self) -> None:
        self.process.network.listeners.update({(STORE_ADDRESS, port): self.listener for port in PORTS})


class _LaggingMember(EtcdProcess):
    """Answers the local reads of one node from old keys."""

    def __init__(self, etcd: GatedEtcd) -> None:
        self.world, self.reply_delay = etcd.world, 0.0
        self.keys = OldKeys(etcd, self)


@lru_cache(64)
def _read_v3_response(response: bytes) -> Answer:
    return read_answer(json.loads(response.partition(b"\r\n\r\n")[2]))


class _HeldRequest(HeldRequest):
    """A request at a simulated gate. No thread waits for the decision, so it takes effect at once."""

    def __init__(
        self, request: Request, connection: Socket, follow: Callable[[_HeldRequest, Fault | bytes | None], None]
    ) -> None:
        self.request = request
        self.exchange = _parse_exchange(request.method, request.target, request.body.encode())
        self.connection = connection
        self._undecided = [follow]

    @property
    def is_abandoned(self) -> bool:
        return bool(self.connection.is_closed or self.connection.error or self.connection.peer.is_closed)

    def _decide(self, decision: Fault | bytes | None) -> None:
        if self._undecided:
            self._undecided.pop()(self, decision)


class SimulatedGate(Keeper):
    """It keeps each write whose sender has given up on it, so that ``deliver`` can let it arrive late."""

    endpoint = f"{STORE_ADDRESS}:{PORT}"

    def __init__(
        self,
        etcd: GatedEtcd,
        job: JobSpec,
        process: NetworkProcess,
        node: HandlerNode,
        report: Callable[[HandlerNode, GateEvent], None],
        is_ordered: Predicate,
    ) -> None:
        super().__init__(node, report, is_ordered)
        self._etcd = etcd
        self._job = job
        self.can_fail_over = job.endpoints > 1 and node.kind is not NodeKind.PYTORCH_HANDLER
        """Whether the node knows another endpoint, because it was given one or has asked for the members."""
        self._process = process
        self._orders: list[Order] = []
        self._port_in_use = PORT
        self._stalled_ports: tuple[int, ...] = ()
        self._lagging: _LaggingMember | None = None
        self._backlog: list[Callable[[], None]] = []
        self._answered: set[HeldRequest] = set()  # with an error, although they may yet be performed
        self._losses: dict[Socket, Callable[[], object]] = {}  # What happens in place of a connection's next reply.

    def order(self, fault: Fault, when: Predicate, *, nth: int = 1, seconds: float = 0.0) -> None:
        self._orders.append(Order(fault, when, range(nth, nth + 1), seconds))

    def cut(self) -> None:
        for file in list(self._process.files):
            if isinstance(file, Socket):
                file.reset()

    def refuse(self) -> None:
        if self._rejects not in self._process.network.firewalls:
            self._process.network.add_firewall(self._rejects)

    def admit(self) -> None:
        """End a refusal or a stall. An endpoint that has stalled catches up on its requests and replies."""
        if self._rejects in self._process.network.firewalls:
            self._process.network.remove_firewall(self._rejects)
        backlog, self._backlog, self._stalled_ports, self._lagging = self._backlog, [], (), None
        for catch_up in backlog:
            catch_up()

    def hang(self, *, everywhere: bool, lags: bool = False) -> None:
        """Stall all members, or the one in use unless another one has stalled already."""
        if everywhere or not self._stalled_ports:
            self._stalled_ports = PORTS if everywhere else (self._port_in_use,)
            self._lagging = _LaggingMember(self._etcd) if lags else None

    def pass_on(self, connection: Socket, send: Callable[[], None]) -> None:
        if connection.port in self._stalled_ports:
            self._backlog.append(partial(self.pass_on, connection, send))
        else:
            self._losses.get(connection, send)()

    def receive(self, connection: Socket, request: Request) -> None:
        self._node.requests += request.method != "DELETE"
        is_stalled = connection.port in self._stalled_ports
        if is_stalled and not self._lagging:
            self._backlog.append(partial(self._receive_after_hang, connection, request))
            return
        self._port_in_use = connection.port
        exchange = _parse_exchange(request.method, request.target, request.body.encode())
        order = next((order for order in self._orders if order.picks(exchange)), None)
        held = _HeldRequest(request, connection, partial(self._follow_decision, order))
        if is_stalled and self._lagging and is_local_read(*request):
            self._lagging.keys.serve(connection, *request)
        elif held.exchange.path in MEMBER_LISTS and self._job.store_members > 1:
            connection.transmit(self._etcd.list_members(request.target, (f"{STORE_ADDRESS}:{it}" for it in PORTS)))
            self.can_fail_over = True
        elif is_renewal(held.exchange) and (self.plan.call or not self.plan.faults):
            self._etcd.perform_now(connection, request)
        else:
            if is_write(held.exchange) and self._node.kind is not NodeKind.PYTORCH_HANDLER:
                self._late[held] = math.inf
            self.decide(held)

    def _receive_after_hang(self, connection: Socket, request: Request) -> None:
        held = _HeldRequest(request, connection, lambda *_: None)
        if not held.is_abandoned:
            self.receive(connection, request)
        elif kind_of(held.exchange) != "watch" and held.exchange.path not in MEMBER_LISTS:
            self._arrive_late(held)

    def _strike(self, held: HeldRequest, fault: RequestFault) -> None:
        assert isinstance(held, _HeldRequest)
        if fault.fate is Fate.HISTORY_FORGOTTEN:
            self._etcd.clear_history()
            self._report(self._node, Strike(fault, is_slow=False))
        elif fault.fate in STALLS and self.can_fail_over and not self._stalled_ports:
            self._late.pop(held, None)
            self._port_in_use = held.connection.port
            self.hang(everywhere=False, lags=fault.fate is Fate.MEMBER_LAGS)
            self._report(self._node, Strike(fault, is_slow=True))
            self.receive(held.connection, held.request)
            return
        super()._strike(held, fault)

    def _lose_request(self, held: HeldRequest) -> None:
        assert isinstance(held, _HeldRequest)
        if self.plan.symptom is Symptom.RESET:
            held.refuse()
        elif self.plan.symptom.is_reply:
            held.connection.transmit(held.request.timeout_reply(self.plan.symptom))
            self._answered.add(held)

    def _lose_reply(self, held: HeldRequest) -> None:
        assert isinstance(held, _HeldRequest)
        connection, symptom = held.connection, self.plan.symptom
        is_silent = symptom is Symptom.SILENCE

        def lose() -> None:
            if is_silent:
                self._report(self._node, Strike(RequestFault(kind_of(held.exchange), Fate.LOST), is_slow=True))
            elif symptom.is_reply and kind_of(held.exchange) != "watch":
                del self._losses[connection]
                connection.transmit(held.request.timeout_reply(symptom))
            else:
                connection.reset()

        if kind_of(held.exchange) == "watch":
            self._admit(held)
        self._losses[connection] = lose
        held.release(drop_reply=True)

    def _follow_decision(self, order: Order | None, held: _HeldRequest, decision: Fault | bytes | None) -> None:
        decision, connection = decision or (order.fault if order else None), held.connection
        if isinstance(decision, bytes):
            connection.transmit(decision)
        elif decision is Fault.DROP_REQUEST or held.is_abandoned:
            connection.reset()
        else:
            self._late.pop(held, None)
            if decision is Fault.DROP_REPLY:
                self._losses.setdefault(connection, connection.reset)
            connection.next_delay += order.seconds if order else 0
            reply = self._etcd.perform_now(connection, held.request)
            if is_write(held.exchange):
                self.report_reply(replace(held.exchange, fault=decision), _status_of(reply), reply)
                if self.plan.call:  # A late write does most harm right after the one that has overtaken it.
                    self.deliver(only_due=True)

    def _is_abandoned(self, held: HeldRequest) -> bool:
        return isinstance(held, _HeldRequest) and (held.is_abandoned or held in self._answered)

    def _perform_without_sender(self, held: HeldRequest) -> tuple[int, bytes]:
        assert isinstance(held, _HeldRequest)
        reply = self._etcd.perform_now(self._etcd.nobody, held.request)
        return _status_of(reply), reply

    def _rejects(self, client: str, server: str, port: int) -> bool:
        return client == self._process.address


def _status_of(reply: bytes) -> int:
    return int(reply.split(b" ", 2)[1])
