"""The rules for naming the worker that has caused a failure, as model/agent/workers/failures.py states them."""

from __future__ import annotations

import pytest
from worker_samples import HANDLES_ERROR, POSTURES, TRAINING

from rallypoint.model.agent.job.evidence import (
    BUSY,
    HUNG,
    IDLE,
    LEFT,
    OWN,
    PEER,
    SUDDEN,
    UNCLEAR,
    UNKNOWN,
    WAITED,
    WAITING,
    Evidence,
    Failure,
    Progress,
    find_root_cause,
)
from rallypoint.model.agent.job.machine.values import Sequel, StopOrder
from rallypoint.model.agent.workers import failures, outcome, status
from rallypoint.model.agent.workers.failures import Symptom
from rallypoint.model.agent.workers.status import Sample, Track, WorkerStatus
from rallypoint.model.agent.workers.stopping import (
    SIGTERM,
)


def stand(last: WorkerStatus, seconds: float, *, is_asleep: bool = False) -> Track:
    sample = Sample(last, is_asleep=is_asleep)
    return status.follow(status.follow(None, sample, 100), sample, 100 + seconds)


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("is_uncaught", [False, True])
def test_the_exception_that_ends_a_script_counts_however_old_it_is(is_old, is_uncaught):
    collectives = status.TRAINING_COLLECTIVES + is_old
    found = status.make_status([("last", False, 99), ("cause", True, collectives)], is_uncaught=is_uncaught)
    assert found.errors == ("last",) * is_uncaught + ("cause",) * (not is_old)
    assert found.has_runtime_error == (not is_old)


RUNTIME_ERROR = TRAINING._replace(has_runtime_error=True)


@pytest.mark.parametrize(
    ("exit_code", "symptom", "last", "may_have_waited", "kind"),
    [
        (-9, Symptom.NONE, TRAINING, True, OWN),
        (137, Symptom.NONE, TRAINING, True, OWN),
        (1, Symptom.OTHER, TRAINING, True, OWN),
        (1, Symptom.OTHER, RUNTIME_ERROR, False, SUDDEN),
        (-6, Symptom.NONE, TRAINING, False, SUDDEN),
        (1, Symptom.OTHER, RUNTIME_ERROR, True, WAITED),
        (-6, Symptom.NONE, TRAINING, True, WAITED),
        (-9, Symptom.COLLECTIVE_TIMEOUT, RUNTIME_ERROR, False, WAITED),
        (-9, Symptom.PEER_LOST, RUNTIME_ERROR, False, PEER),
        (1, Symptom.CONNECTION_ERROR, WorkerStatus(), False, PEER),
        (1, Symptom.COLLECTIVE_ERROR, RUNTIME_ERROR, False, UNKNOWN),
        (1, Symptom.NONE, WorkerStatus(), False, UNKNOWN),
        (1, Symptom.NONE, TRAINING._replace(is_silent=True), False, UNKNOWN),
    ],
)
def test_a_worker_is_named_only_on_proof(exit_code, symptom, last, may_have_waited, kind):
    assert failures.classify_failure(exit_code, symptom, last, may_have_waited=may_have_waited) == kind


def test_a_handled_exception_is_a_failure_only_if_training_cannot_go_on():
    assert not failures.is_failing(HANDLES_ERROR, OWN)
    assert failures.is_failing(HANDLES_ERROR, PEER)
    assert failures.is_failing(HANDLES_ERROR._replace(is_uncaught=True), OWN)
    assert failures.is_failing(HANDLES_ERROR._replace(has_left_groups=True), OWN)


@pytest.mark.parametrize(
    ("posture", "last_count", "has_waited"),
    [(WAITING, 50, True), (UNCLEAR, 50, True), (IDLE, 50, False), (WAITING, 51, False)],
)
def test_a_failed_worker_has_waited_if_it_stood_in_its_last_collective(posture, last_count, has_waited):
    last = WorkerStatus(collectives={"0": last_count})
    assert outcome.may_have_waited(1, last, stand(POSTURES[posture], 60), lambda: False) == has_waited


