"""Calls each public method of a handler, on nodes in any role."""

from __future__ import annotations

import math

from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.agents import POLL_S, HandlerAgents
from rallypoint.testing.handlers.cluster import HandlerCluster
from rallypoint.testing.handlers.events import CLOSED, CallingThread
from rallypoint.testing.handlers.margins import EARLY_EXPIRY_S, ELECTION_S, JUST_BEFORE_S, LATE_EXPIRY_S
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.schedule import Ask, AwaitKey, AwaitTimeout, End, Ending, Leave, Method

SHORT_WAIT_S = 3.0
HEAD_START_S = 0.05
"""The time that a second thread gets to begin its call. A simulated thread never needs more, but a real one may."""


class Interface:
    def __init__(self, cluster: HandlerCluster, agents: HandlerAgents) -> None:
        self._cluster = cluster
        self._history = cluster.history
        self._poll = agents.poll

    def perform(self, step: Ask | Leave | AwaitTimeout | AwaitKey | End) -> None:
        if (node := self._cluster.nodes.get(step.node)) is None or not node.can_reach_store:
            return
        match step:
            case Ask():
                self._ask(node)
            case Leave():
                self._leave(node)
            case AwaitTimeout() if node.call and node.join and node.join.arguments:
                self._await_timeout(node, node.join)
            case AwaitKey(_, seconds) if node.is_ours and node.member and not node.running:
                self._cluster.counts["pending waits"] += 1
                self._await_key(node, seconds)
            case End(_, how):
                self._end(node, how)
        self._cluster.hold_all()

    def idle(self, seconds: float) -> None:
        """Let time pass in a whole round, and then call ``num_nodes_waiting`` on its members and on our other nodes."""
        cluster = self._cluster
        self._outlast_faults()
        members = cluster.read_whole_round()
        if not members or not all(node.can_reach_store for node in cluster.living):
            return
        waiting = [node for node in cluster.living if node.call]
        cluster.let_all_run()
        ends_at = cluster.now + seconds
        if seconds >= SHORT_WAIT_S and members[-1].is_ours:
            cluster.call(members[-1], "await_key", "missing", False, SHORT_WAIT_S)
        cluster.advance(ends_at - cluster.now)
        for node in cluster.living:
            if cluster.read_whole_round() == members and (node in members or (node.is_ours and not node.member)):
                self._poll(node, Method.COUNT_WAITING, on.PolledWhileIdle, cluster.patience_s)
        cluster.read_store()
        self._history.record(on.RoundWatched(cluster.now, members[0], members, waiting))
        cluster.counts["idle rounds"] += 1
        cluster.hold_all()

    def let_closed_run_expire(self) -> bool:
        """Kill the nodes of a closed run, wait until the run expires, and return whether there was such a run.

        A run expires after ``closed_ttl``, or after the dynamic protocol's ``ttl``, which only the simulator can await.
        """
        cluster, history, protocol = self._cluster, self._history, self._cluster.protocol
        ttl_s = protocol.closed_for_s if cluster.is_simulated else protocol.closed_ttl_s
        if cluster.read_store().status != CLOSED or ttl_s == math.inf:
            return False
        for node in cluster.living:
            cluster.kill(node)
        gone_at = cluster.now + ttl_s + LATE_EXPIRY_S + ELECTION_S * history.has_store_restarted()
        for closer in history.closers()[:1]:
            cluster.advance(closer.time + ttl_s - EARLY_EXPIRY_S - JUST_BEFORE_S - cluster.now)
            cluster.read_store()
        cluster.advance(gone_at - cluster.now)
        store = cluster.read_store()
        history.record(on.Aged(cluster.now, store, ttl_s))
        protocol.forget_rounds()
        cluster.counts["reuses"] += 1
        return True

    def _outlast_faults(self) -> None:
        """Stop losing replies, and wait until each node has recovered from its recent faults or has lost its lease."""
        cluster = self._cluster
        for node in cluster.living:
            node.gate.reply_plan.faults.clear()
        calm_at = max((node.troubled_until for node in cluster.living), default=0)
        cluster.advance(min(cluster.protocol.ttl_s, calm_at - cluster.now))
        members = [node for node in cluster.living if node.is_ours and node.member and node.can_reach_store]
        cluster.wait_until(lambda: not any(node.is_recovering for node in members), cluster.protocol.lease_gone_s)
        cluster.catch_up()

    def _ask(self, node: HandlerNode) -> None:
        cluster = self._cluster
        cluster.counts["questions"] += 1
        cluster.call(node, "describe")
        if node.is_ours or not node.call:  # PyTorch's handlers allow only one call at a time.
            self._poll(node, Method.IS_CLOSED)
        if node.is_ours:
            self._poll(node, Method.COUNT_WAITING)
            cluster.call(node, "count_in_store")
            self._end_wait_for_key(node)

    def _await_key(self, node: HandlerNode, seconds: float) -> on.Began:
        number = len(self._history.calls("await_key"))
        uses_clone = bool((number + self._history.job.seed) % 2)
        return self._cluster.begin(node, "await_key", f"key {number}", uses_clone, seconds, thread=CallingThread.WORKER)

    def _end_wait_for_key(self, node: HandlerNode) -> None:
        """Check that the node's wait for a key ends.

        If the node's round is whole, a member sets the key. If the round was replaced or the job has failed, the wait
        must end by itself.
        """
        cluster, wait = self._cluster, node.running_in(CallingThread.WORKER)
        members, has_failed = cluster.read_whole_round(), self._history.store.outcome == "failed"
        if not (node.member and (members or has_failed)) or (wait and wait.member is not node.member):
            return
        if node not in members:
            cluster.await_end(wait or self._await_key(node, 2 * cluster.patience_s))
        elif wait:
            cluster.call(next(it for it in reversed(members) if it.is_ours), "set_keys", wait.arguments[0])
            cluster.await_end(wait)

    def _leave(self, node: HandlerNode) -> None:
        cluster, began_at = self._cluster, self._cluster.now
        if node.is_ours and node.join and node.call:
            node.turn.run_freely()
            while node.call and cluster.now < began_at + cluster.patience_s:
                if (end := cluster.call(node, "interrupt")) and end.outcome:
                    break
                cluster.wait_until(lambda: node.request or not node.call, POLL_S)  # The node is creating its handler.
            cluster.await_end(node.join)
            cluster.counts["departures"] += node.member is None
        if node.is_ready and node.member:
            cluster.call(node, Method.LEAVE)

    def _await_timeout(self, node: HandlerNode, join: on.Began) -> None:
        cluster = self._cluster
        node.turn.run_freely()
        cluster.await_end(join)
        if not node.member:
            cluster.note_departure(node, join.deadline)

    def _end(self, node: HandlerNode, how: Ending) -> None:
        cluster = self._cluster
        if how in (Ending.LEAVE, Ending.SHUTDOWN) and self._end_join(node, how):
            return
        if node.call:  # Only leave and shutdown are called beside a join, so end the join first.
            self._leave(node)
        if node.call or (not node.is_ours and how in (Ending.LEAVE, Ending.SUCCEEDED, Ending.FAILED)):
            return
        if how is Ending.LEAVE:
            cluster.call(node, Method.LEAVE, True)
        elif cluster.read_store().status != CLOSED or how is Ending.FAILED:
            members = cluster.read_whole_round()
            if how in (Ending.SUCCEEDED, Ending.FAILED):
                cluster.call(node, "end_job", how.value)
            else:
                cluster.call(node, *[Method.CLOSE] if how is Ending.SET_CLOSED else [Method.SHUTDOWN, how])
            for member in (it for it in members if it.is_ours and it.member):
                for question in on.QUESTIONS:
                    self._poll(member, question)

    def _end_join(self, node: HandlerNode, how: Ending) -> bool:
        """Let a second thread end the node's join, and return whether the node was joining.

        A real thread can be late, so on a real cluster this happens only while a whole round keeps the node waiting.
        """
        cluster = self._cluster
        if not (node.is_ours and node.call == Method.JOIN and (cluster.is_simulated or cluster.read_whole_round())):
            return False
        call = cluster.begin(node, "end_wait", how)
        cluster.advance(HEAD_START_S)
        node.turn.release()
        end = cluster.await_end(call)
        if end is None or end.outcome is None:
            return False
        node.turn.run_freely()
        has_awaited_join = end.outcome and end.is_quick and cluster.is_simulated  # A slow call may have given up.
        cluster.wait_until(lambda: not node.call, POLL_S if has_awaited_join else cluster.patience_s)
        cluster.note_departure(node, call.time)
        cluster.counts.update(["waits ended by a second thread", "departures"])
        return True
