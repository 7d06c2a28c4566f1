"""Where bare handlers run. Here they are real processes, and ``simulated_hosts.py`` has the same on the simulator."""

from __future__ import annotations

import itertools
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeAlias

from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.testing.handlers.gate import GateEvent
from rallypoint.testing.handlers.node import HandlerNode, NodeHost
from rallypoint.testing.handlers.process import HandlerConfig, serve_calls
from rallypoint.testing.handlers.protocol import HandlerProtocol
from rallypoint.testing.processes.fork_server import ForkServer
from rallypoint.testing.processes.tree import send_signal

LOOPBACK_NETWORK = 127
EXITED = "exited"
"""The last report of a node."""
Configure: TypeAlias = Callable[[str, str], HandlerConfig]
"""It gets the endpoints of a node's gate, and the node's own address."""


def address_of(network: int, number: int) -> str:
    """Return addresses that sort as their numbers do, because the dynamic protocol ranks the nodes by them."""
    return f"{network}.1.{100 + number // 100}.{100 + number % 100}"


class Hosts(ABC):
    """The clock, the processes and the gates of one job, in front of its ``server``."""

    is_simulated = False
    device = "cpu"

    def __init__(self, server: Any) -> None:
        self.server = server
        self._gate_events: deque[tuple[HandlerNode, GateEvent]] = deque()

    @property
    @abstractmethod
    def now(self) -> float: ...

    @abstractmethod
    def start(self, node: HandlerNode, protocol: HandlerProtocol, configure: Configure) -> NodeHost:
        """Start a gate and a process for the node, on an address of its own."""

    @abstractmethod
    def receive_reports(self, timeout_s: float) -> Iterator[tuple[HandlerNode, str, Any]]:
        """Wait until a node or a gate has news, and yield the event and the value of each report of a node."""

    @abstractmethod
    def output(self) -> str:
        """Return the end of what the nodes have printed."""

    @abstractmethod
    def close(self) -> None: ...

    def take_gate_events(self) -> Iterator[tuple[HandlerNode, GateEvent]]:
        while self._gate_events:
            yield self._gate_events.popleft()


class RealHosts(Hosts):
    """Runs the nodes as real processes. The server and the fork server outlive the job."""

    def __init__(self, server: Any, fork_server: ForkServer, device: str) -> None:
        super().__init__(server)
        self.device = device
        self._fork_server = fork_server
        self._created_at = time.monotonic()
        self._addresses = (address_of(LOOPBACK_NETWORK, number) for number in itertools.count())
        self._pipes: dict[HandlerNode, Connection] = {}
        self._resources = ExitStack()
        self._notifications, self._notifier = (self._resources.enter_context(end) for end in Pipe(duplex=False))

    @property
    def now(self) -> float:
        return time.monotonic() - self._created_at

    def start(self, node: HandlerNode, protocol: HandlerProtocol, configure: Configure) -> NodeHost:
        folder = self._resources.enter_context(TemporaryDirectory(prefix="rallypoint-live-"))
        gate = protocol.gate_type(self.server.address, node, self._notify, partial(protocol.is_ordered, node))
        self._resources.callback(gate.close)
        config = configure(gate.endpoint, next(self._addresses))
        config = config._replace(environment={**config.environment, TRACE_VARIABLE: folder})
        pid, pipe = self._fork_server.start(serve_calls, config)
        self._pipes[node] = pipe

        def send(message: object) -> None:
            with suppress(OSError):  # The cluster notices the end of the process when it reads.
                pipe.send(message)

        def reap() -> int:
            with self._pipes.pop(node):
                return self._fork_server.end(pid)

        def read_traces() -> dict[Path, list[str]]:
            """A line that the node is still writing is left out."""
            return {path: path.read_text().split("\n")[:-1] for path in sorted(Path(folder).glob("*.jsonl"))}

        return NodeHost(config.address, pid, gate, send, partial(send_signal, [pid]), reap, read_traces)

    def receive_reports(self, timeout_s: float) -> Iterator[tuple[HandlerNode, str, Any]]:
        wait([self._notifications, *self._pipes.values()], timeout_s)
        for node, pipe in list(self._pipes.items()):
            while node.is_alive and pipe.poll():
                try:
                    event, value = pipe.recv()
                except (EOFError, OSError):
                    event, value = EXITED, None
                yield node, event, value

    def take_gate_events(self) -> Iterator[tuple[HandlerNode, GateEvent]]:
        while self._notifications.poll():
            self._notifications.recv_bytes()
        return super().take_gate_events()

    def output(self) -> str:
        return self._fork_server.tail()

    def close(self) -> None:
        self._resources.close()

    def _notify(self, node: HandlerNode, event: GateEvent) -> None:
        """Queue a gate's event, and wake the cluster. The threads of the gates call this."""
        self._gate_events.append((node, event))
        self._notifier.send_bytes(b"")
