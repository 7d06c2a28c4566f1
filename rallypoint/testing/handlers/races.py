"""Lets any calls of handlers overlap under any faults. While a request of one call is held, the next calls begin."""

from __future__ import annotations

import math

from rallypoint.testing.gates.faults import Plan, Symptom, parse_faults
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.agents import HandlerAgents
from rallypoint.testing.handlers.cluster import HandlerCluster
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.process import EXTRA_DATA_ROUND
from rallypoint.testing.schedule import Act, Begin, Method

BRIEF_WAIT_S = 0.5
"""A call that waits for other nodes goes on for so long before the next step."""
LOAD_TIMEOUT_S = 3.0
HEARTBEAT_WAIT_S = 4.0
"""A node that sends heartbeats has sent one within this time."""
OUTCOMES = (Act.SUCCEEDED, Act.FAILED)
EXTRA_DATA_ACTS = (Act.PUBLISH, Act.LOAD)


class Races:
    def __init__(self, cluster: HandlerCluster, agents: HandlerAgents) -> None:
        self._cluster = cluster
        self._history = cluster.history
        self._agents = agents
        self._has_begun = False
        self._calls: list[on.Began] = []  # These must end with the race. A join goes on after it.

    def begin(self, step: Begin, node: HandlerNode) -> None:
        cluster = self._cluster
        if (act := self._possible_call(node, step.call)) is None:
            return
        self._has_begun = True
        cluster.counts[f"race call={act.value}"] += 1
        if not (node.is_ours or node.call):  # As PyTorch's does, ``create_backend`` asks each endpoint only once.
            cluster.call(node, "describe")
        is_interruption = act is Act.LEAVE and node.call == Method.JOIN
        method = (
            node.call if is_interruption else "end_job" if act in OUTCOMES else "" if act is Act.RENEW else act.value
        )
        if faults := parse_faults(step.faults, step.skipped):
            losses = Symptom(step.losses if cluster.is_simulated else "reset")
            node.gate.plan = Plan(method, faults, losses, cluster.job.seed + len(self._history.of(on.Struck, node)))
        if is_interruption:
            node.turn.run_freely()
            if (end := cluster.call(node, "interrupt")) and end.outcome and node.join:
                self._calls.append(node.join)
        elif act is Act.JOIN:
            self._join(node)
        elif act is Act.RENEW:
            seconds = min(cluster.protocol.ttl_s, HEARTBEAT_WAIT_S)
            cluster.wait_until(lambda: node.gate.overtaken or not node.gate.plan.faults, seconds)
        else:
            if not node.is_ours and faults:  # PyTorch's handler sends no request while it remembers what it has read.
                cluster.advance(cluster.protocol.answer_lag_s)
            key, _, value = step.entry.partition("=")
            arguments: dict[Act, list[object]] = {
                Act.PUBLISH: [key, value],
                Act.LOAD: [key, LOAD_TIMEOUT_S],
                **{it: [it.value] for it in OUTCOMES},
            }
            node.turn.release()
            self._calls.append(cluster.begin(node, method, *arguments.get(act, ())))
        self._let_calls_go_on()

    def proceed(self, steps: float = 1) -> None:
        for node in self._cluster.nodes.values():
            if node.gate.release_overtaken(steps):
                now, holds = self._cluster.now, [it.time for it in self._history.of(on.Struck, node) if it.is_held]
                self._history.record(on.Delayed(now, node, now - max(holds, default=now), is_overtaken=True))
                self._let_calls_go_on()

    def conclude(self) -> None:
        cluster = self._cluster
        for node in cluster.nodes.values():
            node.gate.plan.drop_holds()
        if self._has_begun:
            self.proceed(math.inf)
            for call in self._calls:
                cluster.await_end(call)
            cluster.hold_all()
            cluster.counts["races"] += 1
            for node in cluster.living:
                if node.gate.plan.call != Method.JOIN:
                    node.gate.end_faults()
            self._has_begun, self._calls = False, []
        if self._history.calls(*EXTRA_DATA_ACTS):
            self._history.record(on.ExtraDataRead(cluster.now, cluster.protocol.read_extra_data(EXTRA_DATA_ROUND)))

    def _possible_call(self, node: HandlerNode, act: Act) -> Act | None:
        """Return the call, or a question in its place if the node has no such method or is busy, or else None."""
        lacks_method = not node.is_ours and act in (Act.LEAVE, Act.ADD, *EXTRA_DATA_ACTS, *OUTCOMES)
        lacks_extra_data = act in EXTRA_DATA_ACTS and not self._cluster.protocol.is_etcd_rendezvous
        is_joining = node.call == Method.JOIN
        is_possible = (
            not node.call or act in (Act.RENEW, *on.QUESTIONS) or (act in (Act.LEAVE, Act.JOIN) and is_joining)
        )
        if not node.can_reach_store or node.asked or (node.call and not node.is_ours and act is not Act.RENEW):
            return None
        return act if is_possible and not (lacks_method or lacks_extra_data) else Act.COUNT_WAITING

    def _join(self, node: HandlerNode) -> None:
        cluster = self._cluster
        self._agents.call(node, Method.JOIN)
        if not node.gate.plan.has_hold and any(other.gate.overtaken for other in cluster.living):
            cluster.let_all_run()  # This join is to overtake a call, whether or not the members react.
            cluster.advance(BRIEF_WAIT_S)
            cluster.hold_all()

    def _let_calls_go_on(self) -> None:
        """Wait until each call has ended, is held, or has had its time to wait for others."""
        for call in self._calls:
            node, seconds = call.node, BRIEF_WAIT_S if call.method == Act.LOAD else self._cluster.patience_s
            self._cluster.wait_until(lambda: node.gate.overtaken or call not in node.running, seconds)  # noqa: B023
