"""The test harness for bare handlers reads schedules, and each of its invariants can fail."""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from handler_jobs import ETCD, schedule

from rallypoint.defects.scenarios import DEFECTS
from rallypoint.model.etcd import store as etcd
from rallypoint.testing.cluster import JobSpec, NodeKind
from rallypoint.testing.handlers.etcd import Etcd, EtcdMonitor, ends_long_poll
from rallypoint.testing.handlers.gate import AppliedWrite
from rallypoint.testing.handlers.monitor import CallError
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.invariants.promises.handlers import HANDLER_INVARIANTS
from rallypoint.testing.proxies.proxy import Exchange
from rallypoint.testing.schedule import Method
from rallypoint.testing.schedule_reader import load_schedule
from rallypoint.testing.traces.record import MEET, Met, Record

OURS, PYTORCH = NodeKind.HANDLER, NodeKind.PYTORCH_HANDLER
JOB = JobSpec(ETCD, 1, 3, kind=OURS)
STATE_KEY = "/p/run_x/rdzv/active_version"
OLD = '{"min_workers": 1, "max_workers": 2, "members": 1, "fault": null, "steps": ["start ours", "advance 0 end"]}'
NEW = schedule((1, 2), "start_doomed member 1, stop 0").dumps()


@pytest.mark.parametrize(
    ("text", "field"),
    [
        *(
            (OLD.replace("advance 0 end", it), "steps[1]")
            for it in ("advance 0", "advance end", "kill 0 now", "fly 0", "")
        ),
        (OLD.replace("start ours", "start theirs"), "steps[0]"),
        (OLD.replace("start ours", "start 0 ours"), "steps[0]"),
        (OLD.replace('"advance 0 end"', "7"), "steps[1]"),
        (OLD.replace('"members": 1', '"members": 2'), "members"),
        (OLD.replace('"members": 1', '"members": 3.0'), "members"),
        (OLD.replace('"min_workers": 1', '"min_workers": 3'), "min_"),
        (OLD.replace('1, "max_workers": 2', '65, "max_workers": 65'), "min_"),
        (OLD.replace('"min_workers": 1', '"min_workers": true'), "min_workers"),
        (OLD.replace("null", "1"), "fault"),
        (OLD.replace("members", "memberz"), "memberz"),
        (NEW.replace('"version": 2', '"version": 3'), "version"),
        (NEW.replace("real", "simulated").replace(ETCD, "rallypoint-c10d"), "cluster"),
        (NEW.replace("handler", "agent", 1), "steps[0].start.spec.kind"),
        (NEW.replace("handler", "agent"), "steps[2]"),
        (NEW.replace("joined", "sometime"), "steps[1].fault.within"),
        (NEW.replace("next_rendezvous", "serve"), "steps[2].call.method"),
        (NEW.replace('"pause"', '"pause", "seconds": 3'), "steps[3].fault.seconds"),
        (NEW.replace('"pause"', '"pause", "at_request": 3'), "steps[3].fault.at_request"),
    ],
    ids=lambda text: text if len(text) < 40 else "",
)
def test_an_error_in_a_schedule_names_its_field(text, field):
    with pytest.raises(ValueError, match=field.replace("[", r"\[")):
        load_schedule(text)


SETUP = {"status": "setup"}
OPEN = {"status": "joinable", "version": "4", "participants": []}
ONE_IN = {**OPEN, "participants": [0]}
FROZEN = {"status": "frozen", "version": "4", "participants": [0, 1], "keep_alives": ["/a"]}
UNCONFIRMED = {**FROZEN, "keep_alives": []}
FINAL = {**FROZEN, "status": "final", "keep_alives": ["/a", "/b"], "num_workers_waiting": 0}
CLOSED = {**FINAL, "status": "closed"}
RANK_0 = Met(0, 4, 0, 2, "h:1")


def new_monitor(kind=OURS):
    return EtcdMonitor(replace(JOB, kind=kind), closed_ttl_s=3)


def new_node(kind=OURS, **fields):
    return HandlerNode("A", kind, **{"call": "next_rendezvous", **fields})


def protocol(state=None, leases=("/a", "/b")):
    entry = state and SimpleNamespace(value=json.dumps(state), children=[SimpleNamespace(key=key) for key in leases])
    return Etcd(SimpleNamespace(prefix="/p", get=lambda key: entry), "x", JOB)


def snapshot(*contents):
    return protocol(*contents).read_snapshot()


def request(key, method="PUT", **form):
    return Exchange(0, method, f"/v2/keys{key}", key, form)


