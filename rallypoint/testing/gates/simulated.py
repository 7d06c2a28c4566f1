"""The simulator's etcd, and the gates in front of it. They offer what a real server and a ``RealGate`` do.

etcd's members are three ports of one server. A member stalls at a gate, so only the clients of that gate notice it.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, NamedTuple

from rallypoint.impl.transport.etcd3_http import Answer, read_answer
from rallypoint.impl.transport.etcd_http import Node
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.gates.faults import HISTORY_EVENTS, RequestKind, Stall, Symptom
from rallypoint.testing.gates.injector import Injector, InterceptedRequest
from rallypoint.testing.proxies.proxy import MEMBER_LISTS, ProxyFault, parse_exchange
from rallypoint.testing.simulation.etcd import CLUSTER_ID, OldKeys, SimulatedEtcd, is_local_read
from rallypoint.testing.simulation.network import STORE_ADDRESS, Control, Network, NetworkProcess, Socket

PORTS = (2379, 2479, 2579)
RESTART_S = 0.6
_parse_exchange = lru_cache(1024)(parse_exchange)


class HttpRequest(NamedTuple):
    method: str
    target: str
    body: str = ""


class GatedEtcd(SimulatedEtcd):
    """A simulated etcd. A process that has no gate reaches it directly.

    ``advance`` lets the job's time pass. The test's own requests take none.
    """

    prefix = "/torchelastic/p2p"
    cluster_id = CLUSTER_ID
    faults = (FaultKind.STORE_RESTART, FaultKind.STORE_CLEAR_HISTORY)

    def __init__(self, network: Network, advance: Callable[[float], None]) -> None:
        super().__init__(NetworkProcess(network, "etcd", STORE_ADDRESS), PORTS[0])
        self.gates: dict[NetworkProcess, SimulatedGate] = {}
        self._advance = advance
        self._last_reply = b""
        self._nobody = Socket(self.process, PORTS[0])  # the connection of a request that has no sender
        self._nobody.error, self._nobody.peer = errno.ECONNRESET, self._nobody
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

    def clear_history(self, events: int = HISTORY_EVENTS) -> None:
        """Let other users write so many times, and compact the history of the v3 API."""
        self.v2.add_foreign_events(events)
        self.v3.add_foreign_events(events)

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
        if gate := self.gates.get(connection.peer.process):
            _SimulatedRequest(gate, HttpRequest(method, target, body), connection).arrive()
        else:
            super().perform(connection, method, target, body)

    def reply(self, connection: Socket, data: bytes) -> None:
        self._last_reply = data
        if gate := self.gates.get(connection.peer.process):
            gate.pass_on(connection, partial(super().reply, connection, data))
        elif connection is not self._nobody:
            super().reply(connection, data)

    def perform_now(self, request: HttpRequest, connection: Socket | None = None) -> tuple[int, bytes]:
        """Return the status and the reply of a write, which etcd sends after it has told the watches.

        A watch has no status.
        """
        self._last_reply = b""
        super().perform(connection or self._nobody, *request)
        reply = self._last_reply
        return int(reply.split(b" ", 2)[1]) if reply.startswith(b"HTTP/") else 0, reply

    def _open_all_ports(self) -> None:
        self.process.network.listeners.update({(STORE_ADDRESS, port): self.listener for port in PORTS})


@lru_cache(64)
def _read_v3_response(response: bytes) -> Answer:
    return read_answer(json.loads(response.partition(b"\r\n\r\n")[2]))


class SimulatedGate:
    """Stands between some processes and etcd, which answers the requests for ``member_lists`` with its ``ports``."""

    def __init__(
        self, etcd: GatedEtcd, injector: Injector, member_lists: Collection[str] = (), ports: Collection[int] = PORTS
    ) -> None:
        self.etcd = etcd
        self.injector = injector
        self.can_fail_over = False
        """Whether the clients know another endpoint, because they were given one or have asked for the members."""
        self.port_in_use = PORTS[0]
        self.stalled_ports: Collection[int] = ()
        self.silent_connections: set[Socket] = set()
        self.reply_losses: dict[Socket, Callable[[], None]] = {}
        """What happens in place of a connection's next reply."""
        self._member_lists = member_lists
        self._ports = ports
        self._processes: list[NetworkProcess] = []
        self._closed_ports: Collection[int] = ()
        self._old_keys: OldKeys | None = None  # of a member that lags
        self._backlog: list[Callable[[], None]] = []

    def add_client(self, process: NetworkProcess) -> None:
        self._processes.append(process)
        self.etcd.gates[process] = self

    def cut(self) -> None:
        for file in [file for process in self._processes for file in process.files]:
            if isinstance(file, Socket):
                file.reset()

    def refuse(self) -> None:
        self.stall(PORTS, Stall.IS_DOWN)

    def stall(self, ports: Collection[int], how: Stall) -> None:
        """Let these members stall until ``admit``."""
        if how is Stall.IS_DOWN:
            if not self._closed_ports:
                self.etcd.process.network.add_firewall(self._rejects)
            self._closed_ports = ports
        else:
            self.stalled_ports, self._old_keys = ports, OldKeys(self.etcd) if how is Stall.LAGS else None

    def admit(self) -> None:
        """End a refusal or a stall. A member that has stalled catches up on its requests and replies."""
        if self._closed_ports:
            self.etcd.process.network.remove_firewall(self._rejects)
        self._closed_ports = self.stalled_ports = ()
        backlog, self._backlog, self._old_keys = self._backlog, [], None
        for catch_up in backlog:
            catch_up()

    def pass_on(self, connection: Socket, send: Callable[[], None]) -> None:
        if connection.port in self.stalled_ports:
            self._backlog.append(partial(self.pass_on, connection, send))
        elif connection not in self.silent_connections:
            self.reply_losses.pop(connection, send)()

    def _rejects(self, client: str, server: str, port: int) -> bool:
        return port in self._closed_ports and any(process.address == client for process in self._processes)

    def receive(self, request: _SimulatedRequest) -> None:
        connection, is_stalled = request.connection, request.connection.port in self.stalled_ports
        self.injector.report_arrival(request)
        if is_stalled and not self._old_keys:
            self._backlog.append(partial(self._receive_after_hang, request))
            return
        self.port_in_use = connection.port
        if is_stalled and self._old_keys and is_local_read(*request.http):
            self._old_keys.serve(connection, *request.http)
        elif request.exchange.path in self._member_lists:
            endpoints = (f"{STORE_ADDRESS}:{port}" for port in self._ports)
            connection.transmit(self.etcd.list_members(request.http.target, endpoints))
            self.can_fail_over = True
        else:
            self.injector.decide(request)

    def _receive_after_hang(self, request: _SimulatedRequest) -> None:
        if not request.is_abandoned:
            self.receive(request)
        elif request.kind is not RequestKind.WATCH and request.exchange.path not in MEMBER_LISTS:
            self.injector.perform_late(request)

    def follow(self, request: _SimulatedRequest, decision: ProxyFault | bytes | None) -> None:
        connection = request.connection
        if isinstance(decision, bytes):
            connection.transmit(decision)
        elif decision is ProxyFault.DROP_REQUEST or request.is_abandoned:
            connection.reset()
        else:
            if decision is ProxyFault.DROP_REPLY:
                request.exchange = replace(request.exchange, fault=decision)
            self.injector.note_performed(request, *self.etcd.perform_now(request.http, connection))


