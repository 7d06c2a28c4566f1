"""When a last call ends, and which nodes give way."""

import pytest

from rallypoint.model.job import SUCCEEDED
from rallypoint.model.job.admission import (
    Arrivals,
    LastCall,
    awaits_waiting_nodes,
    displaces_member,
    has_job_ended,
    is_expected,
    judge_last_call,
    must_give_way,
)
from rallypoint.model.job.record import INTERRUPTED, NOT_STARTED, REGROUPING, RUNNING, Record

ONE_IS_GONE = Arrivals(joined=2, living=2, stopping=0, is_settled=True, can_tell_losses=True)


@pytest.mark.parametrize(
    ("phase", "change", "verdict"),
    [
        (INTERRUPTED, {}, LastCall.END),
        (INTERRUPTED, {"joined": 3, "living": 3, "is_settled": False}, LastCall.END),
        (INTERRUPTED, {"living": 3, "stopping": 1}, LastCall.EXTEND),
        (INTERRUPTED, {"is_settled": False}, LastCall.EXTEND),
        (INTERRUPTED, {"living": 3}, LastCall.AS_CONFIGURED),
        (INTERRUPTED, {"can_tell_losses": False}, LastCall.AS_CONFIGURED),
        (INTERRUPTED, {"joined": 3, "living": 3, "is_settled": False, "is_owner_expected": False}, LastCall.EXTEND),
        (INTERRUPTED, {"joined": 4, "living": 4, "is_settled": False, "is_owner_expected": False}, LastCall.END),
        (REGROUPING, {}, LastCall.AS_CONFIGURED),
        (REGROUPING, {"joined": 3, "living": 3}, LastCall.END),
        (REGROUPING, {"living": 3, "stopping": 1, "is_out_of_time": True}, LastCall.END),
        (INTERRUPTED, {"living": 3, "stopping": 1, "is_out_of_time": True}, LastCall.EXTEND),
        (NOT_STARTED, {"joined": 3, "living": 3}, LastCall.AS_CONFIGURED),
        (RUNNING, {"living": 3, "stopping": 1}, LastCall.AS_CONFIGURED),
    ],
)
def test_a_last_call_waits_for_the_three_nodes_that_it_expects(phase, change, verdict):
    assert judge_last_call(Record(phase=phase, expected=3), ONE_IS_GONE._replace(**change)) is verdict


def test_a_suspect_that_joins_again_does_not_stand_in_for_the_standby_that_replaces_it():
    record = Record(phase=INTERRUPTED, expected=2, replace_suspect=True)
    just_now = ONE_IS_GONE._replace(is_settled=False)
    assert judge_last_call(record, just_now) is LastCall.EXTEND
    assert judge_last_call(record, just_now._replace(joined=3, living=3)) is LastCall.END
    assert judge_last_call(record._replace(admitted=("standby",)), just_now) is LastCall.END


def test_only_other_nodes_give_way_and_only_if_all_places_are_reserved():
    regrouping = Record(round_id="second", phase=REGROUPING, admitted=("on the bench",))
    assert must_give_way(regrouping, "first", "standby")
    assert not must_give_way(regrouping, "first", "on the bench")
    assert not must_give_way(regrouping, "second", "member")
    assert must_give_way(regrouping._replace(phase=INTERRUPTED), "first", "standby")
    assert not must_give_way(regrouping._replace(phase=INTERRUPTED, admitted=None), "first", "standby")


def test_a_round_stays_open_only_for_waiting_nodes_by_which_it_would_grow():
    interrupted = Record(phase=INTERRUPTED, expected=3)
    assert awaits_waiting_nodes(interrupted, joined=2, node_unit=1)
    assert not awaits_waiting_nodes(interrupted, joined=3, node_unit=1)
    assert not awaits_waiting_nodes(interrupted, joined=2, node_unit=2)
    assert not awaits_waiting_nodes(interrupted._replace(phase=REGROUPING), joined=2, node_unit=1)


def test_a_newcomer_displaces_a_member_only_if_all_members_of_a_full_round_live():
    running, members = Record(phase=RUNNING), {"A", "B"}
    assert displaces_member(running, members, {"A", "B", "S"}, "S", max_nodes=2)
    assert not displaces_member(running, members, {"A", "B", "S"}, "B", max_nodes=2)
    assert not displaces_member(running, members, {"A", "S"}, "S", max_nodes=2)
    assert not displaces_member(running, members, {"A", "B", "S"}, "S", max_nodes=3)
    assert not displaces_member(Record(phase=INTERRUPTED), members, {"A", "B", "S"}, "S", max_nodes=2)


def test_only_the_end_of_its_own_job_ends_the_wait_of_a_node():
    ended = Record(job_id="job", phase=SUCCEEDED)
    assert has_job_ended(ended, "job", predecessor="")
    assert not has_job_ended(ended, "", predecessor="")
    assert not has_job_ended(ended, "job", predecessor="job")
    assert not has_job_ended(ended._replace(phase=INTERRUPTED), "job", predecessor="")


def test_a_node_that_arrives_as_a_member_is_lost_is_not_among_the_expected_ones():
    record = Record(round_id="second", phase=INTERRUPTED, expected=2)
    assert not is_expected(record, 3, "", "newcomer")
    assert is_expected(record, 3, "second", "member")
    assert is_expected(record._replace(admitted=("standby",)), 2, "", "standby")
    assert is_expected(record, 1, "", "newcomer")
