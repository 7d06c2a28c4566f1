"""The simulator's etcd with a gate for each node. They offer a cluster what ``OwnEtcd`` and ``NodeGate`` do."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

from rallypoint.impl.transport.etcd3_http import Answer, read_answer
from rallypoint.impl.transport.etcd_http import Node
from rallypoint.live.proxies.gate import HeldRequest, is_renewal
from rallypoint.live.proxies.proxy import Exchange, Fault, Order, Predicate, is_write, parse_exchange
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.handlers.node import GateEvent, HandlerNode, Keeper
from rallypoint.testing.simulation.cluster import STORE_ADDRESS
from rallypoint.testing.simulation.etcd import EtcdServer
from rallypoint.testing.simulation.network import Network, NetworkProcess, Socket

PORT = 2379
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
        self._advance(RESTART_S)
        self.start()

    def perform(self, connection: Socket, method: str, target: str, body: str) -> None:
        perform = partial(self._perform_now, connection, method, target, body)
        self.gates[connection.peer.process].receive(connection, _parse_exchange(method, target, body.encode()), perform)

    def reply(self, connection: Socket, data: bytes) -> None:
        self._last_reply = data
        super().reply(connection, data)

    def _perform_now(self, connection: Socket, *request: str) -> bytes:
        """Return the reply to a write, which etcd sends after it has told the watches."""
        super().perform(connection, *request)
        return self._last_reply


@lru_cache(64)
def _read_v3_response(response: bytes) -> Answer:
    return read_answer(json.loads(response.partition(b"\r\n\r\n")[2]))


class _HeldRequest(HeldRequest):
    """A request at a simulated gate. No thread waits for the decision, so it takes effect at once."""

    def __init__(self, exchange: Exchange, follow: Callable[[Fault | bytes | None], None]) -> None:
        self.exchange = exchange
        self._undecided = [follow]

    def _decide(self, decision: Fault | bytes | None) -> None:
        if self._undecided:
            self._undecided.pop()(decision)


class SimulatedGate(Keeper):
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
        self._process.network.remove_firewall(self._rejects)

    def receive(self, connection: Socket, exchange: Exchange, perform: Callable[[], bytes]) -> None:
        if is_renewal(exchange):
            perform()
            return
        order = next((order for order in self._orders if order.picks(exchange)), None)
        follow = partial(self._follow_decision, connection, exchange, order, perform)
        self.decide(_HeldRequest(exchange, follow), self.endpoint)

    def _follow_decision(
        self,
        connection: Socket,
        exchange: Exchange,
        order: Order | None,
        perform: Callable[[], bytes],
        decision: Fault | bytes | None,
    ) -> None:
        decision = decision or (order.fault if order else None)
        if isinstance(decision, bytes):
            connection.transmit(decision)
        elif decision is Fault.DROP_REQUEST or connection.is_closed or connection.error or connection.peer.is_closed:
            connection.reset()
        else:
            connection.loses_next_message = decision is Fault.DROP_REPLY
            connection.next_delay += order.seconds if order else 0
            reply = perform()
            if is_write(exchange):
                self.report_reply(replace(exchange, fault=decision), int(reply.split(b" ", 2)[1]), reply)

    def _rejects(self, client: str, server: str, port: int) -> bool:
        return client == self._process.address
