"""The job's pure functions at larger sizes, and in the cases that its state spaces leave out.

The mutation tests call these examples, so they use no fixtures.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from message_facts import mentions

from rallypoint.model.agent.job import node, planning, system
from rallypoint.model.agent.job.identity import Launch, merge_launches, why_another_job
from rallypoint.model.agent.job.ranks import Offer, assign_ranks, order_nodes
from rallypoint.model.agent.job.record import Member, Record, roll_call
from rallypoint.model.agent.job.roster import Roster, RoundSummary
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.core.codec import decode, encode

LAST = Record("job", "last", 5, "interrupted", restarts=2)


def offer(name, **more):
    return Offer(Member(name, name, name, label=name), **more)


def plan(record, *offers):
    return planning.plan_round(Rules(1, 9), record, None, offers, "new")


@given(st.lists(st.tuples(st.sampled_from("ab"), st.integers(1, 8)), min_size=1, max_size=64))
def test_worker_ranks_are_exactly_0_to_world_size(nodes):
    assigned = assign_ranks([offer(str(n), role=role, workers=count) for n, (role, count) in enumerate(nodes)])
    workers = [(role, it, n) for (role, count), it in zip(nodes, assigned, strict=True) for n in range(count)]
    assert [(it.first_rank + n, it.world_size) for _, it, n in workers] == [
        (n, len(workers)) for n in range(len(workers))
    ]
    alike = [(it.first_role_rank + n, it.role_world_size) for role, it, n in workers if role == "a"]
    assert alike == [(n, len(alike)) for n in range(len(alike))]


@given(st.permutations(range(64)), st.sets(st.integers(0, 63), max_size=9), st.integers(0, 9))
def test_survivors_keep_their_order_and_with_enough_newcomers_their_ranks(names, lost, newcomers):
    old = [offer(f"n{name}", known=LAST, last_rank=rank) for rank, name in enumerate(names) if rank not in lost]
    ordered = order_nodes([*(offer(f"a{n}") for n in range(newcomers)), *reversed(old)], "last")
    assert [it for it in ordered if it in old] == old
    assert newcomers < len(lost) or all(ordered[it.last_rank] == it for it in old)


def test_nodes_restore_a_lost_record():
    record = plan(Record(), offer("a"), offer("b", known=LAST, last_rank=0)).record
    assert (record.job_id, record.round, record.restarts) == ("job", 6, 2)


def test_a_new_job_starts_only_if_all_its_nodes_came_after_the_last_one():
    ended = LAST._replace(phase="succeeded")
    assert plan(ended, offer("a", predecessor="job"), offer("b")).action == planning.EXIT
    record = plan(ended, offer("a", predecessor="job")).record
    assert (record.job_id, record.round, record.restarts) == ("new", 6, 0)


def test_a_new_job_starts_if_one_node_saw_the_last_one_dead_and_no_member_returns():
    assert plan(LAST, offer("a", predecessor="job"), offer("b")).record.job_id == "new"
    assert plan(LAST, offer("a", predecessor="job"), offer("b", known=LAST)).record.job_id == "job"


@pytest.mark.parametrize("has_roster", [True, False], ids=["recorded", "store lost"])
@pytest.mark.parametrize(
    ("host", "role", "command", "is_refused"),
    [
        ("b", "r", "train 1", False),
        ("b", "r", "train 2", True),
        ("c", "r", "train 2", False),
        ("c", "r", "evaluate 1", True),
        ("c", "other", "evaluate 1", False),
    ],
)
def test_a_newcomer_needs_the_program_of_its_role_and_a_relaunch_the_command(
    has_roster, host, role, command, is_refused
):
    launches = (Launch("r", ("train", "1")),)
    member = offer("a", known=LAST, known_launches=launches)
    newcomer = Offer(
        Member("new", "", "", label=host), hosts_store=host == "b", launch=Launch(role, tuple(command.split()))
    )
    record, roster = (
        (LAST, Roster((member.member, offer("b[7]").member), launches)) if has_roster else (Record(), Roster())
    )
    planned = planning.plan_round(Rules(1, 9), record, None, [member, newcomer], "new", roster, [0])
    assert list(map(planned.action_of, (member, newcomer))) == (["retry", "refuse"] if is_refused else ["start"] * 2)


def test_a_member_of_an_earlier_job_is_a_newcomer_to_the_next_one():
    record, host = Record("next", "next", 1, "interrupted"), offer("a", launch=Launch("r", ("evaluate",)))
    returning = offer("b", known=LAST, launch=Launch("r", ("train",)))
    offers, roster = [host._replace(known=record), returning], Roster((host.member,), (host.launch,))
    assert planning.plan_round(Rules(1, 9), record, None, offers, "new", roster, [0])[::2] == ("refuse", (returning,))


def test_a_newcomer_with_a_taken_rank_is_refused_alone():
    member, newcomer = offer("a", node_rank=0, known=LAST, last_rank=0), offer("b", node_rank=0)
    assert plan(LAST, member, newcomer) == planning.Plan(planning.REFUSE, LAST, (newcomer,))


@pytest.mark.parametrize(("command", "is_same"), [("train 3", True), ("evaluate 1", False), ("train 1 x", False)])
def test_only_arguments_that_differ_among_the_members_may_differ(command, is_same):
    launches = merge_launches([Launch("r", ("train", "1")), Launch("r", ("train", "2"))])
    why = why_another_job(Launch("r", tuple(command.split())), launches, came_late=False)
    assert bool(why) != is_same


@pytest.mark.parametrize("text", [b"", b"{}", b"[1]", b'["a","b",true]', b"[" * 100_000, b"\xff"], ids=range(6))
def test_an_invalid_record_is_refused(text):
    with pytest.raises(ValueError, match="--rdzv-id"):
        decode(Record, text)


def test_unknown_fields_at_the_end_are_ignored():
    record = LAST._replace(admitted=("a",), probed=0)
    assert decode(Record, encode((*record, "later"))) == record


@pytest.mark.parametrize(("low", "high"), [(0, 1), (2, 1), (1, 2.0), (True, 1)])
def test_bounds_that_no_job_can_have_are_refused(low, high):
    with pytest.raises(ValueError, match=f"min_workers={low}|max_workers={high}"):
        Rules(low, high)


@pytest.mark.parametrize("came_late", [True, False])
def test_a_job_without_a_recorded_command_belongs_only_to_nodes_that_saw_it_run(came_late):
    why = why_another_job(Launch("r", ("train",)), (), came_late=came_late)
    assert bool(why) == came_late


@pytest.mark.parametrize(
    ("suspect", "is_replaced", "kind"),
    [("a", True, node.STAND_DOWN), ("a", False, node.RESTART), ("b", True, node.RESTART)],
)
def test_only_the_node_that_is_to_be_replaced_gives_up_its_place(suspect, is_replaced, kind):
    record = LAST._replace(suspect=suspect, replace_suspect=is_replaced)
    assert node.decide(Rules(1, 9), node.Node("a", "last", 0), node.Observation(record)).kind == kind


def test_only_the_probed_node_answers_a_probe():
    seen = node.Observation(LAST._replace(phase="running", probed=1))
    actions = [node.decide(Rules(1, 9), node.Node("a", "last", rank), seen) for rank in (0, 1)]
    assert actions == [node.Action(node.WAIT), node.Action(node.WRITE, LAST._replace(phase="running"))]


def test_a_resumed_round_keeps_its_ranks_in_whichever_order_the_nodes_are_back():
    offers = [offer(name, known=LAST, last_rank=rank, workers_running=True) for rank, name in enumerate("abc")]
    call = roll_call([it.member for it in offers], "abc", {})
    planned = planning.plan_round(Rules(1, 9), LAST._replace(phase="regrouping"), call, offers[::-1], "new")
    assert (planned.action, planned.nodes) == (planning.RESUME, tuple(offers))


def test_nobody_attends_a_round_that_is_over_or_has_no_roll_call():
    assert not planning.is_attended(LAST, roll_call([offer("a").member], "a", {}))
    assert not planning.is_attended(LAST._replace(phase="running"), None)


def test_a_rank_conflict_before_the_first_round_refuses_all_nodes():
    offers = offer("a", node_rank=0), offer("b", node_rank=0), offer("c", node_rank=1)
    assert plan(Record(), *offers) == planning.Plan(planning.REFUSE, Record(), offers)


@pytest.mark.parametrize(("suspect", "has_one"), [("a", True), ("b", False)])
def test_the_restart_limit_is_that_of_the_node_that_failed_first(suspect, has_one):
    call = roll_call([Member("a", "a", "a", max_restarts=3), Member("b", "b", "b", max_restarts=2)], "ab", {})
    assert Rules(1, 9).has_restart_left(LAST._replace(suspect=suspect), call) == has_one


def test_the_model_keeps_only_the_first_report_of_the_recorded_round():
    store = system.Store(LAST, reports=frozenset({("0", "finished")}))
    assert system._reported(store, "0", LAST.round, "withdrawn") == store
    assert system._reported(store, "1", LAST.round - 1, "withdrawn") == store


def test_the_summary_of_a_round_has_the_form_that_the_manual_shows():
    assert str(RoundSummary(1, nodes=2)) == "round 1: 2 nodes"
    summary = RoundSummary(2, nodes=1, previous_nodes=1, changes=("b joined",), down_s=2.5)
    assert str(summary) == "round 2: 1 node; b joined; down 2.5 s"


def test_the_summary_of_a_round_gives_the_previous_size_if_that_has_changed():
    assert mentions(str(RoundSummary(3, nodes=2, previous_nodes=7)), "round 3: 2 nodes", 7)


@pytest.mark.parametrize("hostname", ["gpu1", "10.0.0.1", "[fd00::1]", "[1]", "rack[a]"])
def test_a_member_has_the_same_host_with_and_without_its_pid(hostname):
    member = Member("a", "a", "id", label=hostname)
    stored = decode(Member, encode(member.with_pid(7)))
    assert (member.hostname, stored.hostname, stored.label) == (hostname, hostname, f"{hostname}[7]")
