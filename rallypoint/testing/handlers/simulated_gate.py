"""The simulator's etcd with a gate for each node. They offer a cluster what ``OwnEtcd`` and ``NodeGate`` do."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

from rallypoint.impl.transport.etcd3_http import Answer, read_answer
from rallypoint.impl.transport.etcd_http import Node
from rallypoint.live.proxies.gate import HeldRequest, is_renewal, is_watch
from rallypoint.live.proxies.proxy import V3_WATCH, Exchange, Fault, Order, Predicate, is_write, parse_exchange
from rallypoint.testing.cluster import FaultKind, NodeKind
from rallypoint.testing.handlers.node import GateEvent, HandlerNode, Keeper
from rallypoint.testing.simulation.cluster import STORE_ADDRESS
from rallypoint.testing.simulation.etcd import EtcdServer
from rallypoint.testing.simulation.network import Network, NetworkProcess, Socket

PORT = 2379
PORTS = (PORT, 2479)
"""The endpoints of the one simulated member."""
RESTART_S = 0.6
_parse_exchange = lru_cache(1024)(parse_exchange)


class GatedEtcd(EtcdServer):
    """A simulated etcd with a gate for each node.

    ``advance`` lets the job's time pass. The cluster's own reads take none.
    """

    prefix = "/torchelastic/p2p"
    faults = (FaultKind.STORE_RESTART,)

    def __init__(self, network: Network, advance: Callable[[float], None]) -> None:
        super().__init__(NetworkProcess(network, "etcd", STORE_ADDRESS), PORT)
        self.gates: dict[NetworkProcess, SimulatedGate] = {}
        self._advance = advance
        self._last_reply = b""
        self._open_all_ports()

    def get(self, key: str) -> Node | None:
        store = self.v2.store
        if (node := store.get(key)) is None:
            return None
        names = [name for name, _ in store.nodes if name.rpartition("/")[0] == key] if node.is_dir else []
        children = tuple(Node(name, None, False, 0, None) for name in names)
        return Node(key, node.value, node.is_dir, node.modified, None, children=children)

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
        perform = partial(self._perform_now, connection, method, target, body)
        self.gates[connection.peer.process].receive(connection, _parse_exchange(method, target, body.encode()), perform)

    def reply(self, connection: Socket, data: bytes) -> None:
        self._last_reply = data
        self.gates[connection.peer.process].pass_on(connection, partial(super().reply, connection, data))

    def _open_all_ports(self) -> None:
        self.process.network.listeners.update({(STORE_ADDRESS, port): self.listener for port in PORTS})

    def _perform_now(self, connection: Socket, *request: str) -> bytes:
        """Return the reply to a write, which etcd sends after it has told the watches."""
        super().perform(connection, *request)
        return self._last_reply


@lru_cache(64)
def _read_v3_response(response: bytes) -> Answer:
    return read_answer(json.loads(response.partition(b"\r\n\r\n")[2]))


class _HeldRequest(HeldRequest):
    """A request at a simulated gate. No thread waits for the decision, so it takes effect at once."""

    def __init__(
        self,
        exchange: Exchange,
        connection: Socket,
        perform: Callable[[], bytes],
        follow: Callable[[_HeldRequest, Fault | bytes | None], None],
    ) -> None:
        self.exchange = exchange
        self.connection = connection
        self.perform = perform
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
        process: NetworkProcess,
        node: HandlerNode,
        report: Callable[[HandlerNode, GateEvent], None],
        is_ordered: Predicate,
    ) -> None:
        super().__init__(node, report, is_ordered)
        self._process = process
        self._orders: list[Order] = []
        self._port_in_use = PORT
        self._hanging_ports: tuple[int, ...] = ()
        self._backlog: list[Callable[[], None]] = []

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
        """End a refusal or a hang. An endpoint that has hung catches up on its requests and replies."""
        if self._rejects in self._process.network.firewalls:
            self._process.network.remove_firewall(self._rejects)
        backlog, self._backlog, self._hanging_ports = self._backlog, [], ()
        for catch_up in backlog:
            catch_up()

    def hang(self, *, everywhere: bool) -> None:
        """No further write is delayed, because each of those failures would send the node back to this endpoint."""
        self._writes_to_delay = 0
        self._hanging_ports = PORTS if everywhere else (self._port_in_use,)

    def pass_on(self, connection: Socket, send: Callable[[], None]) -> None:
        if connection.port in self._hanging_ports:
            self._backlog.append(send)
        else:
            send()

    def receive(self, connection: Socket, exchange: Exchange, perform: Callable[[], bytes]) -> None:
        if connection.port in self._hanging_ports:
            self._backlog.append(partial(self._receive_after_hang, connection, exchange, perform))
            return
        self._port_in_use = connection.port
        if is_renewal(exchange) and not self._requests_until_hold:
            perform()
            return
        order = next((order for order in self._orders if order.picks(exchange)), None)
        held = _HeldRequest(exchange, connection, perform, partial(self._follow_decision, order))
        if is_write(exchange) and self._node.kind is not NodeKind.PYTORCH_HANDLER:
            self._late[held] = math.inf
        self.decide(held, self.endpoint)

    def _receive_after_hang(self, connection: Socket, exchange: Exchange, perform: Callable[[], bytes]) -> None:
        held = _HeldRequest(exchange, connection, perform, lambda *_: None)
        if not held.is_abandoned:
            self.receive(connection, exchange, perform)
        elif not (is_watch(exchange) or exchange.path == V3_WATCH):
            self._arrive_late(held)

    def _follow_decision(self, order: Order | None, held: _HeldRequest, decision: Fault | bytes | None) -> None:
        decision, connection = decision or (order.fault if order else None), held.connection
        if isinstance(decision, bytes):
            connection.transmit(decision)
        elif decision is Fault.DROP_REQUEST or held.is_abandoned:
            connection.reset()
        else:
            self._late.pop(held, None)
            connection.loses_next_message = decision is Fault.DROP_REPLY
            connection.next_delay += order.seconds if order else 0
            reply = held.perform()
            if is_write(held.exchange):
                self.report_reply(replace(held.exchange, fault=decision), _status_of(reply), reply)

    def _is_abandoned(self, held: HeldRequest) -> bool:
        return isinstance(held, _HeldRequest) and held.is_abandoned

    def _perform_without_sender(self, held: HeldRequest) -> tuple[int, bytes]:
        assert isinstance(held, _HeldRequest)
        held.connection.reset()
        reply = held.perform()
        return _status_of(reply), reply

    def _rejects(self, client: str, server: str, port: int) -> bool:
        return client == self._process.address


def _status_of(reply: bytes) -> int:
    return int(reply.split(b" ", 2)[1])
