"""Runs the bare handlers of one job on a real store. Each has a process, and a gate that can hold its requests.

Between two steps every node is blocked: at its gate, in a wait, or without a call. So the schedule alone decides the
order of the requests.
"""

from __future__ import annotations

import signal
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from multiprocessing.connection import Pipe, wait
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.live.processes.fork_server import ForkServer
from rallypoint.live.processes.tree import send_signal
from rallypoint.live.proxies import proxy
from rallypoint.live.proxies.gate import HeldRequest
from rallypoint.live.traces.record import Met
from rallypoint.npu.pool import start_allowance
from rallypoint.testing.cluster import (
    Cluster,
    Fault,
    FaultKind,
    JobSpec,
    KillPoint,
    LogLine,
    NodeKind,
    NodeSpec,
    Worker,
)
from rallypoint.testing.handlers.backend_calls import BackendCall
from rallypoint.testing.handlers.monitor import CallError, Snapshot
from rallypoint.testing.handlers.node import AppliedWrite, GateEvent, HandlerNode
from rallypoint.testing.handlers.process import HandlerConfig, serve_calls
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.handlers.traces import Recording, read_at_one_moment
from rallypoint.testing.schedule import Method

BLOCK_TIMEOUT_S = 3.0  # PyTorch's handlers sleep for a second now and then.
NEEDLESS_WAIT_S = 0.02  # A wait for something that has already happened ends within this time.
CALL_TIMEOUT_S = 15.0  # for a call that waits for no other node
NODE_FAULTS = (
    *(FaultKind.KILL, FaultKind.PAUSE, FaultKind.CUT_STORE, FaultKind.RESET),
    *(FaultKind.LOSE_REPLY, FaultKind.LOSE_REQUEST, FaultKind.DELAY_REPLY),
)


