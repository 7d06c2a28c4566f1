"""The promises of bare handlers object to wrong histories, and name the known defects of PyTorch."""

import json
import math
from contextlib import closing
from types import SimpleNamespace

import pytest
from handler_jobs import with_warm_nodes

from rallypoint.defects.scenarios import DEFECTS
from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler
from rallypoint.spec.clauses import load_clauses
from rallypoint.testing import Etcd3Machine, EtcdMachine, EtcdV2Machine, Fault, FaultKind, JobSpec, Violation
from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.checker import HANDLER_INVARIANTS, PROMISES, PromiseChecker
from rallypoint.testing.handlers.etcd import EtcdProtocol
from rallypoint.testing.handlers.events import CallError
from rallypoint.testing.handlers.gate import AppliedWrite
from rallypoint.testing.handlers.history import HandlerHistory
from rallypoint.testing.handlers.machine import ROUND
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.proxies.proxy import Exchange

OURS, PYTORCH = NodeKind.HANDLER, NodeKind.PYTORCH_HANDLER
STATE_KEY = "/p/run_x/rdzv/active_version"
SETUP = {"status": "setup"}
OPEN = {"status": "joinable", "version": "4", "participants": []}
ONE_IN = {**OPEN, "participants": [0]}
FROZEN = {"status": "frozen", "version": "4", "participants": [0, 1], "keep_alives": ["/a"]}
UNCONFIRMED = {**FROZEN, "keep_alives": []}
FINAL = {**FROZEN, "status": "final", "keep_alives": ["/a", "/b"], "num_workers_waiting": 0}
CLOSED = {**FINAL, "status": "closed"}


class Story:
    """Records what a test says that nodes have done on etcd's v2 API. Each event takes a millisecond."""

    def __init__(self, kind=OURS, tolerated=(), is_simulated=True):
        self.now, self.state, self.leases = 0.0, None, ("/a", "/b")
        job = JobSpec("rallypoint-etcd", 1, 3, kind=kind)
        self.protocol = EtcdProtocol(SimpleNamespace(prefix="/p", get=self._get), "x", job, lambda: self.now)
        self.history = HandlerHistory(self.protocol, is_simulated=is_simulated)
        self.checker = PromiseChecker(self.history, (), tolerated)

    @property
    def verdict(self):
        return (
            f"{self.checker.violation.invariant} {self.checker.violation.defect}".strip()
            if self.checker.violation
            else ""
        )

    def _get(self, key):
        children = [SimpleNamespace(key=lease) for lease in self.leases]
        return self.state and SimpleNamespace(value=json.dumps(self.state), children=children)

    def record(self, kind, *fields, **named):
        self.now += 0.001
        self.history.record(event := kind(self.now, *fields, **named))
        return event

    def node(self, kind=None):
        name = f"N{len(self.history.nodes)}"
        node = self.history.nodes[name] = HandlerNode(name, kind or self.history.job.kind)
        node.start_on(SimpleNamespace(address=name, gate=SimpleNamespace(overtaken=(), perform=None)))
        return node

    def find(self, state, leases=("/a", "/b")):
        self.state, self.leases = state, leases
        self.record(on.Changed, self.history.store, self.protocol.read_run())

    def write(self, node, before, after, *, is_reply_lost=False, key=STATE_KEY):
        form = {"value": json.dumps(after), **({"prevValue": json.dumps(before)} if before else {})}
        write = AppliedWrite(Exchange(0, "PUT", f"/v2/keys{key}", key, form), b'"modifiedIndex":7')
        self.record(on.Wrote, node, False, is_reply_lost, **self.protocol.note_write(node, write))
        if key == STATE_KEY:
            self.find(after)

    def begin(self, node, method="next_rendezvous", *arguments, deadline=math.inf):
        moment = node.member, self.history.store, self.history.whole_round()
        return self.record(on.Began, node, method, arguments, on.CallingThread.MAIN, deadline, *moment)

    def end(self, call, outcome=None):
        return self.record(on.Ended, call.node, call, outcome, self.history.store, False)

    def join(self, node, rank=0, world_size=2, host="N0"):
        self.end(self.begin(node))
        self.record(on.Joined, node, 4, 4, rank, world_size, host, 1)
        return node

    def poll(self, node, answer):
        self.history.record(on.Polled(**vars(self.end(self.begin(node, "num_nodes_waiting"), answer))))

    def inject(self, kind, node=None):
        self.record(on.Injected, Fault(kind, node.name if node else ""))

    def close(self, node):
        call = self.begin(node, "set_closed")
        self.write(node, FINAL, CLOSED)
        self.end(call)


