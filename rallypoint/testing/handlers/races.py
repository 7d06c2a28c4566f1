"""Lets any calls of handlers overlap under any faults, and says what must hold afterwards.

A race is a series of calls. While a request of one is held, the next ones begin. When all have ended, their results
must fit some order of the calls, and a round that has had no reason to end must still be there.

A call may fail only at its time limit. A complete round must survive faults that add up to less than the interruption
that the heartbeat timeout allows. No node may send more than ``MAX_REQUESTS_PER_S`` after a burst of ``MAX_BURST``.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from rallypoint.testing.cluster import Fault, FaultKind
from rallypoint.testing.gates.faults import ATTEMPT_S, LOSSES, Fate, Plan, Symptom, parse_faults
from rallypoint.testing.handlers.cluster import CALL_TIMEOUT_S, HANG_LAG_S, HandlerCluster
from rallypoint.testing.handlers.limits import LATE_EXPIRY_S, RETRY_S, outage_that_members_survive_s
from rallypoint.testing.handlers.monitor import CLOSED, CallError, Snapshot, describe_outcome
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.process import EXTRA_DATA_ROUND, LOAD_TIMEOUT_S
from rallypoint.testing.linearizability import Operation, find_unexplained
from rallypoint.testing.schedule import Act, Begin, Method

WAIT_S = 0.5
"""A call that waits for other nodes goes on for so long before the next step."""
HEARTBEAT_WAIT_S = 4.0
"""A node that sends heartbeats has sent one within this time."""
QUICK_S = 0.9
"""A call that has taken longer may have given up on the store."""
QUESTIONS = (Act.IS_CLOSED, Act.COUNT_WAITING)
OUTCOMES = (Act.SUCCEEDED, Act.FAILED)
CLOSINGS = (Act.CLOSE, Act.SHUTDOWN, *OUTCOMES)
DEPARTURES = (Act.JOIN, Act.LEAVE, *CLOSINGS)
ENDLESS = (Act.JOIN, Act.RENEW)
"""These go on after the race."""
EXTRA_DATA = (Act.PUBLISH, Act.LOAD)


@dataclass(eq=False)
class _Call:
    node: HandlerNode
    act: Act
    key: str
    value: str
    start: float
    before: Snapshot
    was_member: bool
    must_rejoin: bool
    is_in_other_thread: bool
    number: int = 0
    """How many calls its node's main thread has begun, up to this one."""
    end: float = math.inf
    outcome: Any = None
    after: Snapshot | None = None

    @property
    def has_returned(self) -> bool:
        return self.after is not None and not isinstance(self.outcome, CallError)

    @property
    def is_quick(self) -> bool:
        return self.has_returned and self.end - self.start < QUICK_S

    def __str__(self) -> str:
        arguments = {Act.PUBLISH: f"({self.key!r}, {self.value!r})", Act.LOAD: f"({self.key!r})"}.get(self.act, "")
        return f"{self.act.value}{arguments} of node {self.node.name}"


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
        self._calls: list[_Call] = []
        self._members: list[HandlerNode] = []
        """Those of the round that was whole and over its faults when the race began, until something may end it."""
        self._extra_data: list[Operation] = []

    def begin(self, step: Begin, node: HandlerNode) -> None:
        cluster, before = self._cluster, self._cluster.check_store()
        if not self._calls:
            members = cluster.members_of_whole_round()
            have_recovered = all(member.troubled_until <= cluster.now for member in members)
            self._members = members if have_recovered else []
        if (act := self._possible_call(node, step.call)) is None:
            return
        if not (node.is_ours or node.call):  # As PyTorch's does, ``create_backend`` asks each endpoint only once.
            cluster.ask(node, "describe")
        is_interruption = act is Act.LEAVE and node.call == Method.JOIN
        method = "" if act is Act.RENEW else node.call if is_interruption else _method_of(act)
        if faults := parse_faults(step.faults, step.skipped):
            losses = Symptom(step.losses if cluster.is_simulated else "reset")
            node.gate.plan = Plan(method, faults, losses, cluster.job.seed + len(node.strikes))
        must_rejoin = bool(node.member and self._monitor.expected_answer(node, Method.COUNT_WAITING, before))
        key, _, value = step.entry.partition("=")
        is_second = bool(node.call) and act in QUESTIONS
        call = _Call(node, act, key, value, cluster.now, before, bool(node.member), must_rejoin, is_second)
        self._calls.append(call)
        if act is Act.JOIN or (act in (Act.LEAVE, Act.SHUTDOWN) and node in self._members):
            self._members = []
        if is_interruption:
            node.runs_freely = True
            call.act = Act.LEAVE if cluster.ask(node, "interrupt") else Act.JOIN
        else:
            self._start(call)
        call.number = node.calls
        self._let_calls_go_on()

    def proceed(self) -> None:
        self._release(steps=1)

    def conclude(self) -> None:
        cluster = self._cluster
        for node in cluster.nodes.values():
            node.gate.plan.drop_holds()
        if self._calls:
            self._release(steps=math.inf)
            for call in self._running_calls():
                limit_s = self._patience_s(call) + LOAD_TIMEOUT_S
                has_ended = cluster.wait_until(lambda: not self._is_running(call), limit_s)  # noqa: B023
                self._expect("BoundedCalls", has_ended, f"expected {call} to end, but {call.node}", call)
            self.collect_results()
            cluster.hold_all()
            for call in self._calls:
                if call.act is Act.PUBLISH and call.after is None:  # Its node has died.
                    self._extra_data += _explain_extra_data(call)
            self._check_closing()
            self._check_additions()
            self._check_survival()
            cluster.counts["races"] += 1
            for node in cluster.living:
                if node.gate.plan.call != Method.JOIN:
                    node.gate.end_faults()
            self._calls, self._members = [], []
        self._check_extra_data()

    def note_fault(self, fault: Fault) -> None:
        if fault.kind is not FaultKind.STORE_CLEAR_HISTORY:
            self._members = []

    def collect_results(self) -> None:
        """Note the calls that have ended, before their nodes begin other ones."""
        if any(node.call == Method.JOIN for node in self._members):
            self._members = []
        for call in self._calls:
            node = call.node
            if call.after is None and node.is_alive and call.act not in ENDLESS and not self._is_running(call):
                call.end = self._cluster.now if call.is_in_other_thread else node.ended_at
                call.outcome = node.answer if call.is_in_other_thread else node.outcome
                call.after = self._cluster.check_store()
                self._check_result(call, call.after)

    # --- running the calls --------------------------------------------------------------------------------------

    def _possible_call(self, node: HandlerNode, act: Act) -> Act | None:
        """Return the call, or a question in its place if the node has no such method or is busy, or else None."""
        lacks_method = not node.is_ours and act in (Act.LEAVE, Act.ADD, *EXTRA_DATA, *OUTCOMES)
        lacks_extra_data = act in EXTRA_DATA and not self._cluster.protocol.has_extra_data
        is_joining = node.call == Method.JOIN
        is_possible = not node.call or act in (Act.RENEW, *QUESTIONS) or (act in (Act.LEAVE, Act.JOIN) and is_joining)
        if not node.can_reach_store or node.asked or (node.call and not node.is_ours and act is not Act.RENEW):
            return None
        return act if is_possible and not (lacks_method or lacks_extra_data) else Act.COUNT_WAITING

    def _start(self, call: _Call) -> None:
        cluster, node, act = self._cluster, call.node, call.act
        if act is Act.JOIN:
            self._join(node)
            if not node.gate.plan.has_hold and any(other.gate.overtaken for other in cluster.living):
                cluster.let_all_run()  # This join is to overtake a call, whether or not the members react.
                cluster.advance(WAIT_S)
                cluster.hold_all()
        elif act is Act.RENEW:
            seconds = min(cluster.protocol.ttl_s, HEARTBEAT_WAIT_S)
            cluster.wait_until(lambda: node.gate.overtaken or not node.gate.plan.faults, seconds)
        elif call.is_in_other_thread:
            cluster.begin_to_ask(node, act.value)
        else:
            if not node.is_ours:  # PyTorch's handler sends no request while it remembers what it has read.
                cluster.advance(cluster.protocol.answer_lag_s * bool(node.gate.plan.faults))
            if act in CLOSINGS:
                self._announce_closing(act)
            arguments = {Act.PUBLISH: (call.key, call.value), Act.LOAD: (call.key,)}.get(act, ())
            node.begin_call(_method_of(act), *((act.value,) if act in OUTCOMES else arguments))
            if act in CLOSINGS:
                node.gives_up_at = cluster.now + cluster.protocol.closing_limit_s(node.options) - RETRY_S
            elif act is Act.LOAD:
                node.gives_up_at = cluster.now + LOAD_TIMEOUT_S - RETRY_S

    def _announce_closing(self, act: Act) -> None:
        """Tell the monitor that this call may close the run, or replace its outcome."""
        if self._monitor.closing_since is None:
            self._monitor.closing_since = self._cluster.now
        self._monitor.outcomes.add(act.value if act in OUTCOMES else "")

    def _release(self, steps: float) -> None:
        cluster = self._cluster
        for node in cluster.nodes.values():
            if node.gate.release_overtaken(steps):
                node.troubled_until = max(node.troubled_until, cluster.now + self._held_s(node))
                self._let_calls_go_on()

    def _held_s(self, node: HandlerNode) -> float:
        since = (time for time, strike in node.strikes if strike.fault.fate is Fate.HELD)
        return min(HANG_LAG_S, self._cluster.now - max(since, default=self._cluster.now))

    def _let_calls_go_on(self) -> None:
        """Wait until each call has ended, is held, or has had its time to wait for others."""
        cluster = self._cluster
        for call in self._running_calls():
            node, seconds = call.node, WAIT_S if call.act is Act.LOAD else self._patience_s(call)
            cluster.wait_until(lambda: node.gate.overtaken or not self._is_running(call), seconds)  # noqa: B023
        self.collect_results()

    def _running_calls(self) -> list[_Call]:
        return [it for it in self._calls if it.act not in ENDLESS and self._is_running(it)]

    def _is_running(self, call: _Call) -> bool:
        node = call.node
        goes_on = node.asked if call.is_in_other_thread else node.call and node.calls == call.number
        return call.after is None and node.is_alive and bool(goes_on)

    def _patience_s(self, call: _Call) -> float:
        node = call.node
        faults = len(node.gate.plan.faults) + sum(time >= call.start for time, _ in node.strikes)
        return CALL_TIMEOUT_S + self._cluster.slack_s + ATTEMPT_S * faults

    # --- what must hold -----------------------------------------------------------------------------------------

    def _expect(self, invariant: str, holds: object, problem: str, call: _Call) -> None:
        race = ", ".join(str(other) for other in self._calls if other is not call)
        self._monitor.expect(invariant, holds, problem + f"; it has raced with {race}" * bool(race), call.node)

    def _check_result(self, call: _Call, after: Snapshot) -> None:
        node, protocol, outcome = call.node, self._cluster.protocol, call.outcome
        has_said = f"{call} {describe_outcome(outcome)}"
        is_current = node.is_ours and call.is_quick
        if call.is_in_other_thread:
            self._expect("OnlyDocumented", call.has_returned, f"expected an answer, but {has_said}", call)
        if call.act is Act.IS_CLOSED and call.has_returned:
            must_know = is_current and self._monitor.closed_at + protocol.closing_lag_s <= call.start
            is_right = after.status == CLOSED if outcome else not (must_know and call.before.status == CLOSED)
            problem = f"expected an answer between {call.before} and {after}, but {has_said}"
            self._expect("ClosedIsTold", is_right, problem, call)
        elif call.act is Act.COUNT_WAITING and is_current and call.must_rejoin and after.status != CLOSED:
            problem = f"expected the node to be told that its round is over, but {has_said}"
            self._expect("Told", outcome or protocol.answer_lag_s, problem, call)
        elif call.act is Act.LEAVE and is_current and call.was_member and node.lease and not _has_late_write(node):
            problem = f"expected the node to give up {node.lease}, but the store still has it after {call}"
            self._expect("LeavingLeaves", not protocol.has_lease(node.lease), problem, call)
        elif call.act in CLOSINGS and call.has_returned:
            has_closed = call.act is Act.CLOSE or (call.act in OUTCOMES and outcome is True)
            must_close = has_closed or (self._may_decide(call) and outcome is not False)
            problem = f"expected the run to be closed, but it is {after}, and {has_said}"
            self._expect("ClosingCloses", after.status == CLOSED or not must_close, problem, call)
            is_heard = outcome is not False or not (self._may_decide(call) and call.is_quick)
            self._expect("ClosingCloses", is_heard, problem, call)
        elif call.act is Act.LOAD and outcome is None and self._was_troubled(call):
            return  # It may have timed out for lack of a reply.
        elif call.act in EXTRA_DATA:
            self._extra_data += _explain_extra_data(call)

    def _was_troubled(self, call: _Call) -> bool:
        node = call.node
        return bool(self._cluster.trouble_s(node)) or any(time >= call.start for time, _ in node.strikes)

    def _may_decide(self, call: _Call) -> bool:
        """Return whether the caller is a member of a whole round, which nothing has ended."""
        return call.node in self._members and self._must_survive(call.node)

    def _check_closing(self) -> None:
        """Check that only a closing call closes the run, and that its outcome changes only as the protocol says."""
        monitor, after, last_call = self._monitor, self._cluster.check_store(), self._calls[-1]
        closers = [call for call in self._calls if call.act in CLOSINGS]
        if after.status != CLOSED:
            if all(call.has_returned and call.outcome is not False for call in closers):
                monitor.closing_since, monitor.outcomes = None, set()
            return
        if self._calls[0].before.status == CLOSED:
            return
        self._cluster.counts["closings"] += 1
        was_asked = monitor.closing_since is not None
        self._expect("ClosedIsFinal", was_asked, "expected the run to be open, but it is closed", last_call)
        if closers and self._members and all(map(self._must_survive, self._members)):
            may_close = any(it.act is Act.CLOSE or not it.was_member or it.node in self._members for it in closers)
            problem = "expected the run to stay open, because it has gone on without the caller, but it is closed"
            self._expect("ClosingCloses", may_close or not closers[0].node.is_ours, problem, closers[0])
        outcome, failures = _outcome_of(after), [call for call in closers if call.act is Act.FAILED]
        replaces = self._cluster.protocol.failure_replaces_outcome
        problem = f"expected an outcome that a node has declared, but it is {outcome!r}"
        self._expect("ClosedIsFinal", outcome in monitor.outcomes, problem, last_call)
        for call in self._calls:
            for seen in (call.before, call.after):
                if seen and seen.status == CLOSED and not (replaces and failures and outcome == Act.FAILED):
                    problem = f"expected the outcome to stay {_outcome_of(seen)!r} after {call}, but it is {outcome!r}"
                    self._expect("ClosedIsFinal", _outcome_of(seen) == outcome, problem, call)
        for call in failures:
            if replaces and call.has_returned and call.before.status != CLOSED and self._may_decide(call):
                problem = f"expected {call} to make the job a failure, but its outcome is {outcome!r}"
                self._expect("ClosingCloses", outcome == Act.FAILED, problem, call)

    def _check_additions(self) -> None:
        adders = [call for call in self._calls if call.act is Act.ADD]
        if all(call.has_returned for call in adders):
            for call in sorted((call for call in adders if call.outcome), key=lambda call: call.outcome):
                self._check_addition(call.node, *call.outcome)
        else:
            self._monitor.are_counters_unknown = True

    def _check_extra_data(self) -> None:
        """Read all keys once more, and check the whole history of the run's extra data."""
        if not self._extra_data and not self._cluster.protocol.has_extra_data:
            return
        now, stored = self._cluster.now, self._cluster.protocol.read_extra_data(EXTRA_DATA_ROUND)
        for key in {operation.key for operation in self._extra_data}:
            text = f"that etcd has {stored.get(str(key))!r} for {key!r}"
            self._extra_data.append(_read(str(key), stored.get(str(key)), now + 1e-9, now + 1e-9, text))
        unexplained = find_unexplained(self._extra_data, frozenset())
        problem = f"expected some order of the calls on the extra data to explain {unexplained and unexplained.text}"
        self._monitor.expect("Group", not unexplained, problem, None)

    def _check_survival(self) -> None:
        """Check that a whole round outlasts faults that add up to less than the outage that it must survive."""
        cluster, members = self._cluster, self._members
        if not cluster.is_simulated or any(call.act in DEPARTURES for call in self._calls):
            return
        if not members or not all(node.is_ours for node in members):
            return
        cluster.let_all_run()
        cluster.advance(cluster.protocol.ttl_s + LATE_EXPIRY_S)
        cluster.hold_all()
        if all(map(self._must_survive, members)):
            cluster.counts["rounds that had to survive"] += 1
            is_same = cluster.members_of_whole_round() == members
            problem = f"expected the round to survive these faults, but the run is {self._monitor.snapshot}"
            self._expect("ToldForNothing", is_same, problem, self._calls[-1])

    def _must_survive(self, node: HandlerNode) -> bool:
        protocol, began = self._cluster.protocol, self._calls[0].start
        strikes = [strike for time, strike in node.strikes if time >= began]
        has_waited = any(strike.fault.fate is Fate.HELD for strike in strikes)
        cost_s = sum(protocol.ttl_s / 2 if it.is_slow else RETRY_S * (it.fault.fate in LOSSES) for it in strikes)
        cost_s += has_waited * max(node.troubled_until - self._cluster.now, self._held_s(node))
        was_troubled = node.has_hanging_endpoint or (protocol.stretches_ttl and node.slack_s > RETRY_S)
        return not was_troubled and cost_s <= outage_that_members_survive_s(protocol)


