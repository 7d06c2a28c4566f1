"""The job's keys in the workers' store, and the errors that the driver passes to the model and back."""

from __future__ import annotations

import pytest
from torch.distributed import HashStore

from rallypoint.impl.agent.job.problems import Problems
from rallypoint.impl.agent.job.record import JobStore
from rallypoint.model.agent.job.evidence import OWN, Evidence, Failure
from rallypoint.model.agent.job.fates import Fates
from rallypoint.model.agent.job.machine.values import Problem, SaveStatus, Trouble
from rallypoint.model.agent.job.record import FINISHED, LEFT, Member, Record
from rallypoint.model.agent.job.roster import Roster


@pytest.mark.parametrize("report", ["", FINISHED, LEFT])
@pytest.mark.parametrize("status", list(SaveStatus))
@pytest.mark.parametrize("has_failed", [False, True])
def test_what_a_member_has_stored_is_read_back_until_it_is_deleted(report, status, has_failed):
    store, members = HashStore(), (Member("a", "a1", "a"), Member("b", "b1", "b"))
    writer, reader = JobStore(store), JobStore(store)
    evidence = Evidence(Failure(OWN, 3)) if has_failed else Evidence()
    writer.write_evidence("a1", evidence)
    for each in SaveStatus.SAVING, status:
        writer.write_save_status("a1", each)
    for each_report in (report, LEFT) if report else ():
        writer.write_report("a1", each_report)
    call = reader.call_roll(Roster(members), {"a", "b"})
    assert call is not None
    assert tuple(call.finished) == ((0,) if report == FINISHED else ())
    assert reader.read_evidence(members) == (
        evidence if has_failed or report != FINISHED else None,
        Evidence(),
    )
    assert reader.read_save_statuses(members) == (status, SaveStatus.UNKNOWN)
    assert reader.read_fates(members).left == ({"a1"} if report else set())
    assert reader.read_fates(members[::-1]) == reader.read_fates(members)
    writer.delete_reports(["a1"])
    assert store.num_keys() == 0


@pytest.mark.parametrize("is_overtaken", [False, True])
@pytest.mark.parametrize("has_reread", [False, True])
def test_the_record_is_replaced_only_by_a_node_that_knows_its_latest_version(is_overtaken, has_reread):
    store = HashStore()
    first, second = JobStore(store), JobStore(store)
    before = first.read_record()
    if is_overtaken:
        second.update_record(lambda record: record._replace(round=2))
    if has_reread:
        first.read_record()
    assert first.replace_record(before, Record(round=1)) != is_overtaken
    assert second.read_record().round == (2 if is_overtaken else 1)


@pytest.mark.parametrize("kind", list(Trouble))
def test_a_problem_is_raised_as_the_error_that_it_came_from(kind):
    problems = Problems()
    for text in "first", "second":
        error = problems.to_error(Problem(kind, text))
        assert (str(error), problems.from_error(error)) == (text, Problem(kind, text))
        other = type(error)("another")
        assert problems.to_error(problems.from_error(other)) is other


@pytest.mark.parametrize(
    ("marks", "has_stopped", "is_dead"),
    [
        ([], False, False),
        (["hint"], False, True),
        (["stop"], True, False),
        (["stop", "hint"], True, False),
        (["hint", "stop"], True, True),
        (["stop", "proof"], True, True),
    ],
)
def test_a_node_that_has_stopped_its_workers_is_dead_only_on_proof(marks, has_stopped, is_dead):
    job, members = JobStore(HashStore()), (Member("a", "a1", "a"), Member("b", "b1", "b"))
    for mark in marks:
        if mark == "stop":
            job.mark_stopped("b1")
        else:
            job.mark_dead("b1", is_proved=mark == "proof")
    assert job.find_stopped(Record(), Roster(members)) == ((1,) if has_stopped else ())
    assert job.read_fates(members) == Fates(dead=frozenset({"b1"} if is_dead else ()))