def test_each_promise_names_clauses_and_each_defect_is_in_the_register():
    clauses = {clause.id for clause in load_clauses()}
    assert all(promise.clauses and set(promise.clauses) <= clauses and promise.check.__doc__ for promise in PROMISES)
    rows = [row for protocol in PROTOCOLS.values() for row in protocol.known_defects]
    assert all(invariant in HANDLER_INVARIANTS and defect in DEFECTS for invariant, defect, _ in rows)


def test_a_correct_run_violates_nothing():
    story = Story()
    first, second = story.node(), story.node()
    for node, *states in [
        (first, SETUP, OPEN),
        (first, OPEN, ONE_IN),
        (second, ONE_IN, UNCONFIRMED),
        (second, FROZEN, FINAL),
    ]:
        story.write(node, *states)
    story.join(first), story.join(second, rank=1)
    gathered = {"rows": [[[4, 0, 2], [4, 1, 2]]], "sum": 3}
    ends = [story.end(story.begin(it, "gather"), gathered) for it in (first, second)]
    story.record(on.Gathered, first, ends)
    assert story.verdict == ""
    assert [story.checker.ledger.tally.checked(name) for name in ("JoinOnce", "Group", "ClosedExpires")] == [2, 2, 0]


@pytest.mark.parametrize("kind", [OURS, PYTORCH])
@pytest.mark.parametrize(
    ("result", "invariant"),
    [
        ((0, 2, "N0"), "RankUnique"),
        ((1, 3, "N0"), "WorldAgree"),
        ((1, 2, "N1"), "OneAddress"),
        ((2, 2, "N0"), "RanksDense"),
        ((1, 4, "N0"), "WorldBounds"),
    ],
)
def test_a_wrong_result_of_next_rendezvous_is_a_violation_in_a_round_with_a_node_of_ours(result, invariant, kind):
    story = Story()
    story.join(story.node())
    story.join(story.node(kind), *result)
    assert story.verdict == invariant


def test_a_world_size_must_be_that_of_the_round_in_the_store():
    story = Story()
    story.find(FINAL)
    story.join(story.node(), world_size=3)
    assert story.verdict == "WorldBounds"


def test_a_round_that_pytorch_has_corrupted_is_not_held_against_ours():
    story = Story()
    story.write(theirs := story.node(PYTORCH), FROZEN, {**FINAL, "keep_alives": ["/a", "/a"]})
    story.join(theirs), story.join(story.node())
    assert story.verdict == ""
    assert story.checker.ledger.tally.excused("RankUnique")["pytorch_node_corrupted_the_round"] == 1


@pytest.mark.parametrize(
    ("states", "invariant", "after_lost_reply", "after_cut"),
    [
        ((UNCONFIRMED, FROZEN, {**FINAL, "keep_alives": ["/a", "/a"]}), "FinalAllConfirmed", " L-K", ""),
        ((OPEN, ONE_IN, UNCONFIRMED), "JoinOnce", " L-J", " L-X"),
        ([{**FINAL, "num_workers_waiting": count} for count in range(3)], "CountMatchesWaiters", " L-M", " L-C"),
    ],
)
def test_a_repeated_write_is_named_by_its_cause(states, invariant, after_lost_reply, after_cut):
    for is_lost, is_cut, defect in (True, False, after_lost_reply), (False, True, after_cut), (False, False, ""):
        story = Story(PYTORCH)
        story.begin(node := story.node())
        story.write(node, *states[:2], is_reply_lost=is_lost)
        story.inject(FaultKind.RESET if is_cut else FaultKind.DELAY_REPLY, node)
        story.write(node, *states[1:])
        assert story.verdict == invariant + defect


