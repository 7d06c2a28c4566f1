"""When a last call ends, and which nodes give way."""

import pytest

from rallypoint.model.job import SUCCEEDED
from rallypoint.model.job.admission import (
    Arrivals,
    LastCall,
    Patience,
    awaits_former_members,
    count_expected,
    displaces_member,
    has_job_ended,
    judge_last_call,
    must_give_way,
)
from rallypoint.model.job.record import INTERRUPTED, REGROUPING, RUNNING, Record

PATIENCE = Patience(
    living_member_s=40, silent_member_s=15, living_newcomer_s=9, silent_newcomer_s=2, can_tell_losses=True
)


@pytest.mark.parametrize(
    ("joined", "living", "expected", "waits_s", "is_loss"),
    [
        ("AB", "AB", 2, 0, False),
        ("AB", "AB", 3, PATIENCE.silent_newcomer_s, True),
        ("AB", "ABN", 3, PATIENCE.living_newcomer_s, False),
        ("A", "A", 2, PATIENCE.silent_member_s, True),
        ("AN", "AN", 2, PATIENCE.silent_member_s, True),
        ("A", "AB", 2, PATIENCE.living_member_s, False),
        ("AN", "ABN", 2, PATIENCE.living_member_s, False),
    ],
)
@pytest.mark.parametrize("can_tell_losses", [False, True])
def test_a_last_call_waits_for_each_node_by_its_kind(joined, living, expected, waits_s, is_loss, can_tell_losses):
    """A and B are members, and the newcomer N stands in for neither."""

    def judge(after_s):
        arrivals = Arrivals(set(joined), set(living), set("AB"), expected - len(joined), after_s, after_s)
        return judge_last_call(arrivals, PATIENCE._replace(can_tell_losses=can_tell_losses))

    assert not waits_s or judge(waits_s - 0.1) is LastCall.EXTEND
    may_still_come = joined != living or (is_loss and not can_tell_losses)
    assert judge(waits_s) is (LastCall.AS_CONFIGURED if may_still_come else LastCall.END)


def test_a_suspect_that_joins_again_does_not_stand_in_for_the_standby_that_replaces_it():
    record = Record(phase=INTERRUPTED, expected=2, replace_suspect=True)
    assert count_expected(record) == 3
    assert count_expected(record._replace(admitted=("standby",))) == 2


@pytest.mark.parametrize(
    ("joined", "host", "waits"),
    [("RAB", "H", False), ("AB", "H", True), ("RAN", "H", True), ("RAN", "", False), ("RA", "", True)],
)
def test_on_a_new_store_a_new_node_stands_in_only_for_the_host_of_the_old_one(joined, host, waits):
    assert awaits_former_members(set(joined), set("HAB"), host) is waits


def test_only_other_nodes_give_way_and_only_if_all_places_are_reserved():
    regrouping = Record(round_id="second", phase=REGROUPING, admitted=("on the bench",))
    assert must_give_way(regrouping, "first", "standby")
    assert not must_give_way(regrouping, "first", "on the bench")
    assert not must_give_way(regrouping, "second", "member")
    assert must_give_way(regrouping._replace(phase=INTERRUPTED), "first", "standby")
    assert not must_give_way(regrouping._replace(phase=INTERRUPTED, admitted=None), "first", "standby")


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