class _SimulatedRequest(InterceptedRequest):
    """No thread waits for the decision about it, so that takes effect at once."""

    def __init__(self, gate: SimulatedGate, http: HttpRequest, connection: Socket) -> None:
        self.http = http
        self.exchange = _parse_exchange(http.method, http.target, http.body.encode())
        self.origin = self.connection = connection
        self.endpoint = f"{STORE_ADDRESS}:{connection.port}"
        self._gate = gate
        self._is_decided = False

    @property
    def is_abandoned(self) -> bool:
        connection = self.connection
        return bool(self.has_failed or connection.is_closed or connection.error or connection.peer.is_closed)

    def arrive(self) -> None:
        self._gate.receive(self)

    def fail(self, symptom: Symptom) -> None:
        if symptom in (Symptom.SILENCE, Symptom.CLOSED):
            self._gate.silent_connections.add(self.connection)
        if symptom is Symptom.CLOSED:
            self._is_decided = True
            self.connection.transmit(Control.FIN)
        super().fail(symptom)

    def lose_reply(self, symptom: Symptom, on_loss: Callable[[], None]) -> None:
        def lose() -> None:
            on_loss()
            self._is_decided = False
            self.fail(symptom)

        self._gate.reply_losses[self.connection] = lose
        if self.kind is RequestKind.WATCH:
            self._gate.injector.let_pass(self)
        self.release(drop_reply=True)

    def delay_reply(self, seconds: float) -> None:
        self.connection.next_delay += seconds
        self.release()

    def perform_without_sender(self) -> tuple[int, bytes]:
        return self._gate.etcd.perform_now(self.http)

    def _decide(self, decision: ProxyFault | bytes | None) -> None:
        if not self._is_decided:
            self._is_decided = True
            self._gate.follow(self, decision)
