"""Makes the calls that the agents of bare handlers would make: they join, ask, and start the workers of each round."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from rallypoint.npu.worker import DeviceError
from rallypoint.testing.cluster import Fault, FaultKind, KillPoint, NodeKind
from rallypoint.testing.gates.faults import Plan
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.checker import PromiseChecker
from rallypoint.testing.handlers.cluster import HandlerCluster
from rallypoint.testing.handlers.events import CLOSED
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.process import gather_timeout
from rallypoint.testing.schedule import Method

RACE_TIMEOUT_S = 10.0
MONITOR_INTERVAL_S = 0.1
POLL_S = 0.25


class HandlerAgents:
    """``start_replacement`` starts one more node. The ``checker`` only says when to stop trying."""

    def __init__(
        self, cluster: HandlerCluster, checker: PromiseChecker, start_replacement: Callable[[], object]
    ) -> None:
        self._cluster = cluster
        self._history = cluster.history
        self._checker = checker
        self._start_replacement = start_replacement
        self._gathering_s = 0.0  # No node acts while workers gather, which takes seconds on NPUs.
        self._devices_used_at = 0.0

    def call(self, node: HandlerNode, method: Method, timeout_s: float = 0) -> None:
        if method is Method.COUNT_WAITING:  # Our handlers have to answer this even without their store.
            if node.member and not node.call and not node.is_paused and (node.is_ours or not node.is_cut_off):
                self.poll(node, method)
        elif not node.is_ready:
            return
        elif method is Method.IS_CLOSED:
            self.poll(node, method)
        elif method is Method.JOIN:
            self._join(node, *[timeout_s] if timeout_s and node.is_ours else [])
            self._cluster.wait_until_blocked(node)
        elif self._cluster.call(node, method) and method is Method.CLOSE:
            self._ask_whether_closed()

    def poll(self, node: HandlerNode, method: str, kind: type[on.Polled] = on.Polled, lag_s: float = 0) -> None:
        """Repeat a question until its answer is right or may no longer lag, and record that answer as this ``kind``.

        A plain ``Polled`` has the protocol's lag unless its node is foreign, and a wrong one counts only if the store
        has not changed meanwhile.
        """
        cluster, first = self._cluster, None
        if kind is on.Polled and node.kind is cluster.job.kind and not node.is_foreign:
            may_lag = self._history.is_troubled(node) and node.kind is not NodeKind.PYTORCH_HANDLER
            lag_s = cluster.patience_s if may_lag else cluster.protocol.answer_lag_s
        deadline = cluster.now + lag_s
        while not self._checker.violation and (end := cluster.call(node, method)):
            answer, first = kind(**vars(end)), first or end.call.store
            is_right = self._checker.accepts(answer)
            if not is_right and kind is on.Polled and end.store != first:
                return
            if is_right or end.error or end.call.time >= deadline:
                self._history.record(answer)
                return
            cluster.advance(MONITOR_INTERVAL_S if kind is on.Polled else POLL_S)

    def observe(self) -> None:
        """Catch up with the nodes, and let the members of each complete round run their workers once."""
        cluster, history = self._cluster, self._history
        cluster.catch_up()
        for number in {node.member.round for node in cluster.living if node.member} - history.gathered_rounds:
            members, joins = history.members_of(number), history.joins_of(number)
            dead = [it for it in joins if cluster.is_kill_due(it.node, KillPoint.JOINED)]
            is_complete = {join.world_size for join in joins} == {len(members) + len(dead)}
            are_ready = all(node.is_ready and cluster.protocol.can_gather(node) for node in members)
            if is_complete and are_ready and not self._checker.violation:
                self._gather(members, has_dead_peer=bool(dead))

    def _gather(self, members: Sequence[HandlerNode], *, has_dead_peer: bool) -> None:
        cluster = self._cluster
        for node in members:  # Real collectives do not pass the gate, so no fault may strike their stand-in.
            node.gate.end_faults()
            cluster.recover(node, FaultKind.HANG_ENDPOINT)
        began_at = cluster.now
        gather = ["gather_with_dead_peer"] if has_dead_peer else ["gather", began_at - self._devices_used_at]
        due_at = began_at + cluster.patience_s + 2 * gather_timeout(cluster.hosts.device)
        calls = [cluster.begin(node, *gather) for node in members]
        ends = [end for call in calls if (end := cluster.await_end(call, due_at))]
        self._devices_used_at = cluster.now
        self._gathering_s += cluster.now - began_at
        for end in ends:
            if isinstance(end.outcome, DeviceError) and not self._checker.violation:
                raise end.outcome.explain("an NPU has failed in a round whose ranks and store work with gloo")
        # A busy machine can cost a member its lease, and the end of a round ends the waits in its store.
        is_cut_short = any(end.error for end in ends) and not (cluster.is_simulated or cluster.read_whole_round())
        if not (has_dead_peer or is_cut_short) and len(ends) == len(members):
            self._history.record(on.Gathered(cluster.now, next((it for it in members if it.is_ours), members[0]), ends))
            cluster.counts["groups"] += not self._checker.violation
            cluster.counts["mixed groups"] += len({node.kind for node in members}) > 1
            for node in members:
                if cluster.is_kill_due(node, KillPoint.GATHERED):
                    cluster.inject(Fault(FaultKind.KILL, node.name))

    def race(self) -> None:
        """Let the nodes run until the job has recovered, for a limited time."""
        cluster = self._cluster
        deadline = cluster.now + RACE_TIMEOUT_S
        while cluster.now < deadline and not self._checker.violation:
            has_enough_nodes = sum(node.can_reach_store for node in cluster.living) >= cluster.job.min_nodes
            if not has_enough_nodes or self._checker.accepts(self._act()):
                break
        cluster.hold_all()

    def settle(self) -> None:
        """End all pauses and cuts, and give the job its time to recover.

        PyTorch's nodes are killed first, because nobody promises that a job recovers with them.
        """
        cluster = self._cluster
        for node in cluster.living:
            node.gate.plan = Plan()
        self._ask_whether_closed()
        for node in cluster.living:
            if node.kind is NodeKind.PYTORCH_HANDLER:
                cluster.kill(node)
            else:
                node.turn.run_freely()
                cluster.recover(node, FaultKind.PAUSE)
                cluster.recover(node, FaultKind.CUT_STORE)
        deadline = (
            cluster.now - self._gathering_s + cluster.patience_s + float(cluster.protocol.conf["last_call_timeout"])
        )
        while not self._checker.violation:
            self._replace_lost_nodes()
            is_last_try = cluster.now - self._gathering_s > deadline
            settled = self._act()
            if is_last_try or self._checker.accepts(settled):
                self._history.record(settled)
                break
        cluster.hold_all()

    def _act(self) -> on.Settled:
        """Let all nodes run for a moment, and let those join that are no members or are told to."""
        cluster = self._cluster
        nodes = [node for node in cluster.living if node.can_reach_store]
        for node in nodes:
            node.turn.run_freely()
        cluster.advance(MONITOR_INTERVAL_S)
        self.observe()
        idle = [node for node in nodes if not node.call and self._history.store.status != CLOSED]
        for node in idle:
            self.call(node, Method.COUNT_WAITING)
        nodes = [node for node in nodes if node.is_alive]
        if not self._checker.accepts(on.Settled(cluster.now, nodes, had_time_to_renew=False)):
            for node in idle:
                if node.is_ready and (node.member is None or node.is_told_to_join):
                    self._join(node)
        elif idle:
            members = [node for node in nodes if node.is_ours and node.member]
            cluster.wait_until(lambda: all(node.keeps_renewing for node in members), cluster.protocol.ttl_s / 3)
        return on.Settled(cluster.now, nodes, had_time_to_renew=True)

    def _join(self, node: HandlerNode, *timeout_s: float) -> None:
        """PyTorch's agent stays in its round until all members have arrived, and its dynamic handler relies on that."""
        history, member = self._history, node.kind is NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND and node.member
        if member and member.round not in history.gathered_rounds:
            return
        if history.job.endpoints == 1 and history.has_used_up_handler(node):  # A new one knows no other member yet.
            self._cluster.recover(node, FaultKind.HANG_ENDPOINT)
            node.gate.can_fail_over = False
        self._cluster.begin(node, Method.JOIN, *timeout_s)

    def _ask_whether_closed(self) -> None:
        for node in self._cluster.living:
            if node.is_ours:
                self.call(node, Method.IS_CLOSED)

    def _replace_lost_nodes(self) -> None:
        """If the run is open, start nodes up to the minimum. The members of a closed round never join again."""
        cluster = self._cluster
        if cluster.read_store().status != CLOSED:
            for number in self._history.closed_rounds:
                for node in self._history.members_of(number):
                    cluster.kill(node)
            for _ in range(cluster.job.min_nodes - len(cluster.living)):
                self._start_replacement()