def test_our_leader_may_admit_many_nodes_but_none_twice():
    story = Story()
    joined = [{**ONE_IN, "participants": [*range(size)], "owners": dict(enumerate("abc"[:size]))} for size in (1, 2, 3)]
    story.write(leader := story.node(), joined[0], joined[1])
    story.write(leader, joined[1], joined[2])
    assert story.verdict == ""
    story.write(leader, joined[1], {**joined[2], "owners": dict(enumerate("abb"))})
    assert story.verdict == "JoinOnce"


@pytest.mark.parametrize(("dies", "expected"), [(False, ""), (True, "CountMatchesWaiters L-B")])
def test_a_dead_node_does_not_count_as_waiting(dies, expected):
    story = Story(PYTORCH)
    story.write(node := story.node(), FINAL, {**FINAL, "num_workers_waiting": 1})
    if dies:
        story.inject(FaultKind.KILL, node)
        story.record(on.Exited, node, -9, "")
    story.record(on.LeaseRead, node, False)
    assert story.verdict == expected


@pytest.mark.parametrize(("has_lease", "expected"), [(True, ""), (False, "LeaseKept L-V")])
def test_a_member_keeps_its_lease_through_a_restart(has_lease, expected):
    story = Story(PYTORCH)
    story.find(FINAL)
    node = story.join(story.node())
    story.inject(FaultKind.STORE_RESTART)
    story.record(on.LeaseRead, node, has_lease)
    assert story.verdict == expected


@pytest.mark.parametrize(("cause", "defect"), [("", ""), ("overtaken", " L-O"), ("counter", " L-L")])
def test_a_node_that_fails_while_it_creates_a_round(cause, defect):
    story = Story(PYTORCH)
    call = story.begin(first := story.node())
    story.write(first, None, SETUP)
    story.write(story.node() if cause else first, None, SETUP)
    story.write(first, 1, 2, is_reply_lost=cause == "counter", key="/p/run_x/rdzv/version_counter")
    story.end(call, CallError("RendezvousError", "worker needs to die"))
    assert story.verdict == f"NoFatalRace{defect}"


def test_a_round_number_that_is_published_twice_is_a_violation():
    story = Story(PYTORCH)
    story.write(story.node(), SETUP, OPEN)
    story.record(on.StateLost)
    story.write(story.node(), SETUP, OPEN)
    assert story.verdict == "VersionNeverReused L-A"


@pytest.mark.parametrize(("now", "is_lost", "expected"), [(1, False, "ClosedIsFinal"), (1, True, ""), (3, False, "")])
def test_a_run_stays_closed_until_its_ttl_is_over(now, is_lost, expected):
    story = Story()
    story.close(story.node())
    if is_lost:
        story.record(on.StateLost)
    story.now = now
    story.find(None)
    story.end(story.begin(story.node()), CallError("RendezvousClosedError", "it has read the mark earlier"))
    assert story.verdict == expected


@pytest.mark.parametrize(("closer", "expected"), [(OURS, "ClosedExpires"), (PYTORCH, "")])
def test_the_node_that_has_closed_a_run_forever_is_responsible(closer, expected):
    story = Story()
    story.write(story.node(), FROZEN, FINAL)
    story.close(story.node(closer))
    story.record(on.Aged, story.history.store, 3)
    assert story.verdict == expected


@pytest.mark.parametrize(
    ("method", "deadline", "outcome", "expected"),
    [
        ("next_rendezvous", 9, CallError("EtcdKeyNotFound", "", is_documented=False), "OnlyDocumented"),
        ("next_rendezvous", 9, CallError("RendezvousStateError", ""), "NoFatalRace"),
        ("next_rendezvous", 9, CallError("RendezvousClosedError", ""), "ClosedIsFinal"),
        ("next_rendezvous", 9, CallError("RendezvousTimeoutError", ""), "BoundedCalls"),
        ("next_rendezvous", 0, CallError("RendezvousConnectionError", ""), ""),
        ("next_rendezvous", 9, CallError("RendezvousConnectionError", ""), "NoFatalRace"),
        ("set_closed", 9, CallError("RendezvousConnectionError", ""), "ClosingCloses"),
        ("set_closed", 9, None, "ClosingCloses"),
        ("shutdown", 9, False, "ClosingCloses"),
        ("is_closed", 9, True, "ClosedIsTold"),
        ("await_key", 9, None, "Group"),
    ],
)
def test_a_call_that_ends_in_the_wrong_way_is_a_violation(method, deadline, outcome, expected):
    story = Story()
    story.end(story.begin(story.node(), method, deadline=deadline), outcome)
    assert story.verdict == expected


