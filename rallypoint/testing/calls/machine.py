"""The base of the state machines in which situations are composed, and not listed.

A step starts one call with any faults, or changes the world. A subclass adds a rule for each public call, and says what
the calls mean. Nothing is judged until the end: then the faults stop, all late requests arrive, and the whole history
must be linearizable, with each call in time and no error that the manual does not allow.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any
from unittest import mock

import hypothesis
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture import engine
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from rallypoint.testing.calls.real import RealTestbed
from rallypoint.testing.calls.simulated import SimulatedTestbed
from rallypoint.testing.calls.story import read_story, replay, shorten, write_story
from rallypoint.testing.calls.wire import (
    ATTEMPT_S,
    FAULTS,
    HISTORY_EVENTS,
    MAX_BURST,
    MAX_REQUESTS_PER_S,
    RECOVERY_S,
    Call,
    Fate,
    Fault,
    Stall,
    Symptom,
    Testbed,
)
from rallypoint.testing.linearizability import Operation, SearchTooLongError, find_unexplained
from rallypoint.testing.mutants.faults import silence_logs

CLIENTS = ("A", "B", "C")
NEW_CLIENT = "new"
"""Stands for a process that makes only one call."""
OBSERVER = Testbed.OBSERVER
STEPS = 30
MAX_SLACK_S = 20.5
"""While etcd is slow, a call may take this much longer than its timeout."""
LAST_PAUSE_S = 0.6
"""A call may give up this much before its timeout, because another attempt would not begin in time."""


class NotLinearizableError(AssertionError):
    """No order of the calls explains their results."""


class NeedlessFailureError(AssertionError):
    """A call has raised an error for faults that it must survive."""


class OverdueError(AssertionError):
    """A call has taken longer than its faults or its timeout allow.

    Without faults, it must end within the testbed's ``prompt_s``. After its last fault it gets ``RECOVERY_S`` more,
    even if one of three members still hangs.
    """


class FloodError(AssertionError):
    """A call has sent requests without a pause."""


def _weight(fault: Fault) -> int:
    """Return how often a fault is drawn. Most can go wrong at a write, and before a watch has begun."""
    match fault.fate, fault.target:
        case Fate.LATE, target:
            return 3 * (target == "write")
        case Fate.MEMBER_HANGS | Fate.HISTORY_FORGOTTEN, _:
            return 1
        case Fate.PASSES, target:
            return {"write": 12, "next": 4, "watch": 0}[target]
        case Fate.HELD, target:
            return {"write": 6, "next": 4, "watch": 8}[target] // fault.amount
    return {"write": 6, "next": 4, "watch": 2}[fault.target]


def _faults_at(*targets: str) -> st.SearchStrategy[list[str]]:
    """Draw up to four faults, from any request on. Half of them give other calls a turn before the caller can react."""
    texts = [text for text, fault in FAULTS.items() if fault.target in targets for _ in range(_weight(fault))]
    holds = [(str(Fault("next", Fate.HELD, steps)),) for steps in (1, 1, 2, 4)]
    turns = st.sampled_from([()] * 5 + holds + [(*holds[0], str(Fault("next", Fate.HISTORY_FORGOTTEN)))])
    pairs = st.lists(st.tuples(st.sampled_from(texts), turns), max_size=4)
    faults = pairs.map(lambda drawn: [text for first, turn in drawn for text in (first, *turn)])
    passes = st.sampled_from([0, 0, 0, 0, 1, 1, 2, 3]).map(lambda count: [str(Fault("next", Fate.PASSES))] * count)
    return st.builds(lambda before, drawn: before + drawn if drawn else [], passes, faults)


ANY_CLIENT = st.sampled_from([*CLIENTS, NEW_CLIENT, NEW_CLIENT])
ANY_FAULTS = _faults_at("next", "write", "watch")
READ_FAULTS = _faults_at("next", "watch")
"""For a call that does not write. A fault that waits for a write would keep the later ones from striking."""
MEMBERS = st.integers(0, 2)
SECONDS = st.sampled_from([0.3, 2, 7, 40, 400])


class CallMachine(RuleBasedStateMachine):
    """Clients call etcd. After each step, an observer without faults reads what has changed."""

    initial_state: Hashable = None
    """The state of the specification before the first call."""
    max_searched_states: float = 3000
    """A history that needs a longer search is only checked key by key."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[Call] = []
        self._testbed: Testbed | None = None
        self._objects: dict[str, Any] = {}
        self._running: list[Call] = []
        self._changes: list[tuple[float, str]] = []
        self._observed_revision = -1
        self._reported: tuple[type[AssertionError], ...] = ()

    @classmethod
    def run(cls, examples: int, seed: object = 0, *, max_failures: int = 3) -> None:
        """Let hypothesis run so many simulated examples. An error has a short story for each class of failure."""
        chosen = settings(
            max_examples=examples,
            stateful_step_count=STEPS,
            deadline=None,
            database=None,
            derandomize=False,
            phases=[Phase.generate],
            print_blob=False,
            report_multiple_bugs=False,
            suppress_health_check=list(HealthCheck),
        )
        with ExitStack() as patches:
            # Otherwise six copies that differ in a single choice would follow each example.
            patches.enter_context(mock.patch.object(engine.ConjectureRunner, "generate_mutations_from"))
            patches.enter_context(silence_logs())
            patches.callback(gc.set_threshold, *gc.get_threshold())
            gc.set_threshold(100_000)
            reports: dict[type[AssertionError], str] = {}

            @hypothesis.seed(f"{cls.__name__} {seed}")
            def create() -> CallMachine:
                machine = cls()
                machine._reported = tuple(reports)
                return machine

            while len(reports) < max_failures:
                try:
                    run_state_machine_as_test(create, settings=chosen)  # type: ignore[no-untyped-call]
                    break
                except (NotLinearizableError, NeedlessFailureError, OverdueError, FloodError) as error:
                    kind, steps = type(error), read_story(vars(error)["__notes__"])
                steps = shorten(cls, steps, kind)  # While an error is being handled, ``teardown`` checks nothing.
                reports[kind] = f"{replay(cls, steps)}\n\n{write_story(cls, steps)}"
        if reports:
            raise next(iter(reports))("\n\nAnother failure: ".join(reports.values()))

    # What a subclass defines.

    def connect(self, client: str, endpoints: Sequence[str]) -> Any:
        """Return the object whose methods this client calls."""
        raise NotImplementedError

    def connect_and_learn_members(self, client: str, endpoint: str) -> Any:
        """Like ``connect``, for a client that asks etcd for its other members. See ``Wire.connected``."""
        raise NotImplementedError

    def leave_leftovers(self) -> None:
        """Write what an earlier run has left in etcd."""

    def observe(self) -> None:
        """Read everything that the calls may have changed, with ``ask``."""
        raise NotImplementedError

    def end_waits(self) -> None:
        """Write what the running calls wait for, with ``ask``."""

    def clean_up(self) -> None:
        """Delete what the calls have written, with ``ask``. Late requests then meet the world as it was at first."""

    def explain(self, call: Call) -> Iterable[Operation]:
        """Return the atomic operations of which the call consists, by the specification."""
        raise NotImplementedError

    def explain_delay(self, call: Call, start: float) -> Operation | None:
        """Return a read that shows why the call had to wait after ``start``, or None if this call never waits."""
        return None

    def may_raise(self, call: Call) -> bool:
        """Return whether the manual allows the call's error before its timeout."""
        raise NotImplementedError

    def is_timed(self, call: Call) -> bool:
        """Return whether the manual promises when the call ends."""
        return True

    def timeouts_of(self, call: Call) -> tuple[float, float]:
        """Return the seconds before which the call must not give up, and after which it must."""
        return self.timeout, self.timeout

    # The rules for the world.

    @initialize(
        members=st.sampled_from([1, 3]),
        is_old=st.booleans(),
        has_leftovers=st.booleans(),
        losses=st.sampled_from(["reset", "any", "any", "any", "silence"]),
        timeout=st.sampled_from([60, 300]),
        seed=st.integers(0, 9),
        pause_s=st.sampled_from([0, 0, 1.5]),
        one_endpoint=st.booleans(),
    )
    def etcd_starts(
        self,
        members: int,
        is_old: bool,
        has_leftovers: bool,
        losses: str,
        timeout: int,
        seed: int,
        pause_s: float = 0,
        real: bool = False,
        one_endpoint: bool = False,
    ) -> None:
        """``losses`` is what a client sees of a lost message. ``pause_s`` passes after each step.

        With ``one_endpoint``, the three simulated clients are given one member each, and ask it for the others.
        Add ``real=True`` to a story to run it on a real etcd.
        """
        self.timeout, self._pause_s = timeout, pause_s
        self._testbed = self.open_testbed(members, Symptom(losses), seed, real=real)
        if one_endpoint and not real:
            for client in CLIENTS:
                self._connect_to_one_member(client)
        if has_leftovers:
            self.leave_leftovers()
        if is_old:
            self.testbed.add_foreign_events(HISTORY_EVENTS)
        self._observe_changes()

    @rule(events=st.sampled_from([HISTORY_EVENTS, HISTORY_EVENTS // 2]))
    def others_use_etcd(self, events: int) -> None:
        """The v2 API remembers its last 1,000 events, and the history of the v3 API is compacted."""
        with self._step(f"others write {events} times"):
            self.testbed.wire.add_foreign_events(events)

    @rule(member=MEMBERS, how=st.sampled_from([stall.value for stall in Stall]), seconds=SECONDS)
    def member_stalls(self, member: int, how: str, seconds: float) -> None:
        with self._step(f"member {member % self.testbed.members} {how} for {seconds} s"):
            if Stall(how) is Stall.IS_DOWN:
                self.testbed.wire.break_connections(self.running_calls())
            self.testbed.wire.stall_member(member, Stall(how), seconds)

    @rule()
    def connections_break(self) -> None:
        with self._step("all connections break"):
            self.testbed.wire.break_connections(self.running_calls())

    @rule(seconds=SECONDS)
    def time_passes(self, seconds: float) -> None:
        with self._step():
            self.testbed.run_until(lambda: False, seconds)

    @rule(client=ANY_CLIENT, faults=ANY_FAULTS)
    def last_call_is_made_again(self, client: str, faults: Sequence[str]) -> None:
        """Nodes run the same program, so their calls are often equal, and often at the same time."""
        if last := next((call for call in reversed(self.calls) if call.client != OBSERVER), None):
            self.call(client, last.method, *last.arguments, faults=faults)

    @precondition(lambda self: self.running_calls())
    @rule(client=ANY_CLIENT)
    def running_call_gets_a_twin(self, client: str) -> None:
        for call in self.running_calls()[-1:]:
            self.call(client, call.method, *call.arguments)

    # For the rules of a subclass.

    @property
    def testbed(self) -> Testbed:
        assert self._testbed is not None, "a story begins with etcd_starts"
        return self._testbed

    def open_testbed(self, members: int, symptom: Symptom, seed: int, *, real: bool) -> Testbed:
        return RealTestbed(members, symptom, seed) if real else SimulatedTestbed(members, symptom, seed)

    def call(self, client: str, method: str, *arguments: object, faults: Sequence[str] = ()) -> None:
        """Start a call in a new thread of a client, and let it run until it ends, is held, or waits."""
        with self._step():
            if client == NEW_CLIENT:
                client = f"{CLIENTS[len(self._objects) % len(CLIENTS)]}{len(self.calls)}"
            while not self.testbed.is_simulated and any(it.client == client for it in self.running_calls()):
                client += "'"
            call = Call(client, method, arguments, deque(FAULTS[text] for text in faults))
            may_fail_over = any(map(self.testbed.is_stalled, range(self.testbed.members)))
            self.testbed.wire.expect_activity(call, ATTEMPT_S * may_fail_over)
            self._start(call)

    def ask(self, method: str, *arguments: object) -> Any:
        """Let the observer make a whole call, and return its result. It is part of the history."""
        call = Call(OBSERVER, method, arguments)
        self._start(call)
        self.testbed.run_until(lambda: call.has_ended, self.timeout + MAX_SLACK_S)
        return call.result

    def perform(self, call: Call, target: Any) -> Any:
        """Make the call on the object that ``connect`` has returned, and return its result."""
        return getattr(target, call.method)(*call.arguments)

    def running_calls(self) -> list[Call]:
        self._running = [call for call in self._running if not call.has_ended]
        return self._running

    # The mechanism.

    def teardown(self) -> None:
        if self._testbed is not None:
            with closing(self._testbed), suppress(*self._reported):
                if sys.exc_info()[0] is None:  # hypothesis also calls this for an example that it has given up.
                    self._finish()
                    self._check()

    def _connect_to_one_member(self, client: str) -> None:
        def connect() -> None:
            self._objects[client] = self.connect_and_learn_members(client, endpoints[0])

        endpoints = self.testbed.endpoints(client, CLIENTS.index(client))
        self.testbed.start_thread(Call(client, "connect", ()), connect)
        self.testbed.run_until(lambda: client in self._objects, self.testbed.prompt_s)

    def _start(self, call: Call) -> None:
        testbed = self.testbed
        first_member = CLIENTS.index(call.client[0]) if call.client[0] in CLIENTS else None
        endpoints = testbed.endpoints(call.client, first_member)

        def run() -> None:
            call.start = testbed.now  # A thread starts a moment later, so it does not overlap the previous call.
            try:
                if call.client not in self._objects:
                    self._objects[call.client] = self.connect(call.client, endpoints)
                call.result = self.perform(call, self._objects[call.client])
            except Exception as error:
                call.error = error
            call.end, call.foreign_events = testbed.now, range(events_before, testbed.wire.foreign_events)

        call.start, events_before = testbed.now, testbed.wire.foreign_events
        self.calls.append(call)
        self._running.append(call)
        testbed.start_thread(call, run)

    @contextmanager
    def _step(self, change: str = "") -> Iterator[None]:
        if change:
            self._changes.append((self.testbed.now, change))
        yield
        self._settle()
        self.testbed.wire.count_step()
        while self.testbed.wire.release_request():
            self._settle()
        self.testbed.wire.deliver_late_requests()
        self._observe_changes()
        self.testbed.run_until(lambda: not self.running_calls(), self._pause_s)

    def _settle(self) -> None:
        """Run until each call has ended, is held, or waits."""
        testbed, wire = self.testbed, self.testbed.wire

        def find_busy_s() -> float:
            return max((it.busy_until for it in self.running_calls() if not wire.is_held(it)), default=0) - testbed.now

        while (seconds := find_busy_s()) > 1e-6:
            testbed.run_until(lambda: find_busy_s() <= 0, seconds)

    def _observe_changes(self) -> None:
        if (revision := self.testbed.revision()) != self._observed_revision:
            self._observed_revision = revision
            self.observe()

    def _finish(self) -> None:
        """Let the faults run out, the calls end and the late requests arrive, and read what has come of it."""
        testbed = self.testbed
        while testbed.wire.release_request(are_all_due=True):
            self._settle()
        for call in self.running_calls():
            call.faults.clear()
        self._await_calls(RECOVERY_S + 2 * testbed.prompt_s if testbed.is_simulated else 0)
        self._deliver_all()
        self.end_waits()
        self._await_calls(max((self.timeouts_of(call)[1] for call in self.calls), default=0) + 10 * MAX_SLACK_S)
        self._deliver_all()
        self.clean_up()
        self._deliver_all()

    def _await_calls(self, seconds: float) -> None:
        self.testbed.run_until(lambda: not self.running_calls(), seconds)

    def _deliver_all(self) -> None:
        self.testbed.recover_members()
        self._observe_changes()
        self.testbed.wire.deliver_late_requests(are_all_due=True)
        self._observe_changes()

    def _check(self) -> None:
        operations: list[Operation] = []
        for call in self.calls:
            operations += [*self._check_ending(call), *self.explain(call)]
        try:
            unexplained = find_unexplained(operations, self.initial_state, self.max_searched_states)
        except SearchTooLongError:
            unexplained = None
            if hypothesis.currently_in_test_context():
                hypothesis.event("checked only key by key")
        if unexplained:
            raise NotLinearizableError(self._describe(f"no order of the calls explains {unexplained.text}"))

    def _check_ending(self, call: Call) -> Iterator[Operation]:
        """Check when and how a call has ended. Yield what must have kept it waiting, if it has ended late."""
        if not self.is_timed(call):
            return
        if len(call.requests) > MAX_BURST + MAX_REQUESTS_PER_S * (call.end - call.start):
            raise FloodError(self._describe(f"{call} has sent {len(call.requests)} requests"))
        (least_s, most_s), prompt_s = self.timeouts_of(call), self.testbed.prompt_s
        recovered = self.testbed.wire.find_recovery(call)
        slack_s = 0 if recovered == call.start else MAX_SLACK_S * most_s / least_s
        if call.end - call.start > most_s + slack_s + prompt_s:
            raise OverdueError(self._describe(f"{call} has not kept its timeout"))
        has_timed_out = call.error is not None and not self.may_raise(call)
        if has_timed_out and call.end - call.start < least_s - LAST_PAUSE_S * (recovered > call.start):
            raise NeedlessFailureError(self._describe(f"{call} should have survived its faults")) from call.error
        if call.end - prompt_s > recovered or (has_timed_out and recovered == call.start):
            if (reason := self.explain_delay(call, max(call.start, call.end - prompt_s))) is None:
                raise OverdueError(self._describe(f"{call} has gone on although its faults had stopped"))
            yield reason

    def _describe(self, problem: str) -> str:
        lines = [(call.start, f"{call.start:8.3f} to {call.end:8.3f} s  {call}") for call in self.calls]
        lines += [(time, f"{time:8.3f} s{'':14}{change}") for time, change in self._changes]
        return "\n".join([problem, *(line for _, line in sorted(lines))])
