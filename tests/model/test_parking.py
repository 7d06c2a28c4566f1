"""Tests which workers are kept when a round ends, and for how long a stop waits for them."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rallypoint.model.agent.job.evidence import HUNG, OWN, Failure
from rallypoint.model.agent.workers.failures import Symptom
from rallypoint.model.agent.workers.parking import Candidate, Fate, Word, choose_fate, may_park
from rallypoint.model.agent.workers.stopping import CLEAN_UP_SHARE, SIGTERM, Stop
from rallypoint.model.training.handover.plan import number_vote

FLAGS = False, True
TIMEOUT_S = 30
LISTENING, PARKED = Word(is_listening=True), Word(is_listening=True, is_parked=True)
PLANNED = Stop(SIGTERM, TIMEOUT_S)
WORKERS = [Candidate(1, *fields) for fields in product((Word(), LISTENING, PARKED), FLAGS, FLAGS)]
STOPS = [
    PLANNED._replace(is_final=is_final, has_anything_failed=has_failed, needs_new_processes=needs_new)
    for is_final, has_failed, needs_new in product(FLAGS, repeat=3)
]
CAUSES = None, Failure(OWN, 0), Failure(HUNG, 0), Failure(HUNG, 1)
CASES = list(product(WORKERS, STOPS, CAUSES))


def fates(worker, stop, cause=None):
    return [choose_fate(worker, stop, cause, seconds) for seconds in range(TIMEOUT_S + 1)]


def test_a_worker_is_kept_only_if_it_has_parked_and_nothing_rules_that_out():
    for worker, stop, cause in CASES:
        is_ruled_out = worker.was_signalled or cause == Failure(HUNG, 1) or stop.is_final or stop.needs_new_processes
        assert (Fate.KEEP in fates(worker, stop, cause)) == (worker.word.is_parked and not is_ruled_out)


def test_a_parked_worker_is_never_left_waiting():
    for worker, stop, cause in CASES:
        assert not worker.word.is_parked or set(fates(worker, stop, cause)) in ({Fate.KEEP}, {Fate.DISMISS})


def test_a_worker_that_does_not_park_still_has_time_for_its_signal():
    assert not any(choose_fate(*case, CLEAN_UP_SHARE * TIMEOUT_S).delays_signal for case in CASES)


def test_no_signal_waits_for_a_worker_that_is_hung_or_does_not_use_rounds():
    for worker, stop, cause in CASES:
        if cause == Failure(HUNG, 1) or not worker.word.is_listening:
            assert not any(fate.delays_signal for fate in fates(worker, stop, cause))


def test_a_planned_change_waits_for_the_step_and_a_failure_does_not():
    worker = Candidate(1, LISTENING)
    assert list(dict.fromkeys(fates(worker, PLANNED))) == [Fate.FINISH_STEP, Fate.INTERRUPT, Fate.STOP]
    assert fates(worker, PLANNED._replace(has_anything_failed=True))[0] is Fate.INTERRUPT


def test_a_handler_on_a_node_that_leaves_gets_its_signal_at_once():
    leaving = PLANNED._replace(is_final=True, is_forwarded=True)
    assert fates(Candidate(1, LISTENING, has_handler=True), leaving)[0] is Fate.STOP
    assert fates(Candidate(1, LISTENING), leaving)[0] is Fate.FINISH_STEP


def test_a_handler_gets_its_signal_if_only_a_checkpoint_can_save_the_steps():
    stateless = LISTENING._replace(lacks_state=True)
    assert set(fates(Candidate(1, stateless, has_handler=True), PLANNED)) == {Fate.STOP}
    assert fates(Candidate(1, stateless), PLANNED)[0] is Fate.FINISH_STEP


@pytest.mark.parametrize("symptom", Symptom)
def test_a_worker_parks_by_itself_only_after_a_peers_failure_and_with_an_intact_state(symptom):
    is_victim = symptom in (Symptom.PEER_LOST, Symptom.COLLECTIVE_TIMEOUT)
    assert may_park(symptom, was_told_to_leave=False, is_state_torn=False, is_error_old=False) == is_victim
    assert not may_park(symptom, was_told_to_leave=True, is_state_torn=True, is_error_old=False)
    assert not may_park(symptom, was_told_to_leave=True, is_state_torn=False, is_error_old=True)


def test_an_error_of_its_own_ends_a_worker_also_while_it_is_told_to_leave():
    assert not may_park(Symptom.OTHER, was_told_to_leave=True, is_state_torn=False, is_error_old=False)


@pytest.mark.parametrize("symptom", Symptom)
def test_after_an_abort_only_the_state_decides_whether_a_worker_parks(symptom):
    for was_told, is_torn in product(FLAGS, FLAGS):
        facts = {"was_told_to_leave": was_told, "is_state_torn": is_torn, "is_error_old": False}
        assert may_park(symptom, were_groups_aborted=True, **facts) != is_torn


def test_a_worker_that_nothing_can_interrupt_is_waited_for_only_in_a_planned_change():
    training = LISTENING._replace(has_begun=True)
    worker = Candidate(1, training._replace(is_uninterruptible=True))
    assert set(fates(worker, PLANNED._replace(has_anything_failed=True))[1:]) == {Fate.STOP}
    assert fates(worker, PLANNED) == fates(Candidate(1, training), PLANNED)


@given(st.integers(0, 2**63 - 1), st.integers(0, 10**9), st.integers(1, 10**6))
def test_a_vote_differs_from_those_before_it_and_its_sum_fits_32_bits(token, earlier_votes, world_size):
    numbers = {number_vote(token, earlier_votes + index, world_size) for index in range(100)}
    assert len(numbers) == 100
    assert 0 < min(numbers) < max(numbers) * world_size < 2**31