@pytest.mark.parametrize(("totals", "expected"), [((1, 2), ""), ((1, 3), "Group"), ((1, 1), "Group"), ((None, 2), "")])
def test_an_add_counts_once_and_one_without_a_result_at_most_once(totals, expected):
    story = Story()
    for total in totals:
        call = story.begin(story.node(), "count_in_store")
        if total:
            story.end(call, (4, total))
    assert story.verdict == expected


@pytest.mark.parametrize(
    ("store", "if_zero", "if_one"),
    [
        ([FINAL], "", "ToldForNothing"),
        ([FINAL, ["/a"]], "Told R13", ""),
        ([{**FINAL, "version": "5"}], "Told L-W", ""),
        ([None], "Told L-W", ""),
        ([SETUP], "Told L-W", ""),
        ([{**FINAL, "num_workers_waiting": 1}], "", ""),
    ],
)
def test_a_member_must_report_waiting_nodes_exactly_when_a_new_round_is_needed(store, if_zero, if_one):
    def answer(count, *, tolerated=(), is_cut_off=False):
        story = Story(tolerated=tolerated)
        node = story.join(story.node())
        story.find(*store)
        story.inject(FaultKind.CUT_STORE if is_cut_off else FaultKind.DELAY_REPLY, node)
        story.poll(node, count)
        return story.verdict

    invariant, _, defect = if_zero.partition(" ")  # A defect of PyTorch is not named for our node, but can be allowed.
    assert [answer(0), answer(1)] == [invariant, if_one]
    assert answer(0, tolerated={defect}) == ""
    assert [answer(0, is_cut_off=True), answer(1, is_cut_off=True)] == ["", "ToldForNothing"]


@pytest.mark.parametrize(("seconds", "verdict"), [(5, ""), (20, "ToldForNothing")])
def test_a_member_that_is_cut_off_may_answer_from_its_last_read_until_it_must_have_noticed_that(seconds, verdict):
    story = Story()
    story.protocol.answer_lag_s = 2
    node = story.join(story.node())
    story.find(FINAL, ["/a"])
    story.inject(FaultKind.HANG_STORE, node)
    story.now += seconds
    story.poll(node, 1)
    assert story.verdict == verdict


def test_members_of_a_closed_round_finish_their_work_whatever_comes_later():
    story = Story()
    story.close(node := story.join(story.node()))
    story.now = 9
    story.find(SETUP)
    story.poll(node, 0)
    assert story.verdict == ""


@pytest.mark.parametrize("result", [{"rows": [[[4, 0, 2]]], "sum": 1}, CallError("RuntimeError", "closed by peer")])
def test_a_group_that_gathers_other_values_is_a_violation(result):
    story = Story()
    node = story.join(story.node(), world_size=1)
    story.record(on.Gathered, node, [story.end(story.begin(node, "gather"), result)])
    assert story.verdict == "Group"


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        ((), "LeavingLeaves"),
        (("late write of the lease",), ""),
        (("late write of another key",), "LeavingLeaves"),
        (("slow departure",), ""),
        (("slow departure", "new lease"), "LeavingLeaves"),
        (("troubled join",), ""),
        (("troubled join", "new lease"), "LeavingLeaves"),
    ],
)
def test_a_node_may_leave_only_a_lease_that_it_has_given_up_on_or_that_has_come_back(earlier, expected):
    story = Story()
    node, timeout = story.node(), CallError("RendezvousTimeoutError", "")
    events = {
        "new lease": lambda: story.record(on.Wrote, node, False, False, lease="/a"),
        "late write of the lease": lambda: story.record(on.Wrote, node, True, False, revives_lease=True),
        "late write of another key": lambda: story.record(on.Wrote, node, True, False),
        "slow departure": lambda: story.record(on.Left, node, story.now - 2, has_lease=True),
        "troubled join": lambda: story.record(
            on.Ended, node, story.begin(node, deadline=0), timeout, story.history.store, was_troubled=True
        ),
    }
    for name in "new lease", *earlier:
        events[name]()
    story.record(on.Left, node, story.now + 0.001, has_lease=True)
    assert story.verdict == expected


