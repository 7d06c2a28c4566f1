"""Makes the calls that the agents of bare handlers would make, and checks that their job recovers."""

from __future__ import annotations

from collections.abc import Callable

from rallypoint.testing.cluster import FaultKind, NodeKind
from rallypoint.testing.gates.faults import Plan
from rallypoint.testing.handlers.cluster import HANG_LAG_S, HandlerCluster
from rallypoint.testing.handlers.monitor import CLOSED, FINAL, Snapshot
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.schedule import Method

RACE_TIMEOUT_S = 10.0
RECOVERY_TIMEOUT_S = 30.0
NOTIFICATION_TIMEOUT_S = 5.0  # from the end of a dead member's lease
MONITOR_INTERVAL_S = 0.1
NOT_RENEWED = "a lease is not renewed"


class Agents:
    """``observe`` takes note of what the nodes have done, and ``start_replacement`` starts one more node."""

    def __init__(
        self, cluster: HandlerCluster, observe: Callable[[], object], start_replacement: Callable[[], object]
    ) -> None:
        self._cluster = cluster
        self._monitor = cluster.monitor
        self._observe = observe
        self._start_replacement = start_replacement

    def call(self, node: HandlerNode, method: Method, timeout_s: float = 0) -> None:
        if method is Method.COUNT_WAITING:  # Our handlers have to answer this even without their store.
            if node.member and not node.call and not node.is_paused and (node.is_ours or not node.is_cut_off):
                self._query(node, method)
        elif not node.is_ready:
            return
        elif method is Method.IS_CLOSED:
            self._query(node, method)
        elif method is Method.JOIN:
            if self._may_join(node):
                self._cluster.begin_join(node, timeout_s)
                self._cluster.wait_until_blocked(node)
        else:
            if method is not Method.LEAVE and self._cluster.check_store().status != CLOSED:
                self._monitor.closing_since = self._cluster.now
            self._cluster.call([node], method)
            if method is Method.CLOSE and not node.call:
                self._ask_whether_closed()

    def _may_join(self, node: HandlerNode) -> bool:
        """Return whether the node may join a round now.

        PyTorch's agent stays in its round until all members have arrived, and its dynamic handler relies on that.
        """
        if node.kind is not NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND or node.member is None:
            return True
        return node.member.version in self._cluster.gathered_rounds

    def _ask_whether_closed(self) -> None:
        for node in self._cluster.living:
            if node.is_ours:
                self.call(node, Method.IS_CLOSED)

    def _query(self, node: HandlerNode, method: Method) -> None:
        """Call a method that only reads, and check its answer.

        An answer is wrong only if the store has not changed for as long as answers may lag.
        """
        cluster = self._cluster
        snapshot = cluster.check_store()
        deadline = cluster.now + (cluster.answer_lag_s(node) if node.kind is cluster.job.kind else 0)
        while True:
            is_last_try = cluster.now >= deadline
            cluster.call([node], method)
            if node.result is None or (expected := self._monitor.expected_answer(node, method, snapshot)) is None:
                return
            is_right = bool(node.result) == expected
            if not is_right and cluster.check_store() != snapshot:
                return
            if is_right or is_last_try:
                self._monitor.check_answer(node, method, snapshot, expected)
                return
            cluster.advance(MONITOR_INTERVAL_S)

    def race(self) -> None:
        """Let the nodes run until the job has recovered, for a limited time."""
        cluster = self._cluster
        deadline = cluster.now + RACE_TIMEOUT_S
        while cluster.now < deadline and not self._monitor.violation:
            has_enough_nodes = sum(node.can_reach_store for node in cluster.living) >= cluster.job.min_nodes
            if not has_enough_nodes or not self._act_as_agents():
                break
        cluster.hold_all()

    def settle(self) -> None:
        """End all pauses and cuts, and check that the job recovers in time.

        PyTorch's nodes are killed first, because nobody promises that a job recovers with them.
        """
        cluster, monitor = self._cluster, self._monitor
        for node in cluster.living:
            node.gate.plan = Plan()
        self._ask_whether_closed()
        for node in cluster.living:
            if node.kind is NodeKind.PYTORCH_HANDLER:
                cluster.kill(node)
                continue
            node.runs_freely = True
            cluster.recover(node, FaultKind.PAUSE)
            cluster.recover(node, FaultKind.CUT_STORE)
        limit_s = RECOVERY_TIMEOUT_S + cluster.loss_s - cluster.protocol.ttl_s  # Slow replies delay each eviction.
        deadline = cluster.rendezvous_time + limit_s + float(cluster.protocol.conf["last_call_timeout"])
        broken_since: dict[tuple[HandlerNode, int], float] = {}
        while not monitor.violation:
            self._replace_lost_nodes()
            asked_at, is_last_try = cluster.now, cluster.rendezvous_time > deadline
            if problem := self._act_as_agents():
                self._check_members_learn_of_deaths(broken_since, asked_at)
            if not problem or is_last_try:
                first_line = f"expected the job to recover within {limit_s:.0f} s, but {problem}"
                lines = [first_line, *map(str, cluster.nodes.values()), f"the store holds: {monitor.snapshot.text}"]
                monitor.expect("EventuallyFinal", not problem, "\n".join(lines), None)
                break
        cluster.hold_all()

    def _replace_lost_nodes(self) -> None:
        """If the run is open, kill the members of closed rounds, and start nodes up to the minimum.

        The members of a closed round finish their work, and never join again.
        """
        cluster = self._cluster
        if cluster.check_store().status != CLOSED:
            for node in cluster.living:
                if node.member and node.member.version in self._monitor.closed_rounds:
                    cluster.kill(node)
            for _ in range(cluster.job.min_nodes - len(cluster.living)):
                self._start_replacement()

    def _check_members_learn_of_deaths(self, since: dict[tuple[HandlerNode, int], float], asked_at: float) -> None:
        for node in self._cluster.living:
            limit_s = self._cluster.loss_s + NOTIFICATION_TIMEOUT_S + HANG_LAG_S * bool(self._cluster.trouble_s(node))
            if node.member is None or node.result != 0:
                continue
            if not all(other.is_alive for other in self._monitor.joiners_of(node.member.version)):
                waited_s = asked_at - since.setdefault((node, node.member.version), self._cluster.now)
                problem = f"expected num_nodes_waiting to report a dead member within {limit_s:g} s, but it returns 0"
                problem += f" while {node}"
                self._monitor.expect("EventuallyTold", waited_s <= limit_s, problem, node)

    def _act_as_agents(self) -> str:
        """Let all nodes run, and join if they are no members or are told to. Return why the job has not recovered."""
        cluster = self._cluster
        nodes = [node for node in cluster.living if node.can_reach_store]
        for node in nodes:
            node.runs_freely = True
            node.release_request()
        cluster.advance(MONITOR_INTERVAL_S)
        self._observe()
        idle = [node for node in nodes if not node.call and self._monitor.snapshot.status != CLOSED]
        for node in idle:
            self.call(node, Method.COUNT_WAITING)
        problem = self._why_not_recovered(cluster.check_store(), [node for node in nodes if node.is_alive])
        if problem == NOT_RENEWED:
            members = [node for node in nodes if node.is_ours and node.member]
            cluster.wait_until(lambda: all(node.has_renewed for node in members), cluster.protocol.ttl_s / 3)
        elif problem:
            for node in idle:
                if node.is_ready and (node.member is None or node.result) and self._may_join(node):
                    cluster.begin_join(node)
        return problem

    def _why_not_recovered(self, snapshot: Snapshot, nodes: list[HandlerNode]) -> str:
        cluster = self._cluster
        if snapshot.status == CLOSED:  # PyTorch's handler cannot notice that while it awaits the address of rank 0.
            is_calling = any(node.call and (node.is_ours or not node.long_poll) for node in nodes)
            return "a call has not ended" if is_calling else ""
        members = cluster.members_of(snapshot.round)
        if snapshot.status != FINAL or not members:
            return "no round is final and has members"
        if snapshot.round not in cluster.gathered_rounds:
            return "the members have not formed a group"
        if not len(members) == snapshot.live_members == len(self._monitor.joiners_of(snapshot.round)):
            return f"{len(members)} members live, and {snapshot.live_members} have their leases"
        # Without a last call, MIN nodes at a time complete a round, and can leave the others out forever.
        if float(cluster.protocol.conf["last_call_timeout"]) and len(members) < min(len(nodes), cluster.job.max_nodes):
            return f"only {len(members)} of {len(nodes)} nodes are members"
        return "" if all(node.has_renewed for node in members if node.is_ours) else NOT_RENEWED