class HandlerCluster(Cluster):
    """The server and the fork server outlive the job, which has a run id of its own."""

    poll_s = 0.2

    def __init__(self, job: JobSpec, server: Any, fork_server: ForkServer, run_id: str) -> None:
        super().__init__(job)
        self.protocol = PROTOCOLS[job.backend](server, run_id, job)
        self.monitor = self.protocol.monitor
        self.nodes: dict[str, HandlerNode] = {}
        self.counts: Counter[str] = Counter()
        self.recording = Recording(self.protocol, self.nodes)
        self.gathered_rounds: set[int] = set()
        self._server = server
        self._fork_server = fork_server
        self._created_at = time.monotonic()
        self._backend_calls: list[BackendCall] = []
        self._gathering_s = 0.0
        self._log: list[LogLine] = []
        self._reported_numbers: dict[int, int] = {}  # what the members of each unique round call it
        self._gate_events: deque[tuple[HandlerNode, GateEvent]] = deque()
        self._resources = ExitStack()
        self._folder = Path(self._resources.enter_context(TemporaryDirectory(prefix="rallypoint-live-")))
        self._notifications, self._notifier = (self._resources.enter_context(end) for end in Pipe(duplex=False))
        self._resources.callback(self.recording.read_traces)

    @property
    def supported_faults(self) -> frozenset[FaultKind]:
        return frozenset((*NODE_FAULTS, *self.protocol.expiries, *self._server.faults))

    @property
    def store_node(self) -> None:
        return None

    @property
    def now(self) -> float:
        return time.monotonic() - self._created_at

    @property
    def rendezvous_time(self) -> float:
        """A clock that stands still while workers gather, because no node acts then. On NPUs that takes seconds."""
        return self.now - self._gathering_s

    @property
    def living(self) -> list[HandlerNode]:
        return [node for node in self.nodes.values() if node.is_alive]

    def members_of(self, round_number: int | None) -> list[HandlerNode]:
        return [node for node in self.living if node.member and node.member.version == round_number]

    def workers(self) -> Sequence[Worker]:
        return ()

    def finish_training(self) -> None:
        """A bare handler has no workers."""

    def exit_codes(self) -> Mapping[str, int]:
        return {name: node.exit_code for name, node in self.nodes.items() if node.exit_code is not None}

    def logs(self) -> Sequence[LogLine]:
        return self._log

    def log(self, node: str, text: str) -> None:
        self._log.append(LogLine(self.now, node, text))

    def close(self) -> None:
        with self._resources:
            for node in self.living:
                self._reap(node)

    def start_node(self, name: str, spec: NodeSpec = NodeSpec(kind=NodeKind.HANDLER)) -> None:  # noqa: B008
        protocol, job = self.protocol, self.job
        node = HandlerNode(name, spec.kind, self._folder / str(len(self.nodes)))
        gate = protocol.gate_type(self._server.address, node, self._notify, partial(protocol.is_ordered, node))
        node.gate = self._resources.enter_context(closing(gate))
        address = {"backend": job.backend, "endpoint": gate.endpoint, "run_id": protocol.run_id}
        parameters = {**protocol.conf, **address, "min_nodes": job.min_nodes, "max_nodes": job.max_nodes}
        # If PyTorch's dynamic handler shares a TCPStore, it fails when a node joins a running job (defect D-A).
        environment = {
            TRACE_VARIABLE: str(node.trace_folder),
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": str(int(job.kind is not NodeKind.PYTORCH_HANDLER)),
        }
        bug = "" if node.kind is NodeKind.PYTORCH_HANDLER else job.bug
        config = HandlerConfig(node.kind, parameters, environment, self._fork_server.device, bug)
        node.pid, node.pipe = self._fork_server.start(serve_calls, config)
        self.nodes[name] = node
        self.counts["processes"] += 1

    def inject(self, fault: Fault) -> None:
        """A pause and a cut last until ``recover``."""
        if fault.kind is FaultKind.STORE_CLEAR_HISTORY:
            self._server.clear_history()
            self.counts["cleared"] += 1
        elif fault.kind in (FaultKind.STORE_RESTART, FaultKind.STORE_KILL_LEADER):
            self._restart_store(fault.kind)
        elif fault.kind.is_of_store:
            self.counts["expiries"] += self.protocol.expire(fault.kind, "")
        else:
            self._strike_node(self.nodes[fault.node], fault)

    def _strike_node(self, node: HandlerNode, fault: Fault) -> None:
        match fault.kind:
            case FaultKind.KILL if fault.at_request:
                node.kill_point, node.kill_countdown = fault.within, fault.at_request
                node.send(fault)
                self.counts["kills ordered"] += 1
            case FaultKind.KILL:
                self.counts["kills"] += 1
                self.kill(node)
            case FaultKind.PAUSE if not node.is_paused:
                node.is_paused = True
                send_signal([node.pid], signal.SIGSTOP)
                self.counts["stops"] += 1
            case FaultKind.CUT_STORE:
                node.is_cut_off = True
                self._disconnect(node, node.gate.refuse, "cuts")
            case FaultKind.RESET:
                self._disconnect(node, node.gate.cut, "cuts")
            case FaultKind.LOSE_REQUEST if node.held is not None:
                self._disconnect(node, node.held.refuse, "requests lost")
            case FaultKind.LOSE_REPLY:
                self._lose_reply(node, fault.at_request or 1)
            case FaultKind.DELAY_REPLY:
                node.gate.order(proxy.Fault.DELAY_REPLY, node.gate.is_ordered, seconds=fault.seconds)
                self.counts["delays"] += 1
            case FaultKind.EXPIRE_LEASE if node.lease:
                self.counts["expiries"] += self.protocol.expire(fault.kind, node.lease)

    def _disconnect(self, node: HandlerNode, close_connection: Callable[[], object], counted_as: str) -> None:
        node.cuts += 1
        node.forget_request()
        close_connection()
        self.counts[counted_as] += 1
        self.wait_until_blocked(node)

    def _lose_reply(self, node: HandlerNode, nth_write: int) -> None:
        def counts(exchange: proxy.Exchange) -> bool:
            return proxy.is_write(exchange) and node.gate.is_ordered(exchange)

        self.counts["losses ordered"] += 1
        if node.held is not None and counts(node.held.exchange):
            nth_write -= 1
        if nth_write:
            node.gate.order(proxy.Fault.DROP_REPLY, counts, nth=nth_write)
        else:
            node.loses_held_reply = True

    def _restart_store(self, kind: FaultKind) -> None:
        if kind is FaultKind.STORE_RESTART:
            self._server.restart()
        else:
            self._server.kill_leader()
            for node in self.living:
                node.gate.redirect(self._server.address)
        self.counts["restarts"] += 1
        self.protocol.note_restart()
        for node in self.living:
            node.long_poll = None
        self.hold_all()

    def recover(self, node: HandlerNode, kind: FaultKind) -> None:
        if kind is FaultKind.PAUSE and node.is_paused:
            node.is_paused = False
            send_signal([node.pid], signal.SIGCONT)
        elif kind is FaultKind.CUT_STORE and node.is_cut_off:
            node.is_cut_off = False
            node.gate.admit()
        else:
            return
        self.wait_until_blocked(node)

    def kill(self, node: HandlerNode) -> None:
        if node.is_alive:
            node.was_killed = True
            send_signal([node.pid], signal.SIGKILL)
            self.wait_until(lambda: not node.is_alive, CALL_TIMEOUT_S)

    def call(self, nodes: Sequence[HandlerNode], method: str) -> None:
        """Make a call that waits for no other nodes than these, and wait for its end."""
        for node in nodes:
            node.begin_call(method)
        timeout_s = CALL_TIMEOUT_S + (start_allowance(self._fork_server.device) if method == "gather" else 0)
        self.wait_until(lambda: not any(node.call for node in nodes), timeout_s)
        for node in nodes:
            self.monitor.expect("BoundedCalls", not node.call, f"after {timeout_s:g} s, {node}", node)

    def read_backend_calls(self) -> list[BackendCall]:
        """Return the calls that PyTorch's handlers have made to our backend, up to the last moment at which any ran."""

        def read() -> list[BackendCall]:
            self._receive(0)
            return [call for node in self.nodes.values() for call in node.backend_calls.values()]

        if self.living:
            self._backend_calls = read_at_one_moment(read)
        return self._backend_calls

    def check_store(self) -> Snapshot:
        snapshot = self.protocol.read_snapshot()
        self._receive_from_gates()
        self.monitor.check_snapshot(snapshot, self.now)
        return snapshot

    def gather_in_new_rounds(self) -> None:
        """Let the members of each complete round run their collectives, once."""
        for number in {node.member.version for node in self.living if node.member} - self.gathered_rounds:
            members = self.members_of(number)
            joiners = self.monitor.joiners_of(number)
            killed = [node for node in joiners if node.kill_point == KillPoint.JOINED and not node.is_alive]
            is_complete = {node.member.world for node in members if node.member} == {len(members) + len(killed)}
            are_ready = all(node.is_ready and self.protocol.can_gather(node) for node in members)
            if self.monitor.violation or not (is_complete and are_ready):
                continue
            self.gathered_rounds.add(number)
            began_at = self.now
            self.call(members, "gather_with_dead_peer" if killed else "gather")
            self._gathering_s += self.now - began_at
            if not killed and not any(node.call for node in members):
                self.counts["groups"] += self.monitor.check_group(members, self._reported_numbers[number])
                for node in members:
                    if node.count_down_to_kill(KillPoint.GATHERED):
                        self.inject(Fault(FaultKind.KILL, node.name))

    def hold_all(self) -> None:
        """Block all nodes. Then each request that others have seen is in its own node's trace, too."""
        for node in self.living:
            node.runs_freely = False
        for node in self.living:
            self.wait_until_blocked(node)

    def catch_up(self) -> None:
        """Check the store, and let the nodes whose waits have ended come to their next requests."""
        self._receive(0)
        self.check_store()
        for node in self.living:
            if (node.long_poll or node.request) and not self._is_blocked(node):
                self.wait_until_blocked(node)

    def wait_until_blocked(self, node: HandlerNode) -> None:
        node.released_at = time.monotonic()
        if self.wait_until(lambda: self._is_blocked(node), BLOCK_TIMEOUT_S) and node.call and node.held is None:
            self.wait_until(lambda: node.held is not None, NEEDLESS_WAIT_S)
            self.wait_until(lambda: self._is_blocked(node), BLOCK_TIMEOUT_S)

    def _is_blocked(self, node: HandlerNode) -> bool:
        never_blocks = node.runs_freely or not node.can_reach_store
        return never_blocks or not node.call or node.held is not None or self.protocol.is_waiting(node)

    def advance(self, seconds: float) -> None:
        self.wait_until(lambda: False, seconds)

    def wait_until(self, condition: Callable[[], object], timeout_s: float) -> bool:
        deadline = self.now + timeout_s
        self._receive(0)
        while not condition():
            if self.now >= deadline:
                return False
            self._receive(min(deadline - self.now, self.poll_s))
        return True

    def _notify(self, node: HandlerNode, event: GateEvent) -> None:
        """The threads of the gates call this."""
        self._gate_events.append((node, event))
        self._notifier.send_bytes(b"")

    def _receive(self, timeout_s: float) -> None:
        wait([self._notifications, *(node.pipe for node in self.living)], timeout_s)
        self._receive_from_gates()
        for node in self.living:
            while node.is_alive and node.pipe.poll():
                self._receive_from_gates()  # A gate reports a request before its node reports the result.
                try:
                    report = node.pipe.recv()
                except (EOFError, OSError):
                    self._on_exit(node)
                else:
                    self._on_report(node, *report)

    def _receive_from_gates(self) -> None:
        while self._notifications.poll():
            self._notifications.recv_bytes()
        while self._gate_events:
            node, event = self._gate_events.popleft()
            match event:
                case AppliedWrite():
                    self.counts["replies lost"] += event.lost_at is not None
                    self.protocol.note_write(node, event)
                case proxy.Exchange():
                    node.held, node.long_poll = None, event
                case HeldRequest() if node.call == Method.JOIN and not node.runs_freely:
                    node.held, node.long_poll = event, None
                case _:
                    node.long_poll = None
                    event.release()

    def _on_report(self, node: HandlerNode, event: str, value: Any) -> None:
        match event:
            case "request":
                node.request = value
            case "renewed":
                node.has_renewed = True
            case "backend call":
                number, call = value
                node.backend_calls[number] = call
            case "killed":
                node.was_killed = True
                self.counts["kills"] += 1
            case "result":
                self._on_result(node, value)
                node.forget_request()
                node.call = ""

    def _on_result(self, node: HandlerNode, result: Any) -> None:
        if result:
            self.log(node.name, f"{node.call}: {result}")
        if node.call == "gather":
            node.result = result
            return
        has_raised = isinstance(result, CallError)
        if has_raised or node.call == Method.SHUTDOWN:
            self.check_store()  # The cause of a failure may have been written just now.
        self.monitor.check_outcome(node, result)
        if node.call == Method.LEAVE:
            self.counts["departures"] += 1
        if node.call in (Method.LEAVE, Method.SHUTDOWN) or (has_raised and node.member is None):
            node.abandoned_lease = node.lease
            node.departures.append(node.trace_lengths())
        elif node.call == Method.JOIN:
            self._on_join(node, *result)
        elif not has_raised:
            node.result = result

    def _on_join(self, node: HandlerNode, number: int, rank: int, world_size: int, address: str) -> None:
        join = Met(0, self.protocol.unique_round(node, number), rank, world_size, address)
        self._reported_numbers[join.version] = number
        self.monitor.check_join(node, join)
        node.member, node.has_renewed = join, False
        if node.count_down_to_kill(KillPoint.JOINED):
            self._on_report(node, "killed", None)
            self._on_exit(node)

    def _on_exit(self, node: HandlerNode) -> None:
        self._reap(node)
        node.call, node.member = "", None
        node.departures.append(node.trace_lengths())
        self.log(node.name, f"exit code {node.exit_code}")
        if not node.was_killed:
            problem = f"{node} with code {node.exit_code}; the nodes have printed: {self._fork_server.tail()}"
            self.monitor.expect("OnlyDocumented", False, problem, node)

    def _reap(self, node: HandlerNode) -> None:
        with node.pipe:
            node.exit_code = self._fork_server.end(node.pid)
