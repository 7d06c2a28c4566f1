"""The job's pure functions at larger sizes, and in the cases that its state spaces leave out."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rallypoint.model.job import planning
from rallypoint.model.job.codec import decode, encode
from rallypoint.model.job.identity import Launch, merge_launches, why_another_job
from rallypoint.model.job.ranks import Offer, assign_ranks, order_nodes
from rallypoint.model.job.record import Member, Record
from rallypoint.model.job.roster import Roster
from rallypoint.model.job.rules import Rules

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


def test_one_witness_is_enough_for_a_job_that_has_died_out():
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
    planned = planning.plan_round(Rules(1, 9), record, None, [member, newcomer], "new", roster)
    assert list(map(planned.action_of, (member, newcomer))) == (["retry", "refuse"] if is_refused else ["start"] * 2)


def test_a_member_of_an_earlier_job_is_a_newcomer_to_the_next_one():
    record, host = Record("next", "next", 1, "interrupted"), offer("a", launch=Launch("r", ("evaluate",)))
    returning = offer("b", known=LAST, launch=Launch("r", ("train",)))
    offers, roster = [host._replace(known=record), returning], Roster((host.member,), (host.launch,))
    assert planning.plan_round(Rules(1, 9), record, None, offers, "new", roster)[::2] == ("refuse", (returning,))


def test_a_newcomer_with_a_taken_rank_is_refused_alone():
    member, newcomer = offer("a", node_rank=0, known=LAST, last_rank=0), offer("b", node_rank=0)
    assert plan(LAST, member, newcomer) == planning.Plan(planning.REFUSE, LAST, (newcomer,))


@pytest.mark.parametrize(("command", "is_same"), [("train 3", True), ("evaluate 1", False), ("train 1 x", False)])
def test_only_arguments_that_differ_among_the_members_may_differ(command, is_same):
    launches = merge_launches([Launch("r", ("train", "1")), Launch("r", ("train", "2"))])
    why = why_another_job(Launch("r", tuple(command.split())), launches, came_late=True, ran_before=False)
    assert (why == "") == is_same


@pytest.mark.parametrize("text", [b"", b"{}", b"[1]", b'["a","b",true]', b"[" * 100_000, b"\xff"], ids=range(6))
def test_an_invalid_record_is_refused(text):
    with pytest.raises(ValueError, match="invalid job record"):
        decode(Record, text)


def test_the_fields_of_a_later_release_are_ignored():
    record = LAST._replace(admitted=("a",), probed=0)
    assert decode(Record, encode((*record, "later"))) == record
