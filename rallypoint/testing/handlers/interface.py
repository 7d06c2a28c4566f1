"""Calls the public methods of a handler on nodes in any role, and says what each must return.

The expectations come from the manual, from what the store holds, and from what the test has done. They never call the
model, so they also find a bug that the model and the live code share.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Collection
from functools import partial

from rallypoint.testing.cluster import Fault, FaultKind
from rallypoint.testing.handlers.cluster import CALL_TIMEOUT_S, HandlerCluster
from rallypoint.testing.handlers.monitor import CLOSED, FINAL, CallError, Snapshot, describe_answers, describe_outcome
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.schedule import Ask, AwaitTimeout, End, Ending, Idle, Leave, Method

POLL_S = 0.25
SHORT_WAIT_S, LONG_WAIT_S = 3.0, 12.0
NEWS_S = 4.0
"""After the TTL of a lease, a change has reached every node within this time."""
WITHDRAWAL_S = 4.0
"""A join ends within this time after its timeout."""
QUICK_LEAVE_S = 0.5
"""A node that needs longer to leave may have given up on the store."""
HEAD_START_S = 0.05
"""A second thread has begun its call within this time, unless it is a real one."""
OLD_STORE_LASTS_S = 400.0
"""A store expires ten minutes after its last renewal, which may be a third of that time before its round ends."""


class Interface:
    def __init__(self, cluster: HandlerCluster) -> None:
        self._cluster = cluster
        self._monitor = cluster.monitor
        self._additions: dict[int, tuple[int, float]] = {}  # By round: the counter's total, and when it last grew.
        """How often the nodes have added to the counter in the store of each round."""

    def perform(self, step: Ask | Leave | AwaitTimeout | End, node: HandlerNode) -> None:
        if not node.can_reach_store:
            return
        match step:
            case Ask():
                self._ask(node)
            case Leave():
                self._leave(node)
            case AwaitTimeout():
                self._await_timeout(node)
            case End(_, how):
                self._end(node, how)
        self._cluster.hold_all()

    def idle(self, step: Idle) -> None:
        """Let time pass, and check that a whole round stays as it is.

        Its members must count exactly the nodes that wait for a free place.
        """
        cluster = self._cluster
        if step.outage_s:
            cluster.outlast_faults()
        before, members = cluster.check_store(), cluster.members_of_whole_round()
        if not members or not all(node.can_reach_store for node in cluster.living):
            return
        waiting = [node for node in cluster.living if node.call]
        cluster.let_all_run()
        if step.outage_s:
            self._cut_off_all(step.outage_s)
        ends_at = cluster.now + step.seconds
        if step.seconds >= SHORT_WAIT_S and members[-1].is_ours:
            self._await_missing_key(members[-1], SHORT_WAIT_S, is_round_over=False)
        cluster.advance(ends_at - cluster.now)
        for node in cluster.living:
            if cluster.members_of_whole_round() == members and (node in members or (node.is_ours and not node.member)):
                allowed = partial(self._exact_counts, node, len(waiting), cluster.job.max_nodes - len(members))
                if least := allowed().start:  # No known defect of PyTorch makes a count too low.
                    enough = partial(range, least, sys.maxsize)
                    self._expect_answer("EventuallyTold", node, Method.COUNT_WAITING, enough, is_slow=True)
                self._expect_answer("CountMatchesWaiters", node, Method.COUNT_WAITING, allowed, is_slow=True)
        after = cluster.check_store()
        is_same = cluster.members_of_whole_round() == members and all(node.call for node in waiting)
        problem = f"expected the run to stay {before}, as no node has failed or left, but it is {after}"
        problem += "".join(f", and node {node.name} has stopped waiting" for node in waiting if not node.call)
        problem += "".join(f", and {node}" for node in members if not (node.member and node.is_ready))
        was_cut = self._monitor.store_restarted or any(node.cuts for node in members)
        self._monitor.expect("ToldForNothing", is_same, problem, members[0], round_broke_after_cut=was_cut)
        cluster.counts["idle rounds"] += 1
        cluster.hold_all()

    def _exact_counts(self, node: HandlerNode, waiting: int, places: int) -> range:
        """Return the numbers of waiting nodes that this node may report.

        Nodes beyond the free places may be left out. PyTorch's dead nodes stay in the count (defect L-B).
        """
        if node.is_ours and node.member and not places:
            return range(1)
        is_mixed = any(other.kind is not node.kind for other in self._cluster.nodes.values())
        return range(min(waiting, places), 1 + (max(waiting, self._monitor.snapshot.waiting) if is_mixed else waiting))

    def _cut_off_all(self, seconds: float) -> None:
        cluster = self._cluster
        for node in cluster.living:
            cluster.inject(Fault(FaultKind.CUT_STORE, node.name))
        cluster.advance(seconds)
        for node in cluster.living:
            cluster.recover(node, FaultKind.CUT_STORE)

    def _ask(self, node: HandlerNode) -> None:
        cluster, monitor = self._cluster, self._monitor
        cluster.counts[f"questions to {self._role_of(node)}"] += 1
        cluster.counts["questions"] += 1
        backend = cluster.job.backend if node.is_ours else cluster.job.backend.removeprefix("rallypoint-")
        self._expect_answer("OnlyDocumented", node, "describe", lambda: [(backend, cluster.protocol.run_id, False)])
        if node.call and not node.is_ours:  # PyTorch's handlers are for one thread.
            return
        self._expect_answer("ClosedIsTold", node, Method.IS_CLOSED, lambda: [monitor.snapshot.status == CLOSED])
        if node.is_ours:
            self._expect_answer("Told", node, Method.COUNT_WAITING, partial(self._possible_counts, node))
            self._use_store(node)
            if node.member and (members := cluster.members_of_whole_round()) and node not in members:
                self._await_missing_key(node, LONG_WAIT_S, is_round_over=True)

    def _await_missing_key(self, node: HandlerNode, seconds: float, *, is_round_over: bool) -> None:
        """Let the node wait for a key that never comes, and check that it gets an error.

        The error must come before the timeout exactly if the node's round is over.
        """
        began_at = self._cluster.now
        answer = self._cluster.ask(node, "await_missing_key", seconds)
        waited_s = self._cluster.now - began_at
        holds = isinstance(answer, CallError) and (waited_s < seconds - POLL_S) == is_round_over
        when = "early, as its round is over" if is_round_over else "only at its timeout"
        problem = f"expected a wait of {seconds:g} s for a missing key to fail {when}, but after {waited_s:.1f} s it"
        problem += f" {describe_outcome(answer)}; {node}"
        self._monitor.expect("Told" if is_round_over else "ToldForNothing", holds, problem, node)

    def _possible_counts(self, node: HandlerNode) -> range:
        snapshot, any_count = self._monitor.snapshot, range(len(self._monitor.join_times) + 1)
        must_rejoin = node.member and self._monitor.expected_answer(node, Method.COUNT_WAITING, snapshot)
        return any_count if must_rejoin is None else any_count[1:] if must_rejoin else range(1)

    def _use_store(self, node: HandlerNode) -> None:
        """Let the node add to a counter in its round's store, and check the total.

        The nodes of a round share its store, also when the round is over, and no other round sees its keys.
        """
        answer = self._cluster.ask(node, "count_in_store")
        if isinstance(answer, CallError):
            problem = f"expected the store of node {node.name} to add to a key, but it has raised {answer}"
            self._monitor.expect("Group", False, problem, node)
        elif answer is not None:
            self.check_addition(node, *answer)

    def check_addition(self, node: HandlerNode, number: int, total: int) -> None:
        """Check the result of an ``add`` in the store of this round. That may expire once the round is over."""
        number = node.rounds.get(number, number)
        before, added_at = self._additions.get(number, (0, self._cluster.now))
        self._additions[number] = total, self._cluster.now
        may_have_expired = number != self._monitor.snapshot.round and self._cluster.now - added_at > OLD_STORE_LASTS_S
        problem = f"expected the store of round {number} to count {before + 1} calls of add, but it counts {total}"
        is_right = total == before + 1 or self._monitor.are_counters_unknown
        self._monitor.expect("Group", is_right or (may_have_expired and total == 1), problem, node)

    def _leave(self, node: HandlerNode) -> None:
        """Let the node leave, and check that the others need not wait for its lease."""
        cluster, began_at = self._cluster, self._cluster.now
        if node.call and node.is_ours:
            node.runs_freely = True
            while node.call and not cluster.ask(node, "interrupt") and cluster.now < began_at + CALL_TIMEOUT_S:
                cluster.wait_until(lambda: node.request or not node.call, POLL_S)  # It is still creating its handler.
            has_ended = cluster.wait_until(lambda: not node.call, CALL_TIMEOUT_S + cluster.slack_s)
            self._monitor.expect("BoundedCalls", has_ended, f"expected Ctrl-C to end the call, but {node}", node)
            cluster.counts["departures"] += node.member is None
        if node.is_ready and node.member:
            cluster.call([node], Method.LEAVE)
            self._expect_no_lease(node, began_at)

    def _expect_no_lease(self, node: HandlerNode, leaving_since: float) -> None:
        if node.is_ours and node.lease and self._cluster.now - leaving_since < QUICK_LEAVE_S:
            problem = f"expected node {node.name} to remove its lease as it left, but the store still has {node.lease}"
            self._monitor.expect("LeavingLeaves", not self._cluster.protocol.has_lease(node.lease), problem, node)

    def _await_timeout(self, node: HandlerNode) -> None:
        cluster = self._cluster
        if node.call and node.join_began_at is not None and node.join_deadline < math.inf:
            node.runs_freely = True
            node.release_request()
            limit_s = node.join_deadline - node.join_began_at + WITHDRAWAL_S + cluster.slack_s
            has_ended = cluster.wait_until(lambda: not node.call, limit_s)
            self._monitor.expect(
                "BoundedCalls", has_ended, f"expected the join to end at its timeout, but {node}", node
            )
            # For the sake of PyTorch's nodes, a member that joins again leaves its old keep-alive to the TTL.
            is_mixed = not all(each.is_ours for each in cluster.nodes.values())
            if node.member is None and not (node.dropped_replies or is_mixed):
                self._expect_no_lease(node, node.join_deadline)

    def _end(self, node: HandlerNode, how: Ending) -> None:
        cluster, monitor = self._cluster, self._monitor
        cluster.counts[f"{how.value} by {self._role_of(node)}"] += 1
        if how in (Ending.LEAVE, Ending.SHUTDOWN) and self._end_wait(node, how):
            return
        if node.call:  # The other methods are not for a second thread.
            self._leave(node)
        if how is Ending.LEAVE:
            self._leave_for_good(node)
            return
        has_outcome = how in (Ending.SUCCEEDED, Ending.FAILED)
        if node.call or (has_outcome and not node.is_ours) or cluster.check_store().status == CLOSED:
            return
        before, members, role = monitor.snapshot, cluster.members_of_whole_round(), self._role_of(node)
        must_close = self._must_close(node, how, members)
        monitor.closing_since = cluster.now
        result = self._call_ending(node, how)
        is_closed = cluster.check_store().status == CLOSED
        holds = must_close in (None, is_closed) and result == (is_closed if has_outcome else None)
        effect = {True: "close the run", False: "leave the run open", None: "close the run or leave it open"}[
            must_close
        ]
        problem = f"expected {how.value} to {effect}, but the run is {monitor.snapshot}"
        if has_outcome:
            problem = f"expected end_job({how.value!r}) to {effect} and to return whether it has closed it,"
            problem += f" but it {describe_outcome(result)}, and the run is {monitor.snapshot}"
        problem += f"; the caller was node {node.name}, {role}, and the run was {before}"
        monitor.expect("ClosingCloses", holds, problem, node)
        cluster.counts["closings"] += is_closed
        if not is_closed:
            monitor.closing_since, monitor.outcomes = None, set()
        elif monitor.snapshot.round == before.round:
            has_failed = how is Ending.FAILED or (how is Ending.SHUTDOWN_ON_FAILURE and node in members)
            self._expect_members_to_learn(members, has_failed=has_failed)

    def _end_wait(self, node: HandlerNode, how: Ending) -> bool:
        """Let a second thread end the node's join, and return whether there was one.

        The join must raise at once, and the run must stay open. A real node is asked only if it cannot get a rank
        before its second thread acts.
        """
        cluster, monitor = self._cluster, self._monitor
        if not (
            node.is_ours and node.call == Method.JOIN and (cluster.is_simulated or cluster.members_of_whole_round())
        ):
            return False
        before, began_at, node.has_left_for_good = cluster.check_store(), cluster.now, True
        answer = cluster.ask(node, "end_wait", how, head_start_s=HEAD_START_S)
        if answer is None:
            node.has_left_for_good = False
            return False
        node.runs_freely = True
        has_ended = cluster.wait_until(lambda: not node.call, POLL_S if answer is True else CALL_TIMEOUT_S)
        problem = f"expected {how.value} to end the wait without a rank, but it {describe_outcome(answer)}, and {node}"
        has_raised = has_ended and isinstance(node.outcome, CallError)
        monitor.expect("LeavingLeaves", has_raised and not isinstance(answer, CallError), problem, node)
        self._expect_no_lease(node, began_at)
        self._expect_no_closing(node, how, before)
        cluster.counts["waits ended by a second thread"] += 1
        cluster.counts["departures"] += 1
        return True

    def _leave_for_good(self, node: HandlerNode) -> None:
        cluster = self._cluster
        if node.is_ready and node.is_ours:
            before, began_at, was_member = cluster.check_store(), cluster.now, node.member is not None
            cluster.call([node], Method.LEAVE, True)
            node.has_left_for_good = True
            if was_member:
                self._expect_no_lease(node, began_at)
            self._expect_no_closing(node, Ending.LEAVE, before)

    def _expect_no_closing(self, node: HandlerNode, how: Ending, before: Snapshot) -> None:
        is_open = self._cluster.check_store().status != CLOSED
        problem = f"expected {how.value} of node {node.name} to leave the run open, but it is closed; it was {before}"
        is_excused = before.status == CLOSED or self._monitor.closing_since is not None
        self._monitor.expect("ClosingCloses", is_open or is_excused, problem, node)

    def _call_ending(self, node: HandlerNode, how: Ending) -> object:
        """Return the result of ``end_job``. The monitor checks those of the other methods."""
        if how in (Ending.SUCCEEDED, Ending.FAILED):
            self._monitor.outcomes.add(how.value)
            return self._cluster.ask(node, "end_job", how.value)
        if how is Ending.SET_CLOSED:
            self._cluster.call([node], Method.CLOSE)
        else:
            began_at, was_member = self._cluster.now, node.member is not None
            self._cluster.call([node], Method.SHUTDOWN, how)
            if was_member and self._cluster.check_store().status != CLOSED:
                self._expect_no_lease(node, began_at)
        return None

    def _must_close(self, node: HandlerNode, how: Ending, members: list[HandlerNode]) -> bool | None:
        """Return whether the call must close the run or must leave it open, or None if both are right."""
        if how is Ending.SHUTDOWN_ON_ERROR and node.is_ours:
            return False
        if how is Ending.SET_CLOSED or not node.is_ours or node in members:
            return True
        if node.member is not None:  # The job may have gone on without it.
            return False if members else None
        is_new = node.join_began_at is None and not node.has_left_for_good
        return None if how in (Ending.SUCCEEDED, Ending.FAILED) else is_new

    def _expect_members_to_learn(self, members: list[HandlerNode], *, has_failed: bool) -> None:
        """Check that our members learn that their run is closed.

        The members of a closed run may finish their work, unless the job has failed.
        """
        for node in members:
            if node.is_ours and node.member:
                self._expect_answer("ClosedIsTold", node, Method.IS_CLOSED, lambda: [True])
                self._expect_answer("ClosedIsTold", node, Method.COUNT_WAITING, lambda: [int(has_failed)])

    def _expect_answer(
        self,
        invariant: str,
        node: HandlerNode,
        method: str,
        allowed: Callable[[], Collection[object]],
        *,
        is_slow: bool = False,
    ) -> None:
        """Ask until the answer is an allowed one. It may lag behind the store, and if ``is_slow`` behind a lease."""
        cluster, name = self._cluster, method.value if isinstance(method, Method) else method
        lag_s = cluster.loss_s + NEWS_S if is_slow else cluster.answer_lag_s(node)
        snapshot, deadline = cluster.check_store(), cluster.now + lag_s
        while not self._monitor.violation and node.is_alive:
            is_last_try, expected = cluster.now >= deadline, allowed()
            answer = cluster.ask(node, name)
            has_raised = isinstance(answer, CallError)
            if not (has_raised or is_slow) and cluster.check_store() != snapshot:
                return
            if answer in expected or is_last_try or has_raised:
                call = "(get_backend, get_run_id, use_agent_store)" if name == "describe" else name
                problem = f"expected {call} to return {describe_answers(expected)}, but it {describe_outcome(answer)}"
                problem += f" while {node} and the run is {snapshot}"
                self._monitor.expect(
                    "OnlyDocumented" if has_raised else invariant,
                    answer in expected,
                    problem,
                    node,
                    concerns_dead_node=len(cluster.living) < len(cluster.nodes),
                )
                return
            cluster.advance(POLL_S)

    def _role_of(self, node: HandlerNode) -> str:
        if node.member:
            return "a member"
        return "a standby" if node.call and self._monitor.snapshot.status == FINAL else "another node"