def _method_of(act: Act) -> str:
    return "end_job" if act in OUTCOMES else act.value


def _has_late_write(node: HandlerNode) -> bool:
    """Return whether a late request may bring back a key of the node, which then lasts for its TTL."""
    return any(strike.fault.fate is Fate.LATE for _, strike in node.strikes)


def _outcome_of(snapshot: Snapshot) -> str:
    found = re.search("|".join(outcome.value for outcome in OUTCOMES), snapshot.text)
    return found[0] if found else ""


def _explain_extra_data(call: _Call) -> Iterator[Operation]:
    """A write that has raised may take effect at any time. A wait that times out has found no value a moment before."""
    text = f"that {call} {describe_outcome(call.outcome)}"
    if call.act is Act.PUBLISH:

        def write(state: frozenset[tuple[str, str]]) -> list[frozenset[tuple[str, str]]]:
            return [frozenset({**dict(state), call.key: call.value}.items())]

        yield Operation(call.start, call.end if call.has_returned else None, write, text=text, key=call.key)
    elif call.has_returned and call.outcome is not None:
        yield _read(call.key, call.outcome, call.start, call.end, text)
    elif call.has_returned:
        yield _read(call.key, None, call.end - QUICK_S, call.end, text)


def _read(key: str, value: str | None, start: float, end: float, text: str) -> Operation:
    return Operation(
        start, end, lambda state: [state] * (dict(state).get(key) == value), is_read=True, text=text, key=key
    )