def write(monitor, node, before, after, lost=False):
    exchange = request(STATE_KEY, value=json.dumps(after), prevValue=json.dumps(before))
    monitor.check_write(node, exchange, is_reply_lost=lost)
    monitor.check_snapshot(snapshot(after), 0.0)


def violated(monitor):
    names = [name for name, invariant in HANDLER_INVARIANTS.items() if list(invariant(monitor.observations))]
    return " ".join([*names, monitor.violation.defect if monitor.violation else ""]).strip()


def test_a_correct_run_violates_nothing():
    monitor = new_monitor()
    first, second = nodes = [new_node(result={"rows": [[4, 0, 2], [4, 1, 2]], "sum": 3}) for _ in range(2)]
    write(monitor, first, SETUP, OPEN)
    write(monitor, first, OPEN, ONE_IN)
    write(monitor, second, ONE_IN, UNCONFIRMED)
    write(monitor, first, UNCONFIRMED, FROZEN)
    write(monitor, second, FROZEN, FINAL)
    for rank, node in enumerate(nodes):
        monitor.check_join(node, replace(RANK_0, rank=rank))
    assert monitor.check_group(nodes, 4)
    assert violated(monitor) == ""
    assert monitor.observations.ledger.tally.checked("JoinOnce") == 2


@pytest.mark.parametrize("kind", [OURS, PYTORCH])
@pytest.mark.parametrize(
    ("join", "invariant"),
    [
        (RANK_0, "RankUnique"),
        (Met(0, 4, 1, 3, "h:1"), "WorldAgree"),
        (Met(0, 4, 1, 2, "h:2"), "OneAddress"),
        (Met(0, 4, 2, 2, "h:1"), "RanksDense"),
        (Met(0, 4, 1, 4, "h:1"), "WorldBounds"),
    ],
)
def test_a_wrong_result_of_next_rendezvous_is_a_violation_in_a_round_with_a_node_of_ours(join, invariant, kind):
    monitor = new_monitor()
    monitor.check_join(new_node(), RANK_0)
    monitor.check_join(new_node(kind), join)
    assert violated(monitor) == invariant


def test_a_round_that_pytorch_has_corrupted_is_not_held_against_ours():
    monitor, theirs = new_monitor(), new_node(PYTORCH)
    write(monitor, theirs, FROZEN, {**FINAL, "keep_alives": ["/a", "/a"]})
    monitor.check_join(theirs, RANK_0)
    monitor.check_join(new_node(), RANK_0)
    assert violated(monitor) == ""
    assert monitor.observations.ledger.tally.excused("RankUnique")["pytorch_node_corrupted_the_round"] == 1


@pytest.mark.parametrize(
    ("states", "invariant", "after_lost_reply", "after_cut"),
    [
        ((UNCONFIRMED, FROZEN, {**FINAL, "keep_alives": ["/a", "/a"]}), "FinalAllConfirmed", " L-K", ""),
        ((OPEN, ONE_IN, UNCONFIRMED), "JoinOnce", " L-J", " L-X"),
        ([{**FINAL, "num_workers_waiting": count} for count in range(3)], "CountMatchesWaiters", " L-M", " L-C"),
    ],
)
def test_a_repeated_write_is_named_by_its_cause(states, invariant, after_lost_reply, after_cut):
    for lost, cuts, defect in (True, 0, after_lost_reply), (False, 1, after_cut), (False, 0, ""):
        monitor, node = new_monitor(PYTORCH), new_node(PYTORCH, cuts=cuts)
        write(monitor, node, *states[:2], lost)
        write(monitor, node, *states[1:])
        assert violated(monitor) == invariant + defect


def test_our_leader_may_admit_many_nodes_but_none_twice():
    monitor, leader = new_monitor(), new_node()
    joined = [{**ONE_IN, "participants": [*range(size)], "owners": dict(enumerate("abc"[:size]))} for size in (1, 2, 3)]
    write(monitor, leader, joined[0], joined[1])
    write(monitor, leader, joined[1], joined[2])
    assert violated(monitor) == ""
    write(monitor, leader, joined[1], {**joined[2], "owners": dict(enumerate("abb"))})
    assert violated(monitor) == "JoinOnce"


@pytest.mark.parametrize(("exit_code", "expected"), [(None, ""), (-9, "CountMatchesWaiters L-B")])
def test_a_dead_node_does_not_count_as_waiting(exit_code, expected):
    monitor, node = new_monitor(PYTORCH), new_node(PYTORCH, exit_code=exit_code)
    write(monitor, node, FINAL, {**FINAL, "num_workers_waiting": 1})
    monitor.check_leases([node], bool)
    assert violated(monitor) == expected


