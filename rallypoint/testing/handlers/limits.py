"""Lets simulated time run up to each of the manual's time limits, and then beyond it.

Each limit is checked from both sides: nothing may give up before it, and nothing may go on for much longer. The limits
come from the options and from the manual. A node adds its slack to them, which grows with its slowest recent reply.

None of this is checked behind a proxy that hinders watches, which a node may need 10 s to notice.

* ``join_timeout``: a member outlasts it, and so does a standby of ``rallypoint-etcd-v2``. Any other join ends after it.
  ``num_nodes_waiting`` and ``is_closed`` raise once an outage has lasted as long, and each outage counts anew.
* ``last_call_timeout``: a round that is not full waits for all of it.
* The heartbeat timeout: a round outlasts a pause of two thirds of it (half on ``rallypoint-etcd-v2``) and a slightly
  shorter outage. With the default, it also outlasts a hanging endpoint. After it, the other members are told.
* ``close_timeout``, or 10 s on a backend without it, limits ``set_closed``. ``read_timeout`` limits ``get_state``.
* ``setup_ttl``, ``joinable_ttl`` and ``frozen_ttl``: a forming round outlasts a shorter pause of all nodes.
* ``closed_ttl`` and ``ttl``: the run id is free after it. A living round outlasts ``ttl``.
"""

from __future__ import annotations

import math

from rallypoint.impl.transport.latency import REQUESTS_PER_OPERATION
from rallypoint.testing.cluster import Fault, FaultKind
from rallypoint.testing.handlers.cluster import HANG_LAG_S, HandlerCluster
from rallypoint.testing.handlers.monitor import ABSENT, CLOSED, CallError
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.protocol import Protocol
from rallypoint.testing.schedule import Absence, Act, Meet, Method, Outage, StandStill, TimedStep
from rallypoint.testing.simulation.kernel import STALL_S

LATE_EXPIRY_S = 0.8  # etcd may remove a key this long after its TTL.
ELECTION_S = 1.0  # A new leader adds this to each lease.
JUST_BEFORE_S = 0.1
RETRY_S = 0.5  # A node whose request has failed tries again within this time.
FORMING_S = 1.0  # Nodes that run freely complete a round within this time, once they may.
WITHDRAWAL_S = 2.0  # For so long after its deadline, a node that is cut off tries to give up its place.
QUESTION_S = 2.0  # A question that gets no answer returns after this time.
POLL_S = 0.25
USUAL_SLACK_S = REQUESTS_PER_OPERATION * 2 * STALL_S  # The simulator can stall a thread on both ways of a request.
SAFE_HEARTBEAT_TIMEOUT_S = 9.0
"""From this heartbeat timeout on, a member has the time to turn from a hanging endpoint to another one."""


def outage_that_members_survive_s(protocol: Protocol) -> float:
    return protocol.ttl_s * (1 / 2 if protocol.heartbeats_race else 2 / 3) - JUST_BEFORE_S


