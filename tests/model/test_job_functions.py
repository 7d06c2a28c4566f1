"""Examples for what the state spaces of ``model/agent/job`` leave out: a second job, Slurm, mixed rounds."""

from __future__ import annotations

from typing import Any

import pytest

from rallypoint.model.agent.job import FAILED, SUCCEEDED, identity, node, ranks
from rallypoint.model.agent.job import record as records
from rallypoint.model.agent.job.evidence import Failure
from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import (
    FINISHING,
    INTERRUPTED,
    REGROUPING,
    RUNNING,
    SUSPECTED,
    Member,
    Record,
    RollCall,
)
from rallypoint.model.agent.job.rules import Rules

NAMES = ("a", "b", "c", "d")


def offer(name: str, **fields: Any) -> Offer:
    return Offer(Member(name, name, name, label=name), **fields)


@pytest.mark.parametrize("program", [0, 1])
@pytest.mark.parametrize("argument", [0, 1])
@pytest.mark.parametrize("has_role", [False, True])
@pytest.mark.parametrize("is_relaunch", [False, True])
def test_a_newcomer_runs_the_program_of_its_role(program, argument, has_role, is_relaunch):
    """A relaunch needs the same arguments too. A role that the job does not have yet may run anything."""
    theirs = Launch("r", ("a", "a"))
    mine = Launch("r" if has_role else "other", (NAMES[program], NAMES[argument]))
    is_foreign = has_role and (program != 0 or (is_relaunch and argument != 0))
    assert identity.runs_other_command(mine, [theirs], is_relaunch=is_relaunch) == is_foreign


@pytest.mark.parametrize("text", [0, 1])
@pytest.mark.parametrize("is_dated", [False, True])
@pytest.mark.parametrize("extra", [0, 1, 2])
@pytest.mark.parametrize("late", [False, True])
def test_only_the_launch_time_is_no_difference(text, is_dated, extra, late):
    """The argument has another digest. Without the time it has the same one, unless its ``text`` differs."""
    member = Launch("r", ("train", "then", "last"), undated=("train", "a", "last"))
    command, undated = ("train", "now", "last", "more"), ("train", NAMES[text], "last", "more")
    mine = Launch("r", command[: 2 + extra], undated=undated[: 2 + extra] if is_dated else ())
    launches = (Launch("other", mine.command), *identity.merge_launches([member, member]))
    expected = (() if is_dated and text == 0 else (1,)) + ((2,), (), (3,))[extra]
    assert identity.find_differing_words(mine, launches) == expected
    assert identity.runs_other_command(mine, launches, is_relaunch=True) == bool(expected)
    why = identity.why_another_job(mine, launches[1:], came_late=late)
    assert bool(why) == (late or bool(expected))


@pytest.mark.parametrize("job", [0, 1])
@pytest.mark.parametrize("step", [0, 1])
@pytest.mark.parametrize("late", [False, True])
def test_another_slurm_step_is_another_job(job, step, late):
    theirs, mine = Launch("r", ("train",), ("0", "0")), Launch("r", ("train",), (str(job), str(step)))
    why = identity.why_another_job(mine, [theirs], came_late=late)
    assert (why != "") == (late or (job, step) != (0, 0))
    assert identity.is_later_slurm_launch(mine.slurm, [theirs]) == (job == 0 and step != 0)
    assert not identity.is_later_slurm_launch((), [theirs, Launch("r", ("train",))])


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("replaces", [False, True])
def test_members_get_their_places_before_newcomers(count, replaces):
    """Node c had rank 0, node b rank 1, and node d a rank before that. A node that is to be replaced comes last."""
    last, former = Record(round_id="last"), offer("d", known=Record(round_id="earlier"), last_rank=0)
    offers = [offer("a"), offer("b", known=last, last_rank=1), offer("c", known=last, last_rank=0), former]
    chosen = ranks.choose_nodes(offers, count, "last", "c" if replaces else "")
    assert [it.member.node for it in chosen] == list("bdac" if replaces else "cbda")[:count]


@pytest.mark.parametrize("restarts", [0, 2])
def test_a_fatal_exit_ends_the_job(restarts):
    earlier = Failure(round=1)
    record = Record(round=2, phase=RUNNING, restarts=restarts, first_failure=earlier)
    failed = records.failed_fatally(record, "a", Failure(exit_code=42))
    assert (failed.phase, failed.restarts, failed.first_failure) == (FAILED, restarts, earlier)
    assert failed.root_cause == Failure(exit_code=42, round=2)


def test_only_the_end_of_the_same_job_is_final():
    earlier = Record("job", "round 1", phase=RUNNING)
    assert records.has_ended_since(earlier, Record("job", "round 2", phase=FAILED))
    assert not records.has_ended_since(earlier, Record("job", "round 2", phase=RUNNING))
    assert not records.has_ended_since(earlier, Record("other", "round 2", phase=FAILED))


@pytest.mark.parametrize(
    ("changes", "lives"),
    [
        ({"round": 2}, True),
        ({"phase": RUNNING}, True),
        ({"doubt": "a token"}, False),
        ({"phase": INTERRUPTED}, False),
        ({"job_id": "other", "round": 2}, False),
    ],
)
def test_only_what_members_write_shows_that_a_job_lives(changes, lives):
    earlier = Record("job", round=1, phase=REGROUPING)
    assert identity.has_gone_on(earlier, earlier._replace(**changes)) == lives


@pytest.mark.parametrize(
    ("label", "finished", "living", "is_free"),
    [
        ("gpu1", (0,), [], True),
        ("gpu1[7]", (0,), [], True),
        ("gpu10", (0,), [], False),
        ("gpu1", (), [], False),
        ("gpu1", (0,), ["id"], False),
    ],
)
def test_a_host_is_free_once_its_node_has_finished_and_left(label, finished, living, is_free):
    call = RollCall((Member("a", "a", "id", label=label),), finished, (), (), (), 0)
    assert identity.has_finished_and_left("gpu1", call, living) == is_free


@pytest.mark.parametrize(
    ("workers", "restarts_left", "is_told", "action"),
    [
        (RUNNING, 0, False, node.WAIT),
        (RUNNING, 0, True, node.RESTART),
        (SUCCEEDED, 1, True, node.EXIT),
        (FAILED, 1, False, node.RESTART),
        (FAILED, 0, True, node.EXIT),
    ],
)
def test_in_a_mixed_round_a_node_counts_its_own_restarts(workers, restarts_left, is_told, action):
    assert node.decide_in_mixed_round(workers, restarts_left, is_told) == action


@pytest.mark.parametrize(
    ("workers", "phase", "succeeds"),
    [
        (SUCCEEDED, RUNNING, True),
        (SUCCEEDED, FINISHING, True),
        (SUCCEEDED, SUSPECTED, False),
        (SUCCEEDED, INTERRUPTED, False),
        (RUNNING, FINISHING, False),
    ],
)
def test_a_finished_node_needs_no_store_unless_it_knows_of_a_failure(workers, phase, succeeds):
    assert node.succeeds_without_store(node.Node("a", "round", 0, workers=workers), Record(phase=phase)) == succeeds


@pytest.mark.parametrize(
    ("round_id", "others", "phase"), [("job", 1, FAILED), ("job", 2, RUNNING), ("later", 1, RUNNING)]
)
def test_an_unreachable_address_fails_only_a_first_round_that_needs_the_node(round_id, others, phase):
    """The first round has the id of its job."""
    assert Rules(2, 3).address_unreachable(Record("job", round_id, phase=RUNNING), others).phase == phase