@pytest.mark.parametrize(("has_lease", "expected"), [(True, ""), (False, "LeaseKept L-V")])
def test_a_member_keeps_its_lease_through_a_restart(has_lease, expected):
    monitor, node = new_monitor(PYTORCH), new_node(PYTORCH, member=RANK_0)
    write(monitor, node, FROZEN, FINAL)
    monitor.check_join(node, RANK_0)
    monitor.store_restarted = True
    monitor.check_leases([node], lambda lease: has_lease)
    assert violated(monitor) == expected


@pytest.mark.parametrize(("is_overtaken", "expected"), [(False, "NoFatalRace"), (True, "NoFatalRace L-O")])
def test_a_node_that_fails_while_it_creates_a_round(is_overtaken, expected):
    monitor, first = new_monitor(PYTORCH), new_node(PYTORCH)
    for node in first, new_node(PYTORCH) if is_overtaken else first:
        monitor.check_write(node, request(STATE_KEY, value=json.dumps(SETUP), prevExist="false"), is_reply_lost=False)
    monitor.check_outcome(first, CallError("RendezvousError", "worker needs to die"))
    assert violated(monitor) == expected


def test_a_round_number_that_is_published_twice_is_a_violation():
    monitor = new_monitor(PYTORCH)
    write(monitor, new_node(PYTORCH), SETUP, OPEN)
    monitor.note_lost_state()
    write(monitor, new_node(PYTORCH), SETUP, OPEN)
    assert violated(monitor) == "VersionNeverReused L-A"


@pytest.mark.parametrize(("now", "is_lost", "expected"), [(1, False, "ClosedIsFinal"), (1, True, ""), (3, False, "")])
def test_a_run_stays_closed_until_its_ttl_is_over(now, is_lost, expected):
    monitor = new_monitor()
    write(monitor, new_node(), FINAL, CLOSED)
    monitor.closing_since = 0.0
    if is_lost:
        monitor.note_lost_state()
    monitor.check_snapshot(snapshot(None), now)
    monitor.check_outcome(new_node(), CallError("RendezvousClosedError", "it has read the mark earlier"))
    assert violated(monitor) == expected


@pytest.mark.parametrize(("closer", "expected"), [(OURS, "ClosedExpires"), (PYTORCH, "")])
def test_the_node_that_has_closed_a_run_forever_is_responsible(closer, expected):
    monitor = new_monitor()
    write(monitor, new_node(), FROZEN, FINAL)
    write(monitor, new_node(closer), FINAL, CLOSED)
    monitor.check_run_id_is_free()
    assert violated(monitor).removesuffix(" L-E") == expected


@pytest.mark.parametrize(
    ("node", "outcome", "expected"),
    [
        (new_node(), CallError("EtcdKeyNotFound", "", is_documented=False), "OnlyDocumented"),
        (new_node(), CallError("RendezvousStateError", ""), "NoFatalRace"),
        (new_node(), CallError("RendezvousClosedError", ""), "ClosedIsFinal"),
        (new_node(), CallError("RendezvousTimeoutError", ""), "BoundedCalls"),
        (new_node(join_deadline=0), CallError("RendezvousConnectionError", ""), ""),
        (new_node(), CallError("RendezvousConnectionError", ""), "NoFatalRace"),
        (new_node(call="set_closed"), CallError("RendezvousConnectionError", ""), "ClosingCloses"),
        (new_node(call="shutdown"), False, "ClosingCloses"),
        (new_node(call="shutdown"), True, ""),
    ],
)
def test_a_call_that_ends_in_the_wrong_way_is_a_violation(node, outcome, expected):
    monitor = new_monitor()
    monitor.check_outcome(node, outcome)
    assert violated(monitor) == expected


def answer(monitor, seen, waiting, **fields):
    node = new_node(member=RANK_0, result=waiting, **fields)
    if (expected := monitor.expected_answer(node, Method.COUNT_WAITING, seen)) is not None:
        monitor.check_answer(node, Method.COUNT_WAITING, seen, expected)
    return violated(monitor)


