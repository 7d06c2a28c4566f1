"""Tests which node leads, and which nodes count as silent, when the heartbeats are kept outside the shared state."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rallypoint.model.dynamic import heartbeats
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.heartbeats import Heard, LeaderLease

TTL = 9.0
TICK = TTL / heartbeats.TICKS_PER_TTL
NAMED = Document(beating=("a", "b"))


@pytest.mark.parametrize(("node", "legacy", "follows"), [("a", (), True), ("a", ("b",), False), ("c", (), False)])
def test_only_a_listed_node_of_a_run_without_legacy_nodes_follows_the_leader(node, legacy, follows):
    assert heartbeats.follows_leader(node, NAMED, legacy) == follows


@pytest.mark.parametrize(
    ("node", "holder", "unchanged_ticks", "leads"),
    [
        ("a", "a", 0, True),
        ("b", "a", 1.2, False),
        ("b", "a", 1.9, True),
        ("b", "", 0, True),
        ("b", "gone", 0, True),
        ("gone", "gone", 9, False),
    ],
)
def test_the_lease_is_free_when_its_holder_is_gone_or_silent(node, holder, unchanged_ticks, leads):
    assert heartbeats.should_lead(node, NAMED, LeaderLease(holder), unchanged_ticks, is_current=True) == leads


def test_a_holder_that_an_old_document_does_not_name_keeps_the_lease():
    assert not heartbeats.should_lead("a", NAMED, LeaderLease("newcomer"), 0, is_current=False)


@pytest.mark.parametrize(("follows", "interval"), [(True, heartbeats.TICKS_PER_COPY), (False, 1)])
def test_heartbeats_are_copied_at_their_interval_and_in_each_tick_for_legacy_nodes(follows, interval):
    """A tick may come slightly early or late."""
    assert heartbeats.is_copy_due(interval - 0.1, follows=follows)
    assert not heartbeats.is_copy_due(interval - 0.9, follows=follows)


@pytest.mark.parametrize(("before", "now", "missed"), [(1, 1, False), (1, 7, False), (7, 8, True), (7, 0, True)])
def test_a_leader_that_lags_behind_causes_no_read(before, now, missed):
    assert heartbeats.has_missed_change(7, LeaderLease(digest=before), LeaderLease(digest=now)) == missed


@pytest.mark.parametrize(("since_contact", "may_ask"), [(1.5, True), (9, False)])
def test_a_node_that_may_have_been_removed_without_a_notification_reads_the_state(since_contact, may_ask):
    assert heartbeats.may_ask_bell(since_contact, ttl=9) == may_ask


@pytest.mark.parametrize(("node", "digest", "lost"), [("d", 7, {"b", "c"}), ("d", 8, set()), ("c", 7, set())])
def test_a_follower_believes_the_losses_that_the_leader_has_found_in_the_same_state(node, digest, lost):
    assert heartbeats.reported_losses(node, digest, LeaderLease("a", 1, 7, ("b", "c"))) == lost


def test_reads_are_paced_by_the_size_of_the_run_and_the_speed_of_the_store():
    usual = heartbeats.read_pause(2, 0.001, TTL)
    assert 0 < usual < heartbeats.read_pause(1000, 0.001, TTL)
    assert usual < heartbeats.read_pause(2, 0.1, TTL)
    assert heartbeats.read_pause(2, 5, TTL) <= TTL / 3


def first_loss(last_beat, skew, takeover, in_contact_since):
    """Return when a leader that reads once per tick from ``takeover`` on finds the node silent."""
    heard, now = None, takeover
    while True:
        written = min(last_beat, now)
        earliest = heartbeats.earliest_unseen(now, in_contact_since, TTL) if heard is None else now - TICK
        heard = heartbeats.date_heartbeat(heard, repr(written).encode(), now - written - skew, now, earliest)
        if heartbeats.silent_nodes({"node": heard}, now + 1e-9, TTL):
            return now
        now = min(now + TICK, heard.at + TTL)


@given(st.floats(0, 3 * TICK))
def test_a_node_that_dies_with_the_leader_is_lost_after_one_ttl(takeover):
    assert first_loss(0, 0, takeover, -100) == pytest.approx(TTL)


@given(st.floats(-1000, 1000), st.floats(2 * TICK, 30))
def test_clock_skew_moves_a_loss_by_one_tick_at_most(skew, last_beat):
    assert abs(first_loss(last_beat, skew, 0, -100) - last_beat - TTL) <= TICK + 1e-6


@given(st.floats(-1000, 1000))
def test_a_new_leader_gives_everyone_half_a_ttl_and_a_whole_one_after_an_outage(skew):
    assert first_loss(-100, skew, 0, -100) >= TTL / 2 - 1e-6
    assert first_loss(-100, skew, 0, 0) >= TTL - 1e-6


def test_a_heartbeat_that_does_not_change_keeps_its_date():
    assert heartbeats.date_heartbeat(Heard(b"1", 3), b"1", 0, 50, 49) == Heard(b"1", 3)


def test_a_lease_may_lag_until_the_slowest_leader_has_read_and_ticked():
    slowest = heartbeats.read_pause(10**6, 0, TTL) + TICK
    assert heartbeats.may_lag(slowest - 0.01, TTL)
    assert not heartbeats.may_lag(TTL, TTL)


def lost_after(*silences, since_return=100.0):
    """Return the indexes of the nodes that are lost after these silences. Another node has just been heard."""
    now = 1000.0
    heard = {str(index): Heard(b"", now - silence) for index, silence in enumerate((*silences, 0))}
    allowed = heartbeats.allowed_silence(heard, now, TTL, now - since_return)
    return sorted(map(int, heartbeats.silent_nodes(heard, now, allowed)))


def test_a_node_that_falls_silent_alone_is_lost_after_one_ttl():
    assert lost_after(TTL - 0.01) == []
    assert lost_after(TTL) == [0]
    assert lost_after(TTL, TTL / 2) == [0]


@pytest.mark.parametrize("gap", [0.01, TICK, 2 * TICK])
def test_nodes_that_are_cut_off_together_are_lost_together(gap):
    assert lost_after(TTL, TTL - gap) == []
    assert lost_after(TTL + gap, TTL) == [0, 1]


def test_a_node_gets_time_to_come_back_when_another_one_has_just_done_so():
    assert lost_after(TTL, since_return=1.9 * TICK) == []
    assert lost_after(2 * TTL, since_return=0) == [0]


@pytest.mark.parametrize(
    ("age", "load", "is_due"),
    [
        (2.25, 0, False),  # More than half a TTL is left at the next renewal.
        (2.5, 0, True),  # Only half a TTL is left at the next renewal.
        (2.5, 2, True),  # All heartbeats just fit into an interval.
        (4.25, 3, False),  # A slow store gets fewer heartbeats.
        (4.5, 60, True),  # Even the slowest store gets one after half a TTL.
    ],
)
def test_a_heartbeat_is_renewed_while_half_a_ttl_is_left(age, load, is_due):
    assert heartbeats.must_renew_now(age, interval=2, ttl=TTL, load=load) == is_due
