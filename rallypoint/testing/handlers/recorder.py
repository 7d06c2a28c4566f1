"""Runs the bare handlers of one job on real or simulated hosts, and records what they and their gates report.

Between two steps every node is blocked: at its gate, in a wait, or without a call. So the schedule alone decides the
order of the requests.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from rallypoint.testing.cluster import Cluster, Fault, FaultKind, HostKind, JobSpec, LogLine, NodeKind, NodeSpec, Worker
from rallypoint.testing.gates.faults import LOSSES, STALLS, Fate, RequestKind
from rallypoint.testing.gates.injector import InterceptedRequest, Strike
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.events import CLOSED, CallingThread, StoredRun
from rallypoint.testing.handlers.gate import AppliedWrite
from rallypoint.testing.handlers.history import HandlerHistory
from rallypoint.testing.handlers.hosts import EXITED, Hosts
from rallypoint.testing.handlers.margins import PATIENCE_S, READ_TIMEOUT_S
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.process import HandlerConfig, Invocation
from rallypoint.testing.handlers.protocol import HandlerProtocol
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.handlers.subclasses import Subclass
from rallypoint.testing.handlers.traces import Recording
from rallypoint.testing.proxies.proxy import Exchange
from rallypoint.testing.schedule import Method

BLOCK_TIMEOUT_S = 3.0  # PyTorch's handlers sleep for a second now and then.
NEEDLESS_WAIT_S = 0.02  # A wait for something that has already happened ends within this time.
NPU_CONF = dict.fromkeys(("timeout", "join_timeout"), 86_400)  # A standby waits while many groups open their devices.


class Recorder(Cluster):
    """``HandlerCluster`` adds the faults. The nodes of the job's kind create the ``subclass`` in place of its base."""

    poll_s = 0.2
    store_node = None

    def __init__(self, job: JobSpec, hosts: Hosts, run_id: str, subclass: Subclass | None = None) -> None:
        super().__init__(job)
        self.hosts = hosts
        self.is_simulated = hosts.is_simulated
        self.patience_s = PATIENCE_S["simulated" if self.is_simulated else "real"]
        self.protocol = self._protocol_type(hosts.server, run_id, job, lambda: hosts.now)
        self.history = HandlerHistory(self.protocol, is_simulated=self.is_simulated)
        self.nodes = self.history.nodes
        self.recording = Recording(self.history)
        self.counts: Counter[str] = Counter()
        self._subclass = subclass
        self._calls: list[on.Began] = []
        self._log: list[LogLine] = []
        self._resources = ExitStack()
        self._resources.callback(hosts.close)
        self._resources.callback(self.recording.read_traces)

    @property
    def _protocol_type(self) -> type[HandlerProtocol]:
        return PROTOCOLS[self.job.backend]

    @property
    def now(self) -> float:
        return self.hosts.now

    @property
    def living(self) -> list[HandlerNode]:
        return self.history.living

    def workers(self) -> Sequence[Worker]:
        return ()

    def finish_training(self) -> None:
        """Do nothing, because the workers of a bare handler only gather their ranks."""

    def exit_codes(self) -> Mapping[str, int]:
        return {name: node.exit_code for name, node in self.nodes.items() if node.exit_code is not None}

    def logs(self) -> Sequence[LogLine]:
        return self._log

    def log(self, node: str, text: str) -> None:
        self._log.append(LogLine(self.now, node, text))

    def close(self) -> None:
        with self._resources:
            self.recording.end()
            for node in self.living:
                self._note(Fault(FaultKind.KILL, node.name))
                self.history.record(on.Exited(self.now, node, node.host.reap(), ""))

    def start_node(self, name: str, spec: NodeSpec = NodeSpec(kind=NodeKind.HANDLER)) -> None:  # noqa: B008
        node = HandlerNode(name, spec.kind)
        node.start_on(self.hosts.start(node, self.protocol, partial(self._configure, node)))
        self.nodes[name] = node
        self.counts["processes"] += 1

    def _configure(self, node: HandlerNode, endpoint: str, address: str) -> HandlerConfig:
        """Nodes that are alike detect their addresses, because the dynamic protocol names a node by ``local_addr``."""
        job, device = self.job, self.hosts.device
        is_alike = job.hosts is HostKind.ALIKE and node.is_ours and self.is_simulated
        place = {"backend": job.backend, "endpoint": endpoint, "run_id": self.protocol.run_id}
        own = {"min_nodes": job.min_nodes, "max_nodes": job.max_nodes, "local_addr": None if is_alike else address}
        parameters = {**self.protocol.conf, **place, **own}
        if device == "npu" and parameters.keys().isdisjoint(NPU_CONF):
            parameters |= NPU_CONF
        # If PyTorch's dynamic handler shares a TCPStore, it fails when a node joins a running job (defect D-A).
        environment = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": str(int(job.kind is not NodeKind.PYTORCH_HANDLER))}
        bug = "" if node.kind is NodeKind.PYTORCH_HANDLER else job.bug
        return HandlerConfig(node.kind, parameters, environment, address, device, bug, job.workers, self._subclass)

    # --- calls ------------------------------------------------------------------------------------------------------

    def begin(self, node: HandlerNode, method: str, *arguments: Any, thread: CallingThread | None = None) -> on.Began:
        """Begin a call of ``HandlerProcess``. By default, it runs in the main thread unless that is busy."""
        method = getattr(method, "value", method)
        thread = thread or (CallingThread.SECOND if node.call else CallingThread.MAIN)
        store, deadline = self.read_store(), self.now + self._limit_s(node, method, arguments)
        whole = self.history.whole_round()
        call = on.Began(self.now, node, method, arguments, thread, deadline, node.member, store, whole)
        self.history.record(call)
        self.counts["joins"] += method == Method.JOIN
        node.host.send(Invocation(len(self._calls), method, arguments, thread is CallingThread.MAIN))
        self._calls.append(call)
        return call

    def _limit_s(self, node: HandlerNode, method: str, arguments: Sequence[Any]) -> float:
        if method in (Method.JOIN, "await_key", "load_extra_data"):
            return float(arguments[-1]) if arguments else self.protocol.join_timeout_s
        if method in on.CLOSINGS:
            return self.protocol.closing_limit_s
        if method in on.QUESTIONS and not node.is_ours:
            return float(self.protocol.conf.get("read_timeout", READ_TIMEOUT_S))
        return node.cut_off_at + self.protocol.join_timeout_s - self.now if method in on.QUESTIONS else math.inf

    def await_end(self, call: on.Began, due_at: float | None = None) -> on.Ended | None:
        due_at = self.now + self.patience_s if due_at is None else due_at
        self.wait_until(lambda: call not in call.node.running, due_at - self.now)
        self.history.record(on.Awaited(self.now, call.node, call, due_at))
        return self.history.end_of(call)

    def call(self, node: HandlerNode, method: str, *arguments: Any) -> on.Ended | None:
        """Make a call that waits for no other node. Meanwhile, the node's gate holds nothing."""
        node.turn.release()
        return self.await_end(self.begin(node, method, *arguments))

    def read_store(self) -> StoredRun:
        store = self.protocol.read_run()
        self._receive_from_gates()
        if store != (before := self.history.store):
            self.counts["closings"] += store.status == CLOSED != before.status
            self.history.record(on.Changed(self.now, before, store))
        return store

    def read_whole_round(self) -> Sequence[HandlerNode]:
        """Return the members of the final round, or no nodes unless all of them are idle and have their leases."""
        self.read_store()
        members = self.history.whole_round().members
        return [] if any(node.call for node in members) else members

    def has_lease(self, node: HandlerNode) -> bool:
        return bool(node.lease) and self.protocol.has_lease(node.lease)

    def note_departure(self, node: HandlerNode, since: float) -> None:
        self.history.record(on.Left(self.now, node, since, self.has_lease(node)))

    # --- time and turns ---------------------------------------------------------------------------------------------

    def advance(self, seconds: float) -> None:
        end, before = self.now + seconds, {node: node.gate.requests for node in self.living if node.is_ours}
        while (left_s := end - self.now) > 0:
            self._receive(left_s)
        if sent := {node: node.gate.requests - earlier for node, earlier in before.items()}:
            node = max(sent, key=sent.__getitem__)
            self.history.record(on.TimePassed(self.now, node, max(0, seconds), sent[node]))

    def wait_until(self, condition: Callable[[], object], timeout_s: float) -> bool:
        deadline = self.now + timeout_s
        self._receive(0)
        while not condition():
            if self.now >= deadline:
                return False
            self._receive(min(deadline - self.now, self.poll_s))
        return True

    def let_all_run(self) -> None:
        for node in self.living:
            node.turn.run_freely()

    def hold_all(self) -> None:
        """Block all nodes. Then each request that others have seen is in its own node's trace, too."""
        for node in self.living:
            node.turn.take_turns()
        for node in self.living:
            self.wait_until_blocked(node)

    def catch_up(self) -> None:
        """Read the store, and let the nodes whose waits have ended come to their next requests."""
        self._receive(0)
        self.read_store()
        for node in self.living:
            if node.turn.held or node.is_paused:
                since = node.turn.held_since if node.turn.held else node.faults[FaultKind.PAUSE]
                self.history.record(on.Delayed(self.now, node, self.now - since))
            if (node.turn.long_poll or node.request) and not self._is_blocked(node, math.inf):
                self.wait_until_blocked(node)

    def wait_until_blocked(self, node: HandlerNode) -> None:
        began_at = self.now

        def is_blocked() -> bool:
            return self._is_blocked(node, self.now - began_at)

        if self.wait_until(is_blocked, BLOCK_TIMEOUT_S) and node.call and node.turn.held is None:
            self.wait_until(lambda: node.turn.held, NEEDLESS_WAIT_S)
            self.wait_until(is_blocked, BLOCK_TIMEOUT_S)

    def _is_blocked(self, node: HandlerNode, silent_s: float) -> bool:
        never_blocks = node.turn.runs_freely or not node.can_reach_store or bool(node.gate.overtaken)
        return never_blocks or not node.call or node.turn.held is not None or self.protocol.is_waiting(node, silent_s)

    # --- reports ----------------------------------------------------------------------------------------------------

    def _receive(self, timeout_s: float) -> None:
        for node, what, value in self.hosts.receive_reports(timeout_s):
            self._receive_from_gates()  # A gate reports a request before its node reports the result.
            if what == EXITED:
                self._reap(node)
            elif what == "result":
                self._on_result(self._calls[value[0]], value[1])
            elif what == "renewed":
                self.history.record(on.Renewed(self.now, node))
            elif what == "killed":
                self._note(Fault(FaultKind.KILL, node.name), "kills")
            else:
                node.note_progress(what, value)
        self._receive_from_gates()

    def _receive_from_gates(self) -> None:
        for node, event in self.hosts.take_gate_events():
            match event:
                case AppliedWrite():
                    self.counts["replies lost"] += event.lost_at is not None
                    facts = self.protocol.note_write(node, event)
                    self.history.record(on.Wrote(self.now, node, event.is_late, event.lost_at is not None, **facts))
                case Strike():
                    self._on_strike(node, event)
                case Exchange():
                    if not node.running_in(CallingThread.WORKER):  # Otherwise it may be the watch of the worker.
                        node.turn.forget()
                    node.turn.watch(event)
                case InterceptedRequest() if node.call == Method.JOIN and not (node.turn.runs_freely or node.asked):
                    self._hold_for_turn(node, event)
                case _:
                    node.turn.watch(None)
                    if event:
                        node.gate.perform(event)

    def _hold_for_turn(self, node: HandlerNode, request: InterceptedRequest) -> None:
        """PyTorch's handler fails at its backend's ``read_timeout``, so a request that it repeats is not held again."""
        is_repeated = not node.is_ours and node.turn.held is not None and node.turn.held.is_abandoned
        if not node.is_ours:  # Its heartbeat can change the state, too.
            node.turn.release()
        node.turn.hold(request, self.now)
        if is_repeated:
            node.turn.release()

    def _on_strike(self, node: HandlerNode, strike: Strike) -> None:
        fate = strike.fault.fate
        is_lost = fate in (*LOSSES, *STALLS)
        if strike.plan is node.gate.reply_plan:
            self.counts["replies dropped"] += is_lost
        else:
            self.counts.update(["faults of requests", *(f"race fault={kind.value}" for kind in strike.kinds)])
        self.history.record(on.Struck(self.now, node, fate is Fate.HELD, is_lost, strike.is_slow, fate in STALLS))
        if is_lost and strike.fault.target is RequestKind.WATCH:
            node.turn.watch(None)
        elif fate is Fate.HISTORY_FORGOTTEN:
            self._note_forgotten_history()

    def _on_result(self, call: on.Began, outcome: Any) -> None:
        node, store = call.node, self.read_store()
        was_troubled = self.history.is_troubled(node) or bool(self.history.of(on.Struck, node, call.time))
        end = on.Ended(self.now, node, call, outcome, store, was_troubled)
        if outcome:
            self.log(node.name, f"{call.method}: {outcome}")
        if call.thread is CallingThread.MAIN:
            node.turn.forget()
        node.gate.end_plan_of(call.method)
        self.counts["timeouts"] += end.error == "RendezvousTimeoutError"
        self.counts["departures"] += call.method == Method.LEAVE
        self.history.record(end)
        if call.method == Method.JOIN and not end.error:
            self.history.record(on.Joined(self.now, node, self.protocol.unique_round(node, outcome[0]), *outcome))
        has_left = call.method == Method.LEAVE or (call.method == Method.SHUTDOWN and store.status != CLOSED)
        if has_left and call.member and node.is_ours and not end.error:
            self.note_departure(node, call.time)
        elif end.error == "KeyboardInterrupt":
            self.note_departure(node, self.history.calls("interrupt", node=node, since=call.time)[0].time)

    def _note(self, fault: Fault, *counts: str) -> None:
        self.counts.update(counts)
        self.history.record(on.Injected(self.now, fault))
        if fault.kind in self.protocol.state_losses:
            for node in self.nodes.values():  # The manual lets no creation be delayed until the state has expired.
                node.gate.drop_late_creations()
            self.protocol.forget_rounds()
            self.history.record(on.StateLost(self.now))

    def _note_forgotten_history(self) -> None:
        self.counts["cleared"] += 1
        self.history.record(on.HistoryForgotten(self.now))

    def _reap(self, node: HandlerNode) -> None:
        output = "" if FaultKind.KILL in node.faults else self.hosts.output()
        self.history.record(on.Exited(self.now, node, node.host.reap(), output))
        self.log(node.name, f"exit code {node.exit_code}")