@pytest.mark.parametrize(
    ("seen", "if_zero", "if_one"),
    [
        (snapshot(FINAL), "", "ToldForNothing"),
        (snapshot(FINAL, ["/a"]), "Told R13", ""),
        (snapshot({**FINAL, "version": "5"}), "Told L-W", ""),
        (snapshot(None), "Told L-W", ""),
        (snapshot(SETUP), "Told L-W", ""),
        (snapshot({**FINAL, "num_workers_waiting": 1}), "", ""),
        (snapshot({**CLOSED, "version": "5"}), "", ""),
    ],
)
def test_a_member_must_report_waiting_nodes_exactly_when_a_new_round_is_needed(seen, if_zero, if_one):
    invariant, _, defect = if_zero.partition(" ")  # A defect of PyTorch is not named for our node, but can be allowed.
    assert [answer(new_monitor(), seen, waiting) for waiting in (0, 1)] == [invariant, if_one]
    tolerant = new_monitor()
    tolerant.tolerated_defects = {defect}
    assert answer(tolerant, seen, 0) == ""
    assert [answer(new_monitor(), seen, waiting, is_cut_off=True) for waiting in (0, 1)] == ["", "ToldForNothing"]


def test_members_of_a_closed_round_finish_their_work_whatever_comes_later():
    monitor = new_monitor()
    write(monitor, new_node(), FINAL, CLOSED)
    assert answer(monitor, snapshot(SETUP), 0) == ""


@pytest.mark.parametrize("result", [{"rows": [[4, 0, 2]], "sum": 1}, CallError("RuntimeError", "closed by peer")])
def test_a_group_that_gathers_other_values_is_a_violation(result):
    monitor = new_monitor()
    assert not monitor.check_group([new_node(result=result)], 4)
    assert violated(monitor) == "Group"


def test_every_named_defect_is_in_the_register():
    rules = [rule for each in PROTOCOLS.values() for rule in each.monitor_type.known_defects]
    assert {defect for _, defect, _ in rules} <= set(DEFECTS)
    assert {invariant for invariant, _, _ in rules} <= HANDLER_INVARIANTS.keys()


@pytest.mark.parametrize("expected", ["NoFatalRace L-L", "RankUnique L-A", "Group"])
def test_the_first_matching_defect_is_named(expected):
    monitor = new_monitor(PYTORCH)
    monitor.note_lost_state()
    monitor.expect(expected.split()[0], False, "wrong", new_node(PYTORCH, lost_replies=["PUT version_counter"]))
    assert violated(monitor) == expected


def test_only_the_requests_of_the_protocol_are_ordered():
    is_ordered, ours, theirs = protocol().is_ordered, new_node(), new_node(PYTORCH)
    assert is_ordered(theirs, request(STATE_KEY, prevExist="false"))
    assert is_ordered(theirs, request("/p/run_x/rdzv/v_1", prevExist="false", dir="true"))
    assert not is_ordered(theirs, request("/p/run_x/rdzv/version_counter", prevExist="false"))
    assert is_ordered(ours, request("/p/run_x/rdzv/version_counter", prevExist="false"))
    assert not is_ordered(ours, request("/p/run_x/rdzv/v_1/kv/MASTER_ADDR"))
    assert not is_ordered(ours, request("/p/run_x/rdzv/v_1/alive_a", refresh="true"))


def test_what_ends_a_long_poll():
    directory = request("/p/rdzv", "GET", wait="true", recursive="true", waitIndex="7")
    assert ends_long_poll(directory, "/p/rdzv/v_1/alive_a", 7)
    assert not ends_long_poll(directory, "/p/rdzv/v_1/alive_a", 6)
    key = request(STATE_KEY, "GET", wait="true", waitIndex="7")
    assert ends_long_poll(key, "/p/run_x", 9)  # The key is removed with its directory.
    assert not ends_long_poll(key, "/p/run_x/rdzv/v_1", 9)


@pytest.mark.parametrize("key", ["/p/v_1/rank_0", "/p/v_1/waiter_a", STATE_KEY])
def test_leases_are_known_by_their_names(key):
    protocol().note_write(node := new_node(), AppliedWrite(request(key), b'"modifiedIndex":7'))
    assert node.lease == ("" if key == STATE_KEY else key)


def test_a_write_without_a_reply_is_placed_by_what_it_wrote():
    run, counter, file = protocol(), "/p/run_x/rdzv/version_counter", Path("trace")
    exchange = request(counter, value="350", prevValue="348")
    run.note_write(new_node(), AppliedWrite(exchange, b'"modifiedIndex":350', {file: 4}))
    requests = [etcd.Cas(counter, "348", "350"), etcd.Create(counter, "348"), *[etcd.Cas(counter, "348", "350")] * 2]
    history = [Record(number, MEET, each, None, 0) for number, each in enumerate(requests)]
    source = SimpleNamespace(path=file, history=history, lines=[3, 5, 7, 9])
    assert [item.index for item in run.complete_trace(source)] == [0, 0, 350, 0]