@pytest.mark.parametrize(
    ("stood_s", "last", "posture"),
    [
        (60, TRAINING, IDLE),
        (0, TRAINING, BUSY),
        (60, TRAINING._replace(collectives={"0": 51}), UNCLEAR),
        (60, TRAINING._replace(is_exiting=True), UNCLEAR),
        (60, TRAINING._replace(has_left=True), LEFT),
    ],
)
def test_the_evidence_calls_a_worker_idle_only_if_it_stands_still(stood_s, last, posture):
    evidence = outcome.sum_up_evidence(
        8, [], None, (), {1: last}, {1: stand(TRAINING, stood_s)}, has_guard_struck=False
    )
    assert [(it.rank, it.posture) for it in evidence.collectives] == [(9, posture)]


def test_an_exit_that_the_agent_or_its_guard_has_caused_is_no_failure():
    assert outcome.have_failed({0: 1}, [], [], None)
    assert not outcome.have_failed({0: 1}, [0], [], None)
    assert outcome.was_killed({0: -9}, has_guard_struck=False)
    assert not outcome.was_killed({0: -9}, has_guard_struck=True)
    assert not outcome.do_failures_count(StopOrder(Sequel.NEXT_ROUND, received_signal=SIGTERM))


def test_a_killed_worker_is_the_cause_before_its_peers():
    killed = Failure(OWN, 2, -9)
    assert failures.most_telling([Failure(PEER, 9), Failure(OWN, 1, 1), killed]) == killed


@pytest.mark.parametrize(("count", "is_asleep", "posture"), [(50, False, IDLE), (51, False, UNCLEAR), (51, True, IDLE)])
@pytest.mark.parametrize("destroyed", [(), ((20, 20),)])
def test_a_rank_whose_last_operation_is_not_recorded_is_idle_only_if_it_sleeps(count, is_asleep, posture, destroyed):
    last = TRAINING._replace(collectives={"0": count, "unused": 0}, recorder=((50, 50), *destroyed))
    progress, _ = failures.describe_progress(0, last, stand(last, 60, is_asleep=is_asleep), is_victim=False)
    assert progress.posture == posture


@pytest.mark.parametrize(("is_asleep", "posture"), [(False, UNCLEAR), (True, IDLE)])
def test_a_rank_that_may_wait_for_an_earlier_receive_is_idle_only_if_it_sleeps(is_asleep, posture):
    last = TRAINING._replace(collectives={"0": 50}, recorder=((50, 50),), may_call_wait=True)
    (progress,) = failures.describe_progress(0, last, stand(last, 60, is_asleep=is_asleep), is_victim=False)
    assert progress.posture == posture


@pytest.mark.parametrize(
    ("changes", "is_asleep", "is_named"),
    [
        ({}, True, True),
        ({}, False, False),
        ({"is_in_collective": True}, True, False),
        ({"is_asynchronous": True}, True, False),
        ({"collectives": {"0": 51, "1": 7}}, True, False),
        ({"collectives": {"0": 50, "1": 8}}, True, False),
    ],
    ids=["behind", "awake", "in a collective", "on a device", "not behind", "ahead in another group"],
)
def test_a_rank_that_sleeps_behind_all_others_is_named_although_gloo_shows_an_old_number(changes, is_asleep, is_named):
    """Each of gloo's threads writes the number of the collective that it has completed, and the older can be last."""
    last = TRAINING._replace(collectives={"0": 50, "1": 7}, recorder=((50, 49), (7, 7)))._replace(**changes)
    suspect = failures.describe_progress(1, last, stand(last, 60, is_asleep=is_asleep), is_victim=False)
    victim = Evidence(Failure(WAITED, 0), (Progress("0", 0, 51, WAITING), Progress("1", 0, 7, WAITING)))
    finding = find_root_cause([victim, Evidence(None, tuple(suspect))], 0)
    assert (finding.failure == Failure(HUNG, 1)) == finding.is_certain == is_named
