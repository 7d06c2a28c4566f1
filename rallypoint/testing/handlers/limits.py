"""Lets simulated time run up to each of the manual's time limits, and then beyond it.

So the promises see each limit from both sides: nothing may give up before it, and nothing may go on for much longer.
None of this is tried behind a proxy that hinders watches, which a node may need 10 s to notice.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from rallypoint.testing.cluster import Fault, FaultKind
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers import margins
from rallypoint.testing.handlers.agents import POLL_S, HandlerAgents
from rallypoint.testing.handlers.cluster import HandlerCluster
from rallypoint.testing.handlers.events import CLOSED
from rallypoint.testing.handlers.interface import outlast_faults, watch_round
from rallypoint.testing.handlers.margins import JUST_BEFORE_S, LATE_EXPIRY_S, QUESTION_S, RETRY_S, USUAL_SLACK_S
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.schedule import Absence, Act, Meet, Method, Outage, StandStill, TimedStep


class Limits:
    def __init__(self, cluster: HandlerCluster, agents: HandlerAgents) -> None:
        self._cluster = cluster
        self._history = cluster.history
        self._protocol = cluster.protocol
        self._poll = agents.poll

    def perform(self, step: TimedStep) -> None:
        cluster = self._cluster
        ready = {node.name: node for node in cluster.living if node.is_ready}
        if cluster.read_store().status == CLOSED or cluster.job.route.hinders_watches:
            return
        match step:
            case Meet():
                self._meet([it for it in cluster.living if it.can_reach_store and "join_timeout" in it.options], step)
            case Absence(name) if name in ready:
                self._be_absent(ready[name], step)
            case Outage(name) if name in ready and "join_timeout" in ready[name].options:
                self._call_during_outage(ready[name], step)
            case StandStill():
                self._stand_still()
        cluster.hold_all()

    def let_closed_run_expire(self) -> bool:
        """Wait for ``closed_ttl``, or the dynamic protocol's ``ttl``. Only the simulator has time for the latter."""
        cluster, history = self._cluster, self._history
        ttl_s = self._protocol.closed_for_s if cluster.is_simulated else self._protocol.closed_ttl_s
        if (before := cluster.read_store()).status != CLOSED or ttl_s == math.inf:
            return False
        for node in cluster.living:
            cluster.kill(node)
        gone_at = cluster.now + ttl_s + LATE_EXPIRY_S + margins.ELECTION_S * history.has_store_restarted()
        for closer in history.closers()[:1]:
            self._read_store_at(closer.time + ttl_s - margins.EARLY_EXPIRY_S - JUST_BEFORE_S)
        self._read_store_at(gone_at)
        history.record(on.Aged(cluster.now, before, self._history.store, ttl_s, is_due=True))
        self._protocol.forget_rounds()
        cluster.counts["reuses"] += 1
        return True

    def _meet(self, nodes: list[HandlerNode], step: Meet) -> None:
        """Try ``last_call_timeout`` and ``join_timeout``, unless the nodes must first wait for others' heartbeats."""
        cluster, began_at, job = self._cluster, self._cluster.now, self._cluster.job
        if not any(it.is_ready for it in nodes) or any(
            it.call or it.member for it in cluster.living if it not in nodes
        ):
            return
        had_members, is_new = any(node.member for node in nodes), not any(node.last for node in nodes)
        is_timed = not self._protocol.must_await_heartbeats() if is_new else self._have_just_met(nodes)
        joins = []
        cluster.let_all_run()
        for count, node in enumerate([it for it in nodes if not it.call], 1):
            if step.has_false_start and count == job.min_nodes < job.max_nodes:
                self._start_in_vain(node)
            joins.append(cluster.begin(node, Method.JOIN))
            cluster.advance(step.gap_s)
        cluster.wait_until(
            lambda: not any(it.call for it in nodes), joins[-1].deadline + margins.FORMING_S - cluster.now
        )
        cluster.counts["meetings"] += 1
        if is_timed:
            self._history.record(on.MeetingEnded(cluster.now, nodes[0], nodes, began_at, had_members))
            if self._protocol.standby_times_out or not any(node.member for node in nodes):
                for join in (it for it in joins if not it.node.member):
                    cluster.await_end(join, join.deadline + margins.FORMING_S)

    def _have_just_met(self, nodes: list[HandlerNode]) -> bool:
        """Return whether their last meeting was timed, and nothing has happened since but the end of other nodes."""
        meetings = [it for it in self._history.of(on.MeetingEnded) if nodes[0] in it.nodes]
        faults = self._history.of(on.Injected, since=meetings[-1].time) if meetings else ()
        return bool(meetings) and all(it.fault.kind is FaultKind.KILL for it in faults)

    def _start_in_vain(self, node: HandlerNode) -> None:
        """Let the node begin a last call, and then leave for long enough that the others notice."""
        cluster = self._cluster
        join = cluster.begin(node, Method.JOIN)
        cluster.advance(margins.FORMING_S / 2)
        cluster.call(node, "interrupt")
        cluster.await_end(join)
        cluster.advance(margins.FORMING_S)

    def _be_absent(self, node: HandlerNode, step: Absence) -> None:
        """Try the heartbeat timeout. A member that can turn to another endpoint must outlast twice that."""
        cluster, ttl_s, safe_s = self._cluster, self._protocol.ttl_s, self._protocol.safe_absence_s
        outlast_faults(cluster)
        members, has_other_endpoint = cluster.read_whole_round(), step.kind is FaultKind.HANG_ENDPOINT
        if node not in members or (has_other_endpoint and ttl_s < margins.SAFE_HEARTBEAT_TIMEOUT_S):
            return
        cluster.let_all_run()
        if self._protocol.stretches_ttl and node.slack_s:  # After a slow heartbeat, a node sends the next one later.
            cluster.advance(ttl_s)
        if step.is_brief:  # It does most harm just before a heartbeat.
            since = cluster.now
            cluster.wait_until(lambda: self._history.of(on.Renewed, node, since), ttl_s)
            cluster.advance(0.9 * ttl_s / 3)
        cluster.counts["absences"] += 1
        began_at, absence = cluster.now, f"{step.kind.value!r} of node {node.name}"
        cluster.inject(Fault(step.kind, node.name))
        if has_other_endpoint or step.is_brief:
            away_s = 2 * ttl_s if has_other_endpoint else safe_s - RETRY_S * (step.kind is not FaultKind.PAUSE)
            cluster.advance(away_s)
            self._recover([node], step.kind)
            cluster.advance(ttl_s / 2 + LATE_EXPIRY_S)
            watch_round(cluster, members, f"{absence} for {away_s:.1f} s")
        else:
            others = [other for other in members if other is not node]
            cluster.advance(ttl_s / 6)
            for other in others:  # Where the nodes decide who is lost, they time a silence from when they see it begin.
                cluster.call(other, Method.COUNT_WAITING)
            cluster.advance(began_at + safe_s - cluster.now)
            watch_round(cluster, members, f"the first {safe_s:.1f} s of {absence}")
            self._await_news_of_loss(others, began_at)
            self._recover([node], step.kind)

    def _await_news_of_loss(self, others: list[HandlerNode], silent_since: float) -> None:
        cluster, protocol = self._cluster, self._protocol
        is_stretched = protocol.stretches_ttl and any(node.slack_s or node.cuts for node in others)
        limit_s = (cluster.loss_s if is_stretched else protocol.ttl_s) + LATE_EXPIRY_S + protocol.answer_lag_s
        # On etcd's v3 API, the others learn of the loss from rank 0. Its agent would be asking all the time.
        for node in sorted(others, key=lambda node: node.member.rank if node.member else 0):
            self._poll(node, Method.COUNT_WAITING, on.PolledAfterLoss, silent_since + limit_s - cluster.now)

    def _call_during_outage(self, node: HandlerNode, step: Outage) -> None:
        """Try ``join_timeout``, ``close_timeout``, or the ``read_timeout`` of PyTorch's handler on our backend."""
        cluster = self._cluster
        cluster.let_all_run()
        cluster.advance(self._protocol.answer_lag_s * (not node.is_ours))  # PyTorch's handler forgets what it has read.
        cluster.counts["outages"] += 1
        cluster.inject(Fault(step.kind, node.name))
        if not node.is_ours or step.call is Act.CLOSE:
            self._outlast_or_give_up(cluster.begin(node, Method.CLOSE if node.is_ours else Method.IS_CLOSED), step)
        elif step.call.value in on.QUESTIONS:
            self._keep_asking(node, step)
        elif step.call is Act.JOIN and not step.is_brief:
            join = cluster.begin(node, Method.JOIN)
            cluster.await_end(join, join.deadline + self._giving_up_s(node))
        self._recover([node], step.kind)

    def _keep_asking(self, node: HandlerNode, step: Outage) -> None:
        cluster, lag_s = self._cluster, self._protocol.answer_lag_s
        if step.is_brief:
            ends_at = cluster.now + node.join_timeout_s / 2
            while cluster.call(node, step.call) and cluster.now < ends_at:
                cluster.advance(POLL_S)
        else:
            late_s = 2 * (QUESTION_S + self._slack_s(node)) + lag_s
            late_s += margins.HANG_LAG_S * (step.kind is FaultKind.HANG_STORE and lag_s > 0)
            self._poll(node, step.call, on.PolledDuringOutage, node.join_timeout_s + late_s)

    def _outlast_or_give_up(self, call: on.Began, step: Outage) -> None:
        cluster = self._cluster
        if step.is_brief:
            cluster.advance(call.deadline - 2 * RETRY_S - cluster.now)
            self._recover([call.node], step.kind)
        if (end := cluster.await_end(call, call.deadline + self._giving_up_s(call.node))) is not None:
            self._history.record(on.PolledDuringOutage(**vars(end)))

    def _giving_up_s(self, node: HandlerNode) -> float:
        """Return how long after its limit a call may end while its node is cut off."""
        slack_s = self._slack_s(node)
        overrun_s = self._protocol.operations_beyond_deadline * (QUESTION_S + slack_s)
        return RETRY_S + slack_s + (margins.WITHDRAWAL_S + slack_s + overrun_s) * node.is_ours

    def _slack_s(self, node: HandlerNode) -> float:
        """Return what the node may add to its limits. The current outage is its first cut, and adds nothing yet."""
        return max(USUAL_SLACK_S, node.slack_s if node.cuts > 1 else 0)

    def _stand_still(self) -> None:
        """Try ``setup_ttl``, ``joinable_ttl`` and ``frozen_ttl``."""
        cluster = self._cluster
        nodes, paused_at = cluster.living, cluster.now
        for node in nodes:
            cluster.inject(Fault(FaultKind.PAUSE, node.name))
        self._read_store_at(paused_at + JUST_BEFORE_S)  # What the nodes have sent arrives.
        before = self._history.store
        if (expiry := self._protocol.forming_round_expiry()) and all(node.is_ours for node in cluster.nodes.values()):
            written_at, ttl_s = expiry
            for moment, is_due in (
                (written_at + ttl_s - JUST_BEFORE_S, False),
                (paused_at + ttl_s + LATE_EXPIRY_S, True),
            ):
                if moment > cluster.now:
                    self._read_store_at(moment)
                    self._history.record(on.Aged(cluster.now, before, self._history.store, ttl_s, is_due))
        self._read_store_at(paused_at + self._protocol.lease_gone_s)
        self._recover(nodes, FaultKind.PAUSE)

    def _read_store_at(self, moment: float) -> None:
        self._cluster.advance(moment - self._cluster.now)
        self._cluster.read_store()

    def _recover(self, nodes: Sequence[HandlerNode], fault: FaultKind) -> None:
        self._cluster.catch_up()
        for node in nodes:
            self._cluster.recover(node, fault)
