"""The base of the state machines of the store and the backend, in which situations are composed, and not listed.

A step starts one call with any faults, or changes the world. A subclass adds a rule for each public call. Nothing is
checked until the end: then the faults stop, all late requests arrive, and the history must keep call_promises.py.
"""

import math
import sys
from contextlib import closing, contextmanager
from functools import partial
from random import Random

from call_history import OBSERVER, RECOVERY_S, RecordedCall
from call_promises import MAX_SLACK_S, check_promises
from call_testbeds import RealTestbed, SimulatedTestbed
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from rallypoint.testing.gates.faults import (
    HISTORY_EVENTS,
    STALLS,
    Fate,
    Plan,
    RequestFault,
    RequestKind,
    Stall,
    Symptom,
)
from rallypoint.testing.handlers.margins import ATTEMPT_S

CLIENTS = ("A", "B", "C")
NEW_CLIENT = "new"
"""Stands for a process that makes only one call."""
LONGEST_CALL_S = 2400
"""Each call that writes has ended after this time."""
WEIGHTS = {
    RequestFault(target, fate, amount): weight
    for (fate, amount), weights in {
        (Fate.PASSES, 0): (4, 8, 0),
        (Fate.LOST, 0): (4, 6, 2),
        (Fate.REPLY_LOST, 0): (6, 16, 2),
        (Fate.HISTORY_FORGOTTEN, 0): (1, 1, 1),
        **{(Fate.HELD, steps): (4 // steps, 6 // steps, 8 // steps) for steps in (1, 2, 4)},
        **{(Fate.LATE, requests): (0, 3, 0) for requests in (1, 2, 3, 5, 10, 30)},
        **dict.fromkeys([(Fate.MEMBER_HANGS, 7), (Fate.MEMBER_HANGS, 40), (Fate.MEMBER_LAGS, 7)], (0.5, 0.5, 1)),
    }.items()
    for target, weight in zip((RequestKind.NEXT, RequestKind.WRITE, RequestKind.WATCH), weights, strict=True)
}
"""How often each fault is chosen for any request, a write and a watch. Most can go wrong at a write."""
FAULTS = {str(fault): fault for fault in WEIGHTS}
"""The faults that a story can name, by their texts."""
TURNS = [[]] * 5 + [[f"next: held for {steps}"] for steps in ("1 step", "1 step", "2 steps", "4 steps")]
TURNS.append(["next: held for 1 step", "next: history forgotten"])
"""What follows a fault. Half of them give other calls a turn before the caller can react."""
SKIPS = [["next: passes"] * count for count in (0, 0, 0, 0, 0, 1, 1, 2, 3)] + [["write: passes"] * n for n in (1, 2)]
"""What comes before the first fault. A call without faults has up to three writes for one key."""


def _draw_faults(first_targets, later_targets, seed):
    """Return up to four faults, from any request on. One whose request never comes keeps the later ones waiting."""
    random, texts = Random(seed), []
    for index in range(random.choice([0, 0, 0, 1, 1, 1, 2, 3, 4])):
        faults = [fault for fault in WEIGHTS if fault.target in (later_targets if index else first_targets)]
        texts += [*map(str, random.choices(faults, [WEIGHTS[fault] for fault in faults])), *random.choice(TURNS)]
    return random.choice(SKIPS) + texts if texts else []


SEEDS = st.binary(min_size=4, max_size=4)  # Hypothesis needs longer to draw each fault than the simulator to inject it.
ANY_FAULTS = SEEDS.map(partial(_draw_faults, {RequestKind.NEXT, RequestKind.WRITE}, set(RequestKind)))
READ_FAULTS = SEEDS.map(partial(_draw_faults, *[{RequestKind.NEXT, RequestKind.WATCH}] * 2))
ANY_CLIENT = st.sampled_from([*CLIENTS, NEW_CLIENT, NEW_CLIENT])
SECONDS = st.sampled_from([0.3, 2, 7, 40, 400])


class CallMachine(RuleBasedStateMachine):
    """Clients call etcd. After each step, an observer without faults reads what has changed.

    call_clients.py has the subclasses, which say how a client connects, what the observer reads, and what is checked.
    """

    api = "v2"
    is_real = False
    """Whether its random examples run on a real etcd."""
    bounds_delays = False
    """Whether the manual requires that no request is delayed for more than an hour."""

    def __init__(self):
        super().__init__()
        self.testbed = None
        self._objects = {}
        self._running = []

    # The rules for the world.

    @initialize(
        members=st.sampled_from([1, 3]),
        is_old=st.booleans(),
        has_leftovers=st.booleans(),
        losses=st.sampled_from(["reset", "error", "any", "any", "any", "silence"]),
        timeout=st.sampled_from([60, 300]),
        seed=st.integers(0, 255),
        pause_s=st.sampled_from([0, 0, 1.5]),
        one_endpoint=st.booleans(),
    )
    def etcd_starts(
        self, members, is_old, has_leftovers, losses, timeout, seed, pause_s=0, real=False, one_endpoint=False
    ):
        """``losses`` is what a client sees of a lost message. ``pause_s`` passes after each step.

        The ``seed`` draws the timing, and the sizes in rallypoint/testing/simulation/sizes.py.
        With ``one_endpoint``, the three simulated clients are given one member each, and ask it for the others.
        Add ``real=True`` to a story to run it on a real etcd.
        """
        self.timeout, self._pause_s, self._losses, self._seed = timeout, pause_s, Symptom(losses), seed
        self.testbed = RealTestbed(members, self.api) if real else SimulatedTestbed(members, seed)
        self.history, self.calls = self.testbed.history, self.testbed.history.calls
        if one_endpoint and not real:
            for client in CLIENTS:
                self._connect_to_one_member(client)
        if has_leftovers:
            self.leave_leftovers()
        if is_old:  # With one event less, an etcd without leftovers would still have its whole history.
            self.testbed.add_foreign_events(HISTORY_EVENTS + 1)
        self._observe_changes()

    @rule(events=st.sampled_from([HISTORY_EVENTS, HISTORY_EVENTS // 2]))
    def others_use_etcd(self, events):
        """The v2 API remembers its last 1,000 events, and the history of the v3 API is compacted."""
        with self.step(f"others write {events} times"):
            self.testbed.add_foreign_events(events)

    @rule(member=st.integers(0, 2), how=st.sampled_from([stall.value for stall in Stall]), seconds=SECONDS)
    def member_stalls(self, member, how, seconds):
        member %= self.testbed.members
        with self.step(f"member {member} {how} for {seconds} s"):
            if Stall(how) is Stall.IS_DOWN:
                self.break_connections()
            self.history.note_stall(self.testbed.now, seconds)
            self.testbed.stall_member(member, Stall(how), seconds)

    @rule()
    def connections_break(self):
        with self.step("all connections break"):
            self.break_connections()

    @rule(seconds=SECONDS)
    def time_passes(self, seconds):
        with self.step():
            self.wait_for(seconds)

    @rule(client=ANY_CLIENT, faults=ANY_FAULTS)
    def last_call_is_made_again(self, client, faults):
        """Nodes run the same program, so their calls are often equal, and often at the same time."""
        if last := next((call for call in reversed(self.calls) if call.client != OBSERVER), None):
            self.call(client, last.method, *last.arguments, faults=faults)

    @precondition(lambda self: self.running_calls())
    @rule(client=ANY_CLIENT)
    def running_call_gets_a_twin(self, client):
        for call in self.running_calls()[-1:]:
            self.call(client, call.method, *call.arguments)

    # For the rules of a subclass.

    def call(self, client, method, *arguments, faults=()):
        """Start a call in a new thread of a client, and let it run until it ends, is held, or waits."""
        with self.step():
            plan = Plan(method, [FAULTS[text] for text in faults], self._losses, 100 * self._seed + len(self.calls))
            call = RecordedCall(self.name_caller(client), method, arguments, plan)
            self.testbed.expect_activity(
                call, ATTEMPT_S * any(map(self.testbed.is_stalled, range(self.testbed.members)))
            )
            self.start(call)

    def name_caller(self, client):
        """A real gate cannot tell a client's threads apart, so there a second call gets a client of its own."""
        if client == NEW_CLIENT:
            client = f"{CLIENTS[len(self._objects) % len(CLIENTS)]}{len(self.calls)}"
        while not self.testbed.is_simulated and any(call.client == client for call in self.running_calls()):
            client += "'"
        return client

    def ask(self, method, *arguments):
        """Let the observer make a whole call, and return its result. It is part of the history."""
        self.start(call := RecordedCall(OBSERVER, method, arguments))
        self.testbed.run_until(lambda: call.has_ended, self.timeout + MAX_SLACK_S)
        return call.result

    def start(self, call):
        testbed, history, endpoints = self.testbed, self.history, self.endpoints_of(call.client)

        def run():
            call.start = testbed.now  # A thread starts a moment later, so it does not overlap the previous call.
            try:
                if call.client not in self._objects:
                    self._objects[call.client] = self.connect(call.client, endpoints)
                call.result = self.perform(call, self._objects[call.client])
            except Exception as error:
                call.error = error
            call.foreign_events, call.end = range(events_before, history.foreign_events), testbed.now

        call.start, events_before = testbed.now, history.foreign_events
        self.calls.append(call)
        self._running.append(call)
        testbed.start_thread(call, run)

    def perform(self, call, target):
        """Make the call on the object that ``connect`` has returned, and return its result."""
        return getattr(target, call.method)(*call.arguments)

    def endpoints_of(self, client):
        """Each of the three clients begins at a member of its own, and so do the processes that are named after it."""
        return self.testbed.endpoints(client, CLIENTS.index(client[0]) if client[0] in CLIENTS else None)

    def running_calls(self):
        self._running = [call for call in self._running if not call.has_ended]
        return self._running

    def break_connections(self):
        """Reset all connections. A request that is held becomes a late one."""
        self.history.note_broken_connections(self.testbed.now)
        for call in self.running_calls():
            self.testbed.expect_activity(call)
        self.testbed.break_connections()

    def wait_for(self, seconds):
        self.testbed.run_until(lambda: False, seconds)

    def skip_hours(self, hours):
        """Calls that wait go on waiting. Late requests stay on their way, unless the manual bounds their delay."""
        self.wait_for(LONGEST_CALL_S)
        if self.bounds_delays:
            self._release_all()
            self.testbed.deliver(only_due=False)
        self.wait_for(hours * 3600 - LONGEST_CALL_S)

    @contextmanager
    def step(self, event=""):
        if event:
            self.history.events.append((self.testbed.now, event))
        yield
        self.testbed.settle()
        if self.testbed.release_overtaken(1):
            self.testbed.settle()
        self.testbed.deliver(only_due=True)
        self._observe_changes()
        self._await_calls(self._pause_s)

    # The mechanism.

    def teardown(self):
        if self.testbed is not None:
            with closing(self.testbed):
                if sys.exc_info()[0] is None:  # Hypothesis also calls this for an example that it has given up.
                    self._finish()
                    check_promises(self.history, self.create_oracle())

    def _connect_to_one_member(self, client):
        def connect():
            self._objects[client] = self.connect_and_learn_members(client, endpoint)

        endpoint = self.endpoints_of(client)[0]
        self.testbed.start_thread(RecordedCall(client, "connect"), connect)
        self.testbed.run_until(lambda: client in self._objects, self.history.prompt_s)

    def _observe_changes(self):
        if self.testbed.may_have_changed():
            self.observe()

    def _finish(self):
        """Let the faults run out, the calls end and the late requests arrive, and read what has come of it."""
        self._release_all()
        for call in self.running_calls():
            call.plan.faults.clear()
        recovery_s = RECOVERY_S + 2 * self.history.prompt_s if self.testbed.is_simulated else 0
        self._await_calls(recovery_s)
        self._deliver_late_requests()
        self._await_calls(recovery_s)  # A deletion that has waited for its member would undo what ``end_waits`` writes.
        self.end_waits()
        self._await_calls(LONGEST_CALL_S if self.testbed.is_simulated else 2 * self.timeout)
        self._deliver_late_requests()
        self.clean_up()
        self._deliver_late_requests()

    def _release_all(self):
        while self.testbed.release_overtaken(math.inf):
            self.testbed.settle()

    def _await_calls(self, seconds):
        self.testbed.run_until(lambda: not self.running_calls(), seconds)

    def _deliver_late_requests(self):
        self.testbed.recover_members()
        self._observe_changes()
        self.testbed.make_all_due()
        self.testbed.deliver(only_due=True)
        self._observe_changes()


class OnRealEtcd(CallMachine):
    """Runs a machine's random examples on a real etcd, without the rules and faults that take seconds there."""

    is_real = True
    others_use_etcd = member_stalls = time_passes = hours_pass = None

    @initialize(losses=st.sampled_from(["reset", "error"]))
    def etcd_starts(self, losses):
        super().etcd_starts(members=1, is_old=False, has_leftovers=True, losses=losses, timeout=60, seed=0, real=True)
        self.testbed.settling_s = 0.03

    def call(self, client, method, *arguments, faults=()):
        quick_faults = [text for text in faults if FAULTS[text].fate not in (*STALLS, Fate.HISTORY_FORGOTTEN)]
        super().call(client, method, *arguments, faults=quick_faults)
