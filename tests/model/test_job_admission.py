"""Tests when a last call ends, and which nodes give way."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rallypoint.model.agent.job import SUCCEEDED
from rallypoint.model.agent.job.admission import (
    Arrivals,
    Claims,
    Patience,
    count_expected,
    find_claims,
    has_job_ended,
    judge_last_call,
    may_enter,
)
from rallypoint.model.agent.job.record import INTERRUPTED, Member, Record
from rallypoint.model.core.waiting import LastCall, awaits_former_members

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

    def decide(after_s):
        arrivals = Arrivals(set(joined), set(living), set("AB"), expected - len(joined), after_s, after_s)
        return judge_last_call(arrivals, PATIENCE._replace(can_tell_losses=can_tell_losses))

    assert not waits_s or decide(waits_s - 0.1) is LastCall.EXTEND
    may_still_come = joined != living or (is_loss and not can_tell_losses)
    assert decide(waits_s) is (LastCall.AS_CONFIGURED if may_still_come else LastCall.END)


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


@given(kinds=st.lists(st.sampled_from(["owner", "standby", "lost member"]), max_size=8), vacant=st.integers(0, 3))
def test_the_nodes_that_may_enter_fill_the_round_and_leave_no_owner_out(kinds, vacant):
    nodes = {str(number): kind for number, kind in enumerate(kinds)}
    owners, standbys, lost = ({it for it in nodes if nodes[it] == kind} for kind in ("owner", "standby", "lost member"))
    claims, max_nodes = Claims(frozenset(owners), frozenset(owners | lost)), len(owners) + vacant
    entering = {node for node in nodes if may_enter(node, claims, set(nodes), max_nodes)}
    assert owners <= entering
    assert len(entering) == min(len(nodes), max_nodes)
    assert standbys <= entering or not lost & entering
    assert {node for node in nodes if may_enter(node, claims, None, max_nodes)} == owners


@pytest.mark.parametrize(("rivals", "enters"), [("AB", False), ("A", True), ("AT", False), ("AST", True)])
def test_a_standby_without_a_lease_gets_a_place_only_if_no_living_node_needs_it(rivals, enters):
    assert may_enter("S", Claims(frozenset("AB"), frozenset("AB")), set(rivals), 2) is enters


def test_the_lost_and_the_replaced_member_own_no_place():
    members = [Member(name, name, name) for name in "ABC"]
    record = Record(phase=INTERRUPTED, missing=(0,), suspect="B", replace_suspect=True, admitted=("S",))
    assert find_claims(record, members) == Claims(frozenset("CS"), frozenset("ABC"))


def test_only_the_end_of_its_own_job_ends_the_wait_of_a_node():
    ended = Record(job_id="job", phase=SUCCEEDED)
    assert has_job_ended(ended, "job", predecessor="")
    assert not has_job_ended(ended, "", predecessor="")
    assert not has_job_ended(ended, "job", predecessor="job")
    assert not has_job_ended(ended._replace(phase=INTERRUPTED), "job", predecessor="")
