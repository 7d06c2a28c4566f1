"""Bare handlers on the simulator: the real code of ours and of PyTorch's, on a virtual clock and network."""

from __future__ import annotations

import itertools
import signal
from collections import deque
from collections.abc import Iterator
from datetime import timedelta
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import Any

from rallypoint.impl.core.trace import TraceFormat
from rallypoint.testing.cluster import HostKind, JobSpec, NodeKind
from rallypoint.testing.gates.simulated import PORTS, GatedEtcd
from rallypoint.testing.handlers.gate import GateEvent, SimulatedNodeGate
from rallypoint.testing.handlers.hosts import EXITED, Configure, Hosts, address_of
from rallypoint.testing.handlers.node import HandlerNode, NodeHost
from rallypoint.testing.handlers.process import HandlerProcess, observe_handlers
from rallypoint.testing.handlers.protocol import HandlerProtocol
from rallypoint.testing.handlers.subclasses import Subclass, find_bugs, plant_bug
from rallypoint.testing.simulation.handler_program import HandlerProgram
from rallypoint.testing.simulation.kernel import Task, World, current_process
from rallypoint.testing.simulation.network import STORE_ADDRESS, Network, NetworkProcess
from rallypoint.testing.simulation.requests import MemoryTrace
from rallypoint.testing.simulation.sizes import give_sizes

HIGHEST_PID = 999
MAX_SKEW_S = 3600


class _SimulatedHandler(HandlerProcess):
    def _reconnect_store(self) -> None:
        """Do nothing, because only the client of a TCPStore needs this."""

    def _run_collectives(self, seconds: float, idle_s: float) -> dict[str, Any]:
        """Stand in for gloo, which cannot run on the virtual clock. The members use the round's store instead."""
        store, rank, size = self._info.store, self._info.rank, self._info.world_size
        store.add("sum", rank + 1)
        store.set(f"row/{rank}", f"{self._round} {rank} {size}")
        usual_timeout = store.timeout
        store.set_timeout(timedelta(seconds=seconds))
        try:
            rows = [list(map(int, store.get(f"row/{other}").split())) for other in range(size)]
            return {"rows": [rows], "sum": int(store.get("sum"))}
        finally:
            store.set_timeout(usual_timeout)

    def _run_workers(self, seconds: float, idle_s: float = 0.0) -> list[list[list[int]]]:
        return list(self._run_collectives(seconds, idle_s)["rows"])


class _NodeProcess(NetworkProcess):
    handler: _SimulatedHandler
    traces: dict[Path, list[str]]

    def receive(self, message: Any) -> None:
        Task(self, partial(self.handler.receive, message), "receiver")

    def take_signal(self, number: int) -> None:
        if number == signal.SIGSTOP:
            self.pause()
        elif number == signal.SIGCONT:
            self.resume()
        else:
            self.send_signal(number)

    def reap(self) -> int:
        self.exit(-signal.SIGKILL)
        return self.exit_code or 0


def _current_node() -> _NodeProcess:
    process = current_process()
    assert isinstance(process, _NodeProcess)
    return process


@cache
def _load_program(bug: str, subclass: Subclass | None) -> HandlerProgram:
    class ObservedTrace(MemoryTrace):
        def __init__(self, rules: Any, form: TraceFormat, root: str = "") -> None:
            node = _current_node()
            lines = node.traces.setdefault(Path(f"{node.name}-{len(node.traces)}"), [])
            super().__init__(node, lines, rules, form, root)

    program = HandlerProgram([*(subclass.modules if subclass else ()), *([find_bugs()] if bug else ())])
    program.module("rallypoint.impl.core.trace").open_trace = ObservedTrace
    observe_handlers(ObservedTrace, program.module, lambda: _current_node().handler)
    plant_bug(bug, program.module)
    if subclass:
        subclass.install(program.module)
    return program


class SimulatedHosts(Hosts):
    """Runs the nodes on the simulator. The same steps with the same ``job.seed`` give the same run."""

    is_simulated = True

    def __init__(self, job: JobSpec, subclass: Subclass | None = None) -> None:
        self._program = _load_program(job.bug, subclass)
        self._job = job
        self._world = World(job.seed)
        self._network = Network(self._world)
        self._network.names["etcd"] = STORE_ADDRESS
        self._numbers = itertools.count()
        self._reports: deque[tuple[HandlerNode, str, Any]] = deque()
        super().__init__(GatedEtcd(self._network, self._advance))
        self.server.route = job.route

    @property
    def now(self) -> float:
        return self._world.now

    def start(self, node: HandlerNode, protocol: HandlerProtocol, configure: Configure) -> NodeHost:
        number = next(self._numbers)
        place = HIGHEST_PID - number if self._job.hosts is HostKind.FALLING_PIDS else number
        address = self._network.names[f"host{number + 2}"] = address_of(10, place)
        process = _NodeProcess(self._network, node.name, address)
        self._set_up_host(process, node, place)
        gate = SimulatedNodeGate(self.server, self._job, node, self._notify, partial(protocol.is_ordered, node))
        gate.add_client(process)
        ports = PORTS[: 1 if node.kind is NodeKind.PYTORCH_HANDLER else self._job.endpoints]
        config = configure(",".join(f"{STORE_ADDRESS}:{port}" for port in ports), address)
        process.environment, process.traces = dict(config.environment), {}
        process.handler = _SimulatedHandler(config, partial(self._report, node), self._program.module)
        process.on_death.append(partial(self._report, node, EXITED, None))
        self._program.prepare(process)
        give_sizes(self._program, process, self._job.seed)
        Task(process, process.handler.serve)
        read_traces = process.traces.copy
        return NodeHost(address, process.pid, gate, process.receive, process.take_signal, process.reap, read_traces)

    def receive_reports(self, timeout_s: float) -> Iterator[tuple[HandlerNode, str, Any]]:
        if timeout_s and not (self._reports or self._gate_events):
            self._world.run(timeout_s)
        while self._reports:
            report = self._reports.popleft()
            if report[0].is_alive:
                yield report

    def output(self) -> str:
        return "\n".join(self._world.crashes)

    def close(self) -> None:
        self._world.close()

    def _set_up_host(self, process: _NodeProcess, node: HandlerNode, place: int) -> None:
        """PyTorch's handlers cannot tell nodes apart that are alike, and need clocks that agree (defect C-N)."""
        match self._job.hosts:
            case HostKind.ALIKE if node.is_ours:
                process.hostname, process.pid, process.random = "container", 1, Random(0)
            case HostKind.FALLING_PIDS:
                process.pid = place - 1
            case HostKind.SKEWED_CLOCKS if node.is_ours:
                process.wall_clock_offset = self._world.random.uniform(-MAX_SKEW_S, MAX_SKEW_S)

    def _advance(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self._world.run(end - self.now)

    def _notify(self, node: HandlerNode, event: GateEvent) -> None:
        self._gate_events.append((node, event))
        self._world.is_interrupted = True

    def _report(self, node: HandlerNode, event: str, value: Any) -> None:
        self._reports.append((node, event, value))
        self._world.is_interrupted = True