class Limits:
    def __init__(self, cluster: HandlerCluster) -> None:
        self._cluster = cluster
        self._monitor = cluster.monitor
        self._protocol = cluster.protocol

    def perform(self, step: TimedStep) -> None:
        cluster = self._cluster
        ready = {node.name: node for node in cluster.living if node.is_ready}
        if cluster.check_store().status == CLOSED or cluster.job.route.hinders_watches:
            return
        match step:
            case Meet(gap_s):
                self._meet([node for node in ready.values() if "join_timeout" in node.options], gap_s)
            case Absence(name) if name in ready:
                self._be_absent(ready[name], step)
            case Outage(name) if name in ready and "join_timeout" in ready[name].options:
                self._call_during_outage(ready[name], step)
            case StandStill():
                self._stand_still()
        cluster.hold_all()

    def let_closed_run_expire(self) -> None:
        """Check ``closed_ttl``, or the dynamic protocol's ``ttl``. Only the simulator has the time for the latter."""
        cluster, monitor = self._cluster, self._monitor
        ttl_s = self._protocol.closed_for_s if cluster.is_simulated else self._protocol.closed_ttl_s
        if cluster.check_store().status != CLOSED or ttl_s == math.inf:
            return
        for node in cluster.living:
            cluster.kill(node)
        gone_at = cluster.now + ttl_s + LATE_EXPIRY_S + ELECTION_S * monitor.store_restarted
        if cluster.is_simulated and self._advance_to((monitor.closing_since or 0) + ttl_s - JUST_BEFORE_S):
            problem = f"the run should stay closed for {ttl_s:g} s, but its id is free earlier"
            monitor.expect("ClosedIsFinal", cluster.check_store().status == CLOSED, problem, monitor.last_writer)
        self._advance_to(gone_at)
        cluster.counts["reuses"] += 1
        cluster.check_store()
        monitor.check_run_id_is_free()
        self._protocol.note_expired_run()

    # --- last_call_timeout and join_timeout ---------------------------------------------------------------------

    def _meet(self, nodes: list[HandlerNode], gap_s: float) -> None:
        cluster, job = self._cluster, self._cluster.job
        awaits_heartbeats = self._protocol.names_absent_nodes() or self._protocol.takes_others_for_absent()
        is_first_meeting = not (any(node.calls for node in nodes) or awaits_heartbeats)
        if not nodes or any(node.call or node.member for node in cluster.living if node not in nodes):
            return
        for node in nodes:
            node.runs_freely = True
            cluster.begin_join(node)
            cluster.advance(gap_s)
        size = min(len(nodes), job.max_nodes) if len(nodes) >= job.min_nodes else 0
        over_at = nodes[-1].join_deadline + FORMING_S
        cluster.wait_until(lambda: not any(node.call for node in nodes), over_at - cluster.now)
        cluster.counts["meetings"] += 1
        members = [node for node in nodes if node.member]
        if is_first_meeting:
            problem = f"{size} of {len(nodes)} nodes should become members, but {len(members)} have"
            self._monitor.expect("EventuallyFinal", len(members) == size, problem, nodes[0])
        if is_first_meeting and members:
            self._check_last_call(nodes, members)
        for node in (node for node in nodes if not node.member and is_first_meeting):
            if members and not self._protocol.standby_times_out:
                problem = f"a standby should wait beyond its join_timeout, but {node}"
                self._monitor.expect("BoundedCalls", node.call, problem, node)
            else:
                self._expect_end(node, Method.JOIN, node.join_deadline, FORMING_S)

    def _check_last_call(self, nodes: list[HandlerNode], members: list[HandlerNode]) -> None:
        """Check that the round has begun when MAX nodes had joined, or ``last_call_timeout`` after MIN had."""
        job, arrivals = self._cluster.job, [node.join_began_at or 0 for node in nodes]
        last_call_s = float({**self._protocol.conf, **nodes[0].options}["last_call_timeout"])
        due_at = min([arrivals[job.min_nodes - 1] + last_call_s, *arrivals[job.max_nodes - 1 :]])
        forming_s = max(FORMING_S, self._protocol.poll_interval_s + USUAL_SLACK_S)
        for node in members:
            late_s = node.ended_at - due_at
            problem = (
                f"a round of {len(members)} nodes should begin when it is full or its last call of {last_call_s:g} s "
                f"is over, but has begun {abs(late_s):.1f} s {'later' if late_s > 0 else 'earlier'}"
            )
            self._monitor.expect("WorldBounds", late_s >= 0, problem, node)
            self._monitor.expect("BoundedCalls", late_s <= forming_s, problem, node)

    # --- the heartbeat timeout ----------------------------------------------------------------------------------

    def _be_absent(self, node: HandlerNode, step: Absence) -> None:
        """Check that a member is not lost within two thirds of the heartbeat timeout, and that it is after all of it.

        A member that can turn to another endpoint is never lost.
        """
        cluster, ttl_s = self._cluster, self._protocol.ttl_s
        cluster.outlast_faults()
        members, has_other_endpoint = cluster.members_of_whole_round(), step.kind is FaultKind.HANG_ENDPOINT
        if node not in members or (has_other_endpoint and ttl_s < SAFE_HEARTBEAT_TIMEOUT_S):
            return
        cluster.let_all_run()
        if self._protocol.stretches_ttl and node.slack_s:  # After a slow heartbeat, a node sends the next one later.
            cluster.advance(ttl_s)
        cluster.counts["absences"] += 1
        safe_s, began_at = outage_that_members_survive_s(self._protocol), cluster.now
        cluster.inject(Fault(step.kind, node.name))
        if has_other_endpoint or step.is_brief:
            away_s = 2 * ttl_s if has_other_endpoint else safe_s - RETRY_S * (step.kind is not FaultKind.PAUSE)
            cluster.advance(away_s)
            self._recover([node], step.kind)
            cluster.advance(ttl_s / 2 + LATE_EXPIRY_S)
            self._expect_same_round(members, f"{step.kind.value!r} of node {node.name} for {away_s:.1f} s")
            return
        cluster.advance(safe_s)
        self._expect_same_round(members, f"the first {safe_s:.1f} s of {step.kind.value!r} of node {node.name}")
        self._expect_loss_to_be_noticed(node, [other for other in members if other is not node], began_at)
        self._recover([node], step.kind)

    def _expect_same_round(self, members: list[HandlerNode], absence: str) -> None:
        snapshot = self._cluster.check_store()
        is_same = self._cluster.members_of(snapshot.round) == members and snapshot.live_members == len(members)
        state = f"{snapshot.status} with {snapshot.live_members} live members"
        problem = f"a round of {len(members)} nodes should outlast {absence}, but the run is {state}"
        self._monitor.expect("ToldForNothing", is_same, problem, members[0])

    def _expect_loss_to_be_noticed(self, lost: HandlerNode, others: list[HandlerNode], silent_since: float) -> None:
        cluster, protocol = self._cluster, self._protocol
        is_stretched = protocol.stretches_ttl and any(node.slack_s or node.cuts for node in others)
        limit_s = (cluster.loss_s if is_stretched else protocol.ttl_s) + LATE_EXPIRY_S + protocol.answer_lag_s
        # On etcd's v3 API, the others learn of the loss from rank 0. Its agent would be asking all the time.
        for node in sorted(others, key=lambda node: node.member.rank if node.member else 0):
            while not (answer := cluster.ask(node, Method.COUNT_WAITING)) and cluster.now < silent_since + limit_s:
                cluster.advance(POLL_S)
            problem = f"{node}, and should know within {limit_s:.1f} s that node {lost.name} is lost, but says {answer}"
            self._monitor.expect("EventuallyTold", isinstance(answer, int) and answer, problem, node)

    # --- the limits of calls during an outage -------------------------------------------------------------------

    def _call_during_outage(self, node: HandlerNode, step: Outage) -> None:
        cluster, is_question = self._cluster, step.call in (Act.COUNT_WAITING, Act.IS_CLOSED)
        cluster.let_all_run()
        cluster.advance(self._protocol.answer_lag_s * (not node.is_ours))  # PyTorch's handler forgets what it has read.
        cluster.counts["outages"] += 1
        cluster.inject(Fault(step.kind, node.name))
        if not node.is_ours:
            self._make_call(node, step, Method.IS_CLOSED, float(node.options["read_timeout"]))
        elif is_question:
            self._keep_asking(node, step)
        elif step.call is Act.JOIN:
            self._join(node, step)
        elif step.call is Act.CLOSE:
            self._close(node, step)
        self._recover([node], step.kind)

    def _keep_asking(self, node: HandlerNode, step: Outage) -> None:
        """Check that a node says "nothing has changed" until its ``join_timeout`` is over, and then raises."""
        cluster, limit_s = self._cluster, node.join_timeout_s
        began_at, late_s = cluster.now, 2 * (QUESTION_S + self._slack_s(node)) + self._protocol.answer_lag_s
        late_s += HANG_LAG_S * (step.kind is FaultKind.HANG_STORE and self._protocol.answer_lag_s > 0)
        ends_at = began_at + (limit_s / 2 if step.is_brief else limit_s + late_s)
        while not isinstance(answer := cluster.ask(node, step.call.value), CallError) and cluster.now < ends_at:
            cluster.advance(POLL_S)
        seconds, has_raised = cluster.now - began_at, isinstance(answer, CallError)
        problem = (
            f"{step.call.value} of node {node.name} should raise RendezvousConnectionError after an outage of "
            f"{limit_s:g} s, but after {seconds:.1f} s it gives {answer}"
        )
        is_right = seconds >= limit_s and answer.name == "RendezvousConnectionError" if has_raised else step.is_brief
        self._monitor.expect("BoundedCalls", is_right, problem, node)

    def _join(self, node: HandlerNode, step: Outage) -> None:
        if not step.is_brief:
            self._cluster.begin_join(node)
            self._expect_end(node, Method.JOIN, node.join_deadline, self._giving_up_s(node))

    def _close(self, node: HandlerNode, step: Outage) -> None:
        self._monitor.closing_since = self._cluster.now
        self._make_call(node, step, Method.CLOSE, self._protocol.closing_limit_s(node.options))
        is_closed = self._cluster.check_store().status == CLOSED
        problem = f"set_closed of node {node.name} has returned after an outage, but the run is not closed"
        self._monitor.expect("ClosingCloses", is_closed or not step.is_brief, problem, node)

    def _make_call(self, node: HandlerNode, step: Outage, method: Method, limit_s: float) -> None:
        """Check that a call outlasts a brief outage, or that it raises when its limit is over."""
        cluster, began_at = self._cluster, self._cluster.now
        late_s = self._giving_up_s(node)
        cluster.begin_to_ask(node, method.value)
        if step.is_brief:
            cluster.advance(limit_s - 2 * RETRY_S)
            self._recover([node], step.kind)
        cluster.wait_until(lambda: not node.is_asked, began_at + limit_s + late_s - cluster.now)
        seconds, answer = cluster.now - began_at, node.answer
        if step.is_brief:
            expected, is_right = f"outlast an outage of less than {limit_s:g} s", not isinstance(answer, CallError)
        else:
            expected = f"raise RendezvousConnectionError after an outage of {limit_s:g} s"
            is_right = seconds >= limit_s - RETRY_S and getattr(answer, "name", "") == "RendezvousConnectionError"
        problem = f"{method.value} of node {node.name} should {expected}, but after {seconds:.1f} s it gives {answer}"
        self._monitor.expect("BoundedCalls", is_right, problem, node)

    def _expect_end(self, node: HandlerNode, method: Method, due_at: float, late_s: float) -> None:
        """Check that a call ends in time. The monitor objects if it times out early."""
        self._cluster.wait_until(lambda: not node.call, due_at + late_s - self._cluster.now)
        problem = f"{method.value} should end within {late_s:g} s after its timeout, but has not; {node}"
        self._monitor.expect("BoundedCalls", not node.call and node.ended_at <= due_at + late_s, problem, node)

    def _giving_up_s(self, node: HandlerNode) -> float:
        """Return how long after its limit a call may end while its node is cut off."""
        slack_s = self._slack_s(node)
        overrun_s = self._protocol.operations_beyond_deadline * (QUESTION_S + slack_s)
        return RETRY_S + slack_s + (WITHDRAWAL_S + slack_s + overrun_s) * node.is_ours

    def _slack_s(self, node: HandlerNode) -> float:
        """Return what the node may add to its limits. Only an earlier outage can have made that much."""
        return max(USUAL_SLACK_S, node.slack_s if node.cuts > 1 else 0)

    # --- setup_ttl, joinable_ttl and frozen_ttl -----------------------------------------------------------------

    def _stand_still(self) -> None:
        cluster, monitor = self._cluster, self._monitor
        nodes, paused_at = cluster.living, cluster.now
        for node in nodes:
            cluster.inject(Fault(FaultKind.PAUSE, node.name))
        cluster.advance(JUST_BEFORE_S)  # What they have sent arrives.
        before = cluster.check_store()
        if (expiry := self._protocol.forming_round_expiry()) and all(node.is_ours for node in cluster.nodes.values()):
            written_at, ttl_s = expiry
            promise = f"a round in the state {before.status} should expire after {ttl_s:g} s without its nodes"
            if self._advance_to(written_at + ttl_s - JUST_BEFORE_S):
                is_there = cluster.check_store().text == before.text
                monitor.expect("BoundedCalls", is_there, f"{promise}, but is gone earlier", monitor.last_writer)
            self._advance_to(paused_at + ttl_s + LATE_EXPIRY_S)
            is_gone = cluster.check_store().status == ABSENT
            monitor.expect("BoundedCalls", is_gone, f"{promise}, but is still there", monitor.last_writer)
        self._advance_to(paused_at + self._protocol.ttl_s + LATE_EXPIRY_S)
        self._recover(nodes, FaultKind.PAUSE)

    def _advance_to(self, moment: float) -> bool:
        """Return whether that moment was still to come."""
        is_ahead = moment > self._cluster.now
        self._cluster.advance(moment - self._cluster.now)
        return is_ahead

    def _recover(self, nodes: list[HandlerNode], fault: FaultKind) -> None:
        self._cluster.catch_up()
        for node in nodes:
            self._cluster.recover(node, fault)