def test_a_busy_machine_may_end_a_real_round():
    for is_simulated, expected in (True, "ToldForNothing"), (False, ""):
        story = Story(is_simulated=is_simulated)
        story.find(FINAL)
        story.join(story.node()), story.join(story.node(), rank=1)
        story.find(None)
        assert story.verdict == expected


# --- nodes use what they get, as a user would ---------------------------------------------------------------------


class KeepsTheMasterAddress(EtcdRendezvousHandler):
    def next_rendezvous(self, timeout=None):
        info = super().next_rendezvous(timeout)
        self.local_addr = info.bootstrap_store_info.master_addr
        return info


class GivesUpWaitsEarly(EtcdRendezvousHandler):
    def next_rendezvous(self, timeout=None):
        info = super().next_rendezvous(timeout)
        wait = info.store.wait
        info.store.wait = lambda keys, timeout: wait(keys, min(timeout, type(timeout)(seconds=5)))
        return info


@pytest.mark.ci
@pytest.mark.parametrize(
    ("cluster", "unchecked", "invariant"),
    [
        ("simulated", "", "OneAddress"),
        ("simulated", "OneAddress", "Group.*ConnectionRefused"),
        ("real", "OneAddress", "Group.*ConnectionRefused"),
    ],
)
@with_warm_nodes
def test_a_new_rank_0_that_publishes_the_address_of_the_old_one_is_found(cluster, unchecked, invariant):
    with closing(type("Planted", (EtcdMachine,), {"handler_class": KeepsTheMasterAddress})()) as state:
        state.run_begins((1, 2), 1, ROUND, cluster)
        state.run.checker.stop_checking(unchecked)
        state.zero_promises_are_broken()
        state.node_leaves(next(node.name for node in state.cluster.living if node.member.rank == 0), ROUND)
        with pytest.raises(Violation, match=invariant):
            state.zero_promises_are_broken()


@pytest.mark.ci
@pytest.mark.parametrize("machine", [EtcdMachine, Etcd3Machine, EtcdV2Machine])
def test_a_wait_stays_pending_across_later_rules(machine):
    state = machine()
    state.run_begins((2, 2), 0, ROUND, "simulated", heartbeat="default", hours=0.02)
    state.worker_waits_for_a_key("N1", 1800, 0)
    state.etcd_restarts(ROUND)
    assert state.cluster.nodes["N1"].running
    state.teardown()
    history = state.cluster.history
    assert not history.end_of(history.calls("await_key")[0]).error
    assert history.of(on.RoundWatched)[-1].time > 72


@pytest.mark.ci
def test_a_wait_that_gives_up_during_a_later_rule_is_found():
    with closing(type("Planted", (EtcdMachine,), {"handler_class": GivesUpWaitsEarly})()) as state:
        state.run_begins((2, 2), 0, ROUND, "simulated")
        state.worker_waits_for_a_key("N0", 1800, 0)
        state.nothing_happens(7)
        with pytest.raises(Violation, match="the wait to last until its timeout"):
            state.zero_promises_are_broken()


@pytest.mark.parametrize(("kind", "verdict"), [(OURS, "ClosingCloses"), (PYTORCH, "")])
def test_a_shutdown_that_returns_false_too_early_is_a_violation_only_for_our_nodes(kind, verdict):
    story = Story()
    story.end(story.begin(story.node(kind), "shutdown"), False)
    assert story.verdict == verdict
