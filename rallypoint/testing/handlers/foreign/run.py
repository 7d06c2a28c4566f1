"""Makes the calls that torchrun's agent would make to a foreign handler. All nodes run freely."""

from __future__ import annotations

from collections.abc import Sequence

from rallypoint.testing import schedule as steps
from rallypoint.testing.cluster import ClusterError, NodeSpec
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.foreign.cluster import CALL_S, ForeignCluster
from rallypoint.testing.handlers.foreign.promises import PROMISES, TIMEOUT, find_join_timeout, is_disturbed, was_struck
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.run import HandlerRun
from rallypoint.testing.schedule import Method, Step

TURN_S = 0.05
MAX_NEEDLESS_ROUNDS = 3
"""A handler may count a node that has died while it waited, until a new round has formed."""


class ForeignRun(HandlerRun):
    """In a turn, each agent acts once, and then a moment passes."""

    cluster: ForeignCluster
    promises = PROMISES

    def take_turns(self) -> bool:
        if not self.checker.violation:
            for node in [node for node in self.cluster.living if not node.is_paused and self._may_act(node)]:
                self._act(node)
            self.cluster.advance(TURN_S)
            self._observe()
        return not self.checker.violation

    def complete_round(self) -> int:
        """Unless a node is away or the run is closed, demand a whole round in which nobody is told to join again."""
        cluster, history = self.cluster, self.cluster.history
        if history.closed_rounds or not all(node.can_reach_store for node in cluster.living):
            return 0
        deadline, needless_rounds = cluster.now + cluster.subject.recovery_s, set()
        while self.take_turns():
            settled, members = on.Settled(cluster.now, cluster.living, True), cluster.read_whole_round()
            have_answered = members and all(it.last and it.last.call.method == Method.COUNT_WAITING for it in members)
            if cluster.now > deadline and not self.checker.accepts(settled):
                history.record(settled)
            elif have_answered and self.checker.accepts(settled) and not self._is_broken(members[0]):
                if not any(map(self._must_join, members)) and not any(map(self._has_failed, members)):
                    history.record(settled)
                    return len(members)
                needless_rounds.add(history.store.round)
                if len(needless_rounds) > MAX_NEEDLESS_ROUNDS or cluster.now > deadline:
                    self._poll(members, Method.COUNT_WAITING, on.Polled)
            if cluster.now > deadline + cluster.subject.recovery_s:  # The members have their round, but do not answer.
                for call in [call for node in history.whole_round().members for call in node.running]:
                    cluster.await_end(call)
                if not self.checker.violation:
                    raise ClusterError("the nodes have a round, but its members have never all answered 0")
        return 0

    def wait_for_more_nodes(self) -> None:
        """Let too few nodes wait for longer than a last call, and until their timeout if that is short enough."""
        cluster, subject = self.cluster, self.cluster.subject
        self.take_turns()
        if (limit_s := find_join_timeout(cluster.protocol.conf)) and limit_s <= subject.recovery_s:
            for call in cluster.history.calls(Method.JOIN):
                cluster.await_end(call, call.time + limit_s + CALL_S)
                cluster.counts["timeouts awaited"] += 1
        else:
            cluster.wait_until(lambda: self.checker.violation, subject.absence_s)

    def count_newcomer(self, name: str) -> None:
        """Let this node wait behind a whole round whose members do not react, until each of them has counted it."""
        members, newcomer = self.cluster.read_whole_round(), self.cluster.nodes.get(name)
        if newcomer and not self.checker.violation:
            self.cluster.begin(newcomer, Method.JOIN)
            self._poll(members, Method.COUNT_WAITING, on.PolledWhileIdle)

    def close_run(self, closer: str, standby: str, latecomer: str) -> None:
        """Close the run while one node waits. Every node must learn of that, and must then be refused."""
        cluster = self.cluster
        if self.checker.violation:
            return
        members = cluster.read_whole_round()
        self._poll(members, Method.IS_CLOSED, on.Polled)
        cluster.call(members[0], "describe")
        self.count_newcomer(standby)
        end = cluster.call(next((it for it in members if it.name == closer), members[0]), Method.CLOSE)
        if not end or end.error:
            return
        self._poll(idle := [*members, cluster.nodes[latecomer]], Method.IS_CLOSED, on.Polled)
        for node in idle:
            if not self.checker.violation:
                cluster.await_end(cluster.begin(node, Method.JOIN), cluster.now + cluster.subject.recovery_s)
        for call in [call for node in cluster.living for call in node.running]:
            if not self.checker.violation:
                cluster.await_end(call, cluster.now + cluster.subject.recovery_s)
        for node in cluster.living:
            if not self.checker.violation:
                cluster.call(node, Method.SHUTDOWN)

    def play_to_end(self) -> None:
        self.check_all()

    def _control(self, step: Step) -> None:
        match step:
            case steps.Recover():
                super()._control(step)
            case steps.Call(name, Method.JOIN) if (node := self.cluster.nodes[name]).member:
                if self.cluster.wait_until(lambda: not node.call, CALL_S) and not self._has_failed(node):
                    self.cluster.begin(node, Method.JOIN)
            case steps.Idle(seconds) if len(self.cluster.read_whole_round()) == len(self.cluster.living):
                end = self.cluster.now + seconds
                while self.cluster.now < end and not self.checker.violation:
                    for node in self.cluster.living:
                        self._agents.poll(node, Method.COUNT_WAITING)
                    self.cluster.counts["idle rounds"] += 1
                    self.cluster.advance(TURN_S)

    def _wait(self, seconds: float) -> None:
        end = self.cluster.now + seconds
        while self.cluster.now < end and self.take_turns():
            pass

    def _poll(self, nodes: Sequence[HandlerNode], method: Method, kind: type[on.Polled]) -> None:
        for node in nodes:
            self._agents.poll(node, method, kind, self.cluster.subject.recovery_s)

    def _may_act(self, node: HandlerNode) -> bool:
        """The members of a round ask at the same time, so that there are moments at which all have answered."""
        peers = self.cluster.history.members_of(node.member.round) if node.member else []
        return not node.call and (self._must_join(node) or not any(peer.call for peer in peers))

    def _act(self, node: HandlerNode) -> None:
        """An agent exits if its handler fails. Its job manager starts it again, once its faults have ended."""
        cluster = self.cluster
        if self._has_failed(node):
            if node.can_reach_store:
                cluster.kill(node)
                cluster.start_node(node.name, NodeSpec(kind=node.kind))
        elif self._must_join(node):
            cluster.begin(node, Method.JOIN)
        elif node.member and node.member.round in cluster.history.gathered_rounds:
            cluster.begin(node, Method.COUNT_WAITING)

    def _has_failed(self, node: HandlerNode) -> bool:
        """A healthy node keeps its handler after a timeout, because a new one could hide that the old one is stuck."""
        error = node.last.error if node.last else ""
        return bool(error) and (error != TIMEOUT or was_struck(self.cluster.history, node))

    def _must_join(self, node: HandlerNode) -> bool:
        """The members of a full round do not react to standbys, which the interface allows a handler to count."""
        if node.member is None or self._is_broken(node):
            return True
        others = [it for it in self.cluster.living if not (it.member and it.member.round == node.member.round)]
        is_full = node.member.world_size == self.cluster.job.max_nodes
        return node.is_told_to_join and not (is_full and others and not any(it.member for it in others))

    def _is_broken(self, node: HandlerNode) -> bool:
        """Return whether this member's workers would fail, because a peer has gone or does not come.

        Shortly after a fault, a round may count a node that is lost. At other times, the members wait for all.
        """
        cluster, history = self.cluster, self.cluster.history
        assert node.member is not None
        joins = history.joins_of(node.member.round)
        if any(it.node.member is not it or history.was_away(it.node) for it in joins):
            return True
        is_overdue = len(joins) < node.member.world_size and cluster.now > joins[-1].time + cluster.subject.absence_s
        return is_overdue and is_disturbed(history)
