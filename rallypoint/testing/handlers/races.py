"""Lets any call of a handler lose a race, and says what must hold afterwards.

The gate holds one request of the call while a rival makes a whole call. The results must then fit some order of the
two calls.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from rallypoint.testing.handlers.cluster import CALL_TIMEOUT_S, HandlerCluster
from rallypoint.testing.handlers.monitor import CLOSED, Snapshot
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.process import EXTRA_DATA_ROUND
from rallypoint.testing.schedule import Act, Method, Overtake

JOIN_S = 0.5
"""For so long, a rival that joins goes on together with all waiting nodes."""
QUICK_RACE_S = 0.9
"""A call that has been held for longer may have given up on the store."""
OUTCOMES = (Act.SUCCEEDED, Act.FAILED)
CLOSINGS = (Act.CLOSE, Act.SHUTDOWN, *OUTCOMES)


class Races:
    """``check_addition`` judges the result of an ``add`` in a round's store. ``join`` lets a node begin to join."""

    def __init__(
        self,
        cluster: HandlerCluster,
        check_addition: Callable[[HandlerNode, int, int], None],
        join: Callable[[HandlerNode], object],
    ) -> None:
        self._cluster = cluster
        self._monitor = cluster.monitor
        self._check_addition = check_addition
        self._join = join
        self._extra_keys: list[str] = []

    def overtake(self, step: Overtake, node: HandlerNode, rival: HandlerNode) -> None:
        cluster = self._cluster
        before, members = cluster.check_store(), cluster.members_of_whole_round()
        call, rival_call = self._possible_call(node, step.call), self._possible_call(rival, step.rival_call)
        if not (node.is_ready and rival.is_ready) or before.status == CLOSED or call is Act.JOIN:
            return
        must_rejoin = node.member and self._monitor.expected_answer(node, Method.COUNT_WAITING, before)
        node.gate.hold_request(1 if call is Act.RENEW else step.request)
        if not node.is_ours:  # PyTorch's handler sends no request while it remembers what it has read.
            cluster.wait_until(lambda: node.gate.overtaken, cluster.protocol.answer_lag_s)
        self._begin(node, call)
        if call is Act.RENEW:
            cluster.wait_until(lambda: node.gate.overtaken, min(cluster.protocol.ttl_s / 2, CALL_TIMEOUT_S))
        else:
            cluster.wait_until(lambda: node.gate.overtaken or not node.call, CALL_TIMEOUT_S + cluster.slack_s)
        cluster.counts["races"] += node.gate.overtaken is not None
        held_at = cluster.now
        self._make_whole_call(rival, rival_call)
        between = cluster.check_store()
        self._announce_closing(call)
        node.gate.release_overtaken()
        self._await_end(node)
        is_quick = cluster.now - held_at < QUICK_RACE_S
        cluster.hold_all()

        calls = {node: call, rival: rival_call}
        race = f"{call.value} of node {node.name} has raced with {rival_call.value} of node {rival.name}"
        has_round_lasted = rival not in members or rival_call not in (Act.JOIN, Act.LEAVE, Act.SHUTDOWN)
        self._check_closing(race, calls, node in members and has_round_lasted, between)
        adders = [each for each in calls if calls[each] is Act.ADD and each.result]
        for adder in sorted(adders, key=lambda each: each.result):
            self._check_addition(adder, *adder.result)
        if Act.PUBLISH in calls.values():
            self._check_extra_data(race, node if node.is_ready else rival)
        if node.is_ours and is_quick:
            self._check_own_result(race, node, call, must_rejoin=bool(must_rejoin))

    def _possible_call(self, node: HandlerNode, call: Act) -> Act:
        """Return the call, or a question in its place if this node has no such method."""
        lacks_method = not node.is_ours and call in (Act.LEAVE, Act.ADD, Act.PUBLISH, *OUTCOMES)
        lacks_extra_data = call is Act.PUBLISH and not self._cluster.protocol.has_extra_data
        return Act.COUNT_WAITING if lacks_method or lacks_extra_data else call

    def _begin(self, node: HandlerNode, call: Act) -> None:
        self._announce_closing(call)
        if call in OUTCOMES:
            node.begin_call("end_job", call.value)
        elif call is Act.PUBLISH:
            self._extra_keys.append(f"key {len(self._extra_keys)}")
            node.begin_call(call.value, self._extra_keys[-1])
        elif call is not Act.RENEW:
            node.begin_call(call.value)

    def _announce_closing(self, call: Act) -> None:
        """Tell the monitor that this call may be the next one to close the run, or to replace its outcome."""
        if call in CLOSINGS and self._cluster.check_store().status != CLOSED:
            self._monitor.closing_since = self._monitor.closing_since or self._cluster.now
            self._monitor.outcomes = {call.value} if call in OUTCOMES else set()
        elif call is Act.FAILED:
            self._monitor.outcomes.add(call.value)

    def _make_whole_call(self, node: HandlerNode, call: Act) -> None:
        if call is Act.JOIN:
            self._join(node)
            self._cluster.let_all_run()
            self._cluster.advance(JOIN_S)
        else:
            self._begin(node, call)
            self._await_end(node)

    def _await_end(self, node: HandlerNode) -> None:
        has_ended = self._cluster.wait_until(lambda: not node.call, CALL_TIMEOUT_S + self._cluster.slack_s)
        self._monitor.expect("BoundedCalls", has_ended, f"a call should end after its race, but {node}", node)

    def _check_closing(self, race: str, calls: dict[HandlerNode, Act], may_decide: bool, between: Snapshot) -> None:
        """Check that the run is closed if it must be, and that its outcome changes only as the protocol says.

        ``may_decide`` says that the overtaken node is a member of a whole round, which its rival has left intact.
        """
        monitor, after = self._monitor, self._cluster.check_store()
        (node, call), _ = calls.items()
        is_closed = after.status == CLOSED
        replaces_outcome = call is Act.FAILED and self._cluster.protocol.failure_replaces_outcome
        has_said_so = any(each.result is True for each in calls if calls[each] in OUTCOMES)
        if Act.CLOSE in calls.values() or has_said_so or (call in CLOSINGS and may_decide):
            monitor.expect("ClosingCloses", is_closed, f"the run should be closed, but is {after.status}: {race}", node)
        elif not set(CLOSINGS) & set(calls.values()):
            monitor.expect("ClosedIsFinal", not is_closed, f"the run should be open, but is closed: {race}", node)
        if between.status == CLOSED:
            first, last = _outcome_of(between), _outcome_of(after)
            problem = f"the outcome should stay {first!r}, but is {last!r}: {race}"
            monitor.expect("ClosedIsFinal", last == first or (replaces_outcome and last == call), problem, node)
        if replaces_outcome and may_decide:
            problem = f"a member's failure should be the outcome, but that is {_outcome_of(after)!r}: {race}"
            monitor.expect("ClosingCloses", _outcome_of(after) == Act.FAILED, problem, node)
        if not is_closed:
            monitor.closing_since, monitor.outcomes = None, set()
        self._cluster.counts["closings"] += is_closed

    def _check_extra_data(self, race: str, reader: HandlerNode) -> None:
        for key in self._extra_keys:
            is_stored = key in self._cluster.protocol.read_extra_data(EXTRA_DATA_ROUND)
            answer = self._cluster.ask(reader, "has_extra_data", key) if is_stored else "nothing"
            problem = f"the extra data should have {key!r}, but reading it gives {answer}: {race}"
            self._monitor.expect("Group", answer is True, problem, reader)

    def _check_own_result(self, race: str, node: HandlerNode, call: Act, *, must_rejoin: bool) -> None:
        monitor, protocol = self._monitor, self._cluster.protocol
        is_closed = monitor.snapshot.status == CLOSED
        if call is Act.IS_CLOSED and not is_closed:
            monitor.expect("ClosedIsTold", not node.result, f"the run is open, but is_closed is true: {race}", node)
        elif call is Act.COUNT_WAITING and must_rejoin and not (is_closed or protocol.answer_lag_s):
            monitor.expect("Told", node.result, f"the node should be told that its round is over: {race}", node)
        elif call is Act.LEAVE and node.lease:
            problem = f"the node should have given up {node.lease}, but the store still has it: {race}"
            monitor.expect("LeavingLeaves", not protocol.has_lease(node.lease), problem, node)


def _outcome_of(snapshot: Snapshot) -> str:
    found = re.search("|".join(outcome.value for outcome in OUTCOMES), snapshot.text)
    return found[0] if found else ""
