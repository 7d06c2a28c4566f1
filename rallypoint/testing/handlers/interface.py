"""Calls each public method of a handler, on nodes in any role."""

from __future__ import annotations

from collections.abc import Sequence

from rallypoint.testing.cluster import Fault, FaultKind
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.agents import POLL_S, HandlerAgents
from rallypoint.testing.handlers.cluster import HandlerCluster
from rallypoint.testing.handlers.events import CLOSED, CallingThread
from rallypoint.testing.handlers.margins import (
    CALL_S,
    JOIN_TIMEOUT_S,
    KEY_NEWS_S,
    NEWS_S,
    OLD_STORE_LASTS_S,
    WITHDRAWAL_S,
)
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.schedule import Ask, AwaitKey, AwaitTimeout, End, Ending, Idle, Leave, Method

SHORT_WAIT_S = 3.0
KEYS_PER_MEMBER = 25
"""Before a long idle time, each member writes so many keys, which must outlast it."""
HEAD_START_S = 0.05
"""A second thread has begun its call within this time, unless it is a real one."""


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
            case AwaitTimeout() if node.call and node.join and node.join.deadline - node.join.time < JOIN_TIMEOUT_S - 1:
                self._await_timeout(node, node.join)
            case AwaitKey(_, seconds) if node.is_ours and node.member and not node.running:
                self._cluster.counts["pending waits"] += 1
                self._await_key(node, seconds)
            case End(_, how):
                self._end(node, how)
        self._cluster.hold_all()

    def idle(self, step: Idle) -> None:
        """Let time pass in a whole round, and then ask each node how many wait."""
        cluster = self._cluster
        outlast_faults(cluster)
        members = cluster.read_whole_round()
        if not members or not all(node.can_reach_store for node in cluster.living):
            return
        waiting = [node for node in cluster.living if node.call]
        cluster.let_all_run()
        if step.outage_s:
            for node in cluster.living:
                cluster.inject(Fault(FaultKind.CUT_STORE, node.name))
            cluster.advance(step.outage_s)
            for node in cluster.living:
                cluster.recover(node, FaultKind.CUT_STORE)
        ends_at = cluster.now + step.seconds
        writers = [node for node in members if node.is_ours and step.seconds > OLD_STORE_LASTS_S]
        for node in writers:
            cluster.call(node, "set_keys", *_keys_of(node))
        if step.seconds >= SHORT_WAIT_S and members[-1].is_ours:
            cluster.call(members[-1], "await_key", "missing", False, SHORT_WAIT_S)
        cluster.advance(ends_at - cluster.now)
        for node in cluster.living:
            if cluster.read_whole_round() == members and (node in members or (node.is_ours and not node.member)):
                self._poll(node, Method.COUNT_WAITING, on.PolledWhileIdle, cluster.loss_s + NEWS_S)
        for node in writers:
            cluster.call(writers[0], "has_keys", *_keys_of(node))
        watch_round(cluster, members, "a time in which no node has failed or left", waiting)
        cluster.counts["idle rounds"] += 1
        cluster.hold_all()

    def _ask(self, node: HandlerNode) -> None:
        cluster = self._cluster
        cluster.counts["questions"] += 1
        cluster.call(node, "describe")
        if node.is_ours or not node.call:  # PyTorch's handlers are for one thread.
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
        """If the node's round is whole, set the key that it waits for. If it is replaced or has failed, waits end."""
        cluster, wait = self._cluster, node.running_in(CallingThread.WORKER)
        members, has_failed = cluster.read_whole_round(), self._history.store.outcome == "failed"
        if not (node.member and (members or has_failed)) or (wait and wait.member is not node.member):
            return
        if node not in members:
            cluster.await_end(wait or self._await_key(node, 2 * KEY_NEWS_S), cluster.now + KEY_NEWS_S)
        elif wait:
            cluster.call(next(it for it in reversed(members) if it.is_ours), "set_keys", wait.arguments[0])
            cluster.await_end(wait, cluster.now + KEY_NEWS_S + cluster.trouble_s(node))

    def _leave(self, node: HandlerNode) -> None:
        cluster, began_at = self._cluster, self._cluster.now
        if node.is_ours and node.join and node.call:
            node.turn.run_freely()
            while node.call and cluster.now < began_at + CALL_S:
                if (end := cluster.call(node, "interrupt")) and end.outcome:
                    break
                cluster.wait_until(lambda: node.request or not node.call, POLL_S)  # It is still creating its handler.
            cluster.await_end(node.join)
            cluster.counts["departures"] += node.member is None
        if node.is_ready and node.member:
            cluster.call(node, Method.LEAVE)

    def _await_timeout(self, node: HandlerNode, join: on.Began) -> None:
        cluster = self._cluster
        node.turn.run_freely()
        cluster.await_end(join, cluster.now + join.deadline - join.time + 2 * WITHDRAWAL_S + cluster.most_slack_s)
        if not node.member:
            cluster.note_departure(node, join.deadline)

    def _end(self, node: HandlerNode, how: Ending) -> None:
        cluster = self._cluster
        if how in (Ending.LEAVE, Ending.SHUTDOWN) and self._end_join(node, how):
            return
        if node.call:  # The other methods are not for a second thread.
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
        """Let a second thread end the node's join, and return whether there was one.

        A real node is asked only if it cannot get a rank before its second thread acts.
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
        cluster.wait_until(lambda: not node.call, POLL_S if end.outcome is True else CALL_S)
        cluster.note_departure(node, call.time)
        cluster.counts.update(["waits ended by a second thread", "departures"])
        return True


def _keys_of(node: HandlerNode) -> list[str]:
    return [f"{node.name}/{number}" for number in range(KEYS_PER_MEMBER)]


def outlast_faults(cluster: HandlerCluster) -> None:
    """Lose no more replies, and wait until each recent fault has either cost its node the lease, or is over."""
    for node in cluster.living:
        node.gate.reply_plan.faults.clear()
    calm_at = max((node.troubled_until for node in cluster.living), default=0)
    cluster.advance(min(cluster.protocol.ttl_s, calm_at - cluster.now))
    members = [node for node in cluster.living if node.is_ours and node.member and node.can_reach_store]
    cluster.wait_until(lambda: not any(node.is_recovering for node in members), cluster.protocol.lease_gone_s)
    cluster.catch_up()


def watch_round(
    cluster: HandlerCluster, members: Sequence[HandlerNode], trial: str, waiting: Sequence[HandlerNode] = ()
) -> None:
    cluster.read_store()
    cluster.history.record(on.RoundWatched(cluster.now, members[0], members, trial, waiting))
