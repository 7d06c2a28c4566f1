"""Tests which nodes count as lost, by the heartbeats in the shared state or by the leader's word, and who leads."""

from datetime import datetime, timezone
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rallypoint.model.dynamic import heartbeats, leader
from rallypoint.model.dynamic.document import PYTORCH_SUFFIX, Document
from rallypoint.model.dynamic.heartbeats import Observer
from rallypoint.model.dynamic.leader import Heard, LeaderLease, Role

TTL = 9.0
TICK = TTL / leader.TICKS_PER_TTL
START = 10_000.0
A = Role("a", TTL, TICK)


class State(NamedTuple):
    heartbeats: dict
    pytorch_nodes: frozenset = frozenset()

    @property
    def names(self):
        return frozenset(self.heartbeats)

    @property
    def document(self):
        return Document(beating=tuple(sorted(self.heartbeats)))


def date(seconds):
    return datetime.fromtimestamp(seconds, timezone.utc)


def state_of(names, **written):
    return State({name: date(written.get(name, 0)) for name in names})


AB = state_of("ab")
LARGE = state_of(["a", *map(str, range(leader.LARGE_STATE_NODES - 1))])


# --- heartbeats in the shared state ---------------------------------------------------------------------------------


def watch(gaps, slack=0.0, state=AB):
    """Return the observer "a" after it has read the same state at START, and again after each gap."""
    observer = heartbeats.note_read(Observer("a", TTL, 2 * TTL), state, START, START, 0)
    for gap in gaps:
        observer = heartbeats.note_read(observer, state, observer.read_at, observer.read_at + gap, slack)
    return observer


def lost(observer, slack=0.0):
    return heartbeats.lost_nodes(observer, observer.read_at, slack)


@pytest.mark.parametrize(
    ("others", "timeout"), [(["b"], TTL), ([f"b{PYTORCH_SUFFIX}"], 2 * TTL), (list(map(str, range(47))), 2 * TTL)]
)
def test_a_dead_node_is_lost_after_its_timeout_which_grows_with_the_run(others, timeout):
    state = state_of(["a", *others])
    assert lost(watch([1] * int(timeout), state=state)) == set()
    assert lost(watch([1] * int(timeout + 1), state=state)) == set(others)


@pytest.mark.parametrize("outage", [TTL / 2, 100])
def test_all_nodes_get_a_whole_timeout_after_an_outage(outage):
    assert lost(watch([4, 4, outage, 4, 4, 1])) == set()
    assert lost(watch([4, 4, outage, 4, 4, 2])) == {"b"}


@pytest.mark.parametrize("gap", [TTL / 2, 7, 13])
def test_a_dead_node_is_lost_although_a_slow_store_makes_every_gap_long(gap):
    slack = 13.2
    gaps = [gap] * int(2 * slack / gap)
    assert lost(watch(gaps, slack), slack) == set()
    assert lost(watch([*gaps, gap, gap], slack), slack) == {"b"}


@given(st.floats(TTL / 2, 100), st.floats(0, 20), st.floats(0, 20))
def test_one_outage_costs_no_node_its_place_however_slow_the_store_seems(outage, slack, later_slack):
    assert lost(watch([2, outage, 2], slack), later_slack) == set()


def test_one_slow_reply_delays_no_loss_once_the_store_is_fast_again():
    assert lost(watch([19, 4, 4, 2], slack=20)) == {"b"}


def test_an_expired_node_is_lost_until_it_has_another_heartbeat():
    observer = heartbeats.expire(heartbeats.expire(watch([]), AB, "b"), AB, "gone")
    assert lost(heartbeats.note_read(observer, AB, START, START, 0)) == {"b"}
    assert lost(heartbeats.note_read(observer, state_of("ab", b=1), START, START, 0)) == set()


def test_an_old_heartbeat_is_in_doubt_until_it_changes_or_times_out():
    def is_in_doubt(observer, wall_time=100):
        return heartbeats.may_name_dead_nodes(observer, date(wall_time), observer.read_at, 0)

    assert is_in_doubt(watch([1]))
    assert not is_in_doubt(watch([1]), wall_time=TTL)
    assert not is_in_doubt(watch([4, 4, 4]))
    assert not is_in_doubt(heartbeats.note_read(watch([]), state_of("ab", b=1), START, START, 0))


@pytest.mark.parametrize(("slack", "interval"), [(0, TTL / 3), (20, 2 * TTL / 3)])
def test_a_slow_store_gets_half_as_many_heartbeats(slack, interval):
    ages = interval - 0.1, interval
    assert [heartbeats.is_heartbeat_due(watch([]), START + age, slack) for age in ages] == [False, True]


@pytest.mark.parametrize(
    ("age", "duration", "is_due"),
    [
        (2.25, 0, False),  # More than half a TTL is left at the next renewal.
        (2.5, 0, True),  # Only half a TTL is left at the next renewal.
        (2.5, 1, True),  # Both heartbeats just fit into an interval.
        (4.25, 1.5, False),  # A slow store gets fewer heartbeats.
        (4.5, 30, True),  # Even the slowest store gets one after half a TTL.
    ],
)
def test_a_heartbeat_is_renewed_while_half_a_ttl_is_left(age, duration, is_due):
    observer = heartbeats.note_heartbeat_sent(watch([]), START - duration, slack=30)
    assert heartbeats.must_renew_now(observer, interval=2, now=START + age) == is_due


def test_only_a_slow_store_lengthens_the_leaders_timeout():
    ttl = 2 * heartbeats.OPERATIONS_PER_TTL
    assert [heartbeats.slowdown(slack, ttl) for slack in (0, 2, 6)] == [1, 1, 3]


# --- the leader -----------------------------------------------------------------------------------------------------


def tick(role, now, lease, beats=None, skew=0.0, state=AB):
    """Return the role after a tick in which each claim wins. ``beats`` has the times of the latest heartbeats."""
    role = leader.note_lease(role, lease, now, now, 0)
    if claim := leader.claim(role, state, 0, is_notified=False):
        values = {name: b"%d" % (1000 * at) for name, at in {role.node: now + skew, **(beats or {})}.items()}
        role = leader.note_claim(role, state, claim, claim, now)
        role = leader.note_heartbeats(role, state, values, now, now, now + skew, 0)
    return leader.end_tick(role, now, 0, has_led=claim is not None)


def first_loss(role, now, last_beat, skew=0.0):
    """Return when a node that ticks from ``now`` on finds "b" lost. Nobody else writes the lease."""
    while not (role := tick(role, now, role.lease, {"b": min(now, last_beat)}, skew)).silent:
        now = role.next_tick + 1e-9
    return now


FOLLOWER = tick(A, START - 100, LeaderLease("b"))._replace(ticked_at=START, lease_since=START)
"""It has been in contact for long, and has read the last renewal of the leader "b" at START."""


@pytest.mark.parametrize(("node", "pytorch", "follows"), [("a", "", True), ("a", "b", False), ("c", "", False)])
def test_only_a_listed_node_of_a_run_without_pytorch_nodes_follows_the_leader(node, pytorch, follows):
    assert leader.can_follow(node, AB._replace(pytorch_nodes=frozenset(pytorch))) == follows


@pytest.mark.parametrize(
    ("holder", "ticks", "leads"),
    [("a", 0, True), ("b", leader.LEASE_TICKS, False), ("b", 1.9, True), ("", 0, True), ("gone", 0, True)],
)
def test_the_lease_is_free_when_its_holder_is_gone_or_silent(holder, ticks, leads):
    role = tick(FOLLOWER, START + ticks * TICK, LeaderLease(holder))
    assert (role.lease.holder, bool(role.heard)) == ("a" if leads else holder, leads)


def test_no_lease_is_taken_for_an_outage_or_from_a_holder_that_may_have_joined_since():
    assert tick(FOLLOWER, START + 100, FOLLOWER.lease).lease.holder == "b"
    assert tick(FOLLOWER, START, LeaderLease("newcomer", digest=7)).lease.holder == "newcomer"
    assert not leader.claim(FOLLOWER._replace(lease=LeaderLease("newcomer")), AB, 0, is_notified=True)


@given(st.floats(0, 1.5 * TICK))
def test_a_node_that_dies_with_the_leader_is_lost_after_one_ttl(delay):
    """Two ticks are at least a quarter of a tick apart."""
    assert TTL <= first_loss(FOLLOWER, START + delay, START) - START <= TTL + TICK / 4 + 0.01


@given(st.floats(-1000, 1000), st.floats(4 * TICK, 30))
def test_clock_skew_moves_a_loss_by_one_tick_at_most(skew, lives):
    assert abs(first_loss(FOLLOWER, START, START + lives, skew) - START - lives - TTL) <= TICK + 0.01


@given(st.floats(-1000, 1000))
def test_a_new_leader_gives_everyone_half_a_ttl_and_a_whole_one_after_an_outage(skew):
    assert first_loss(FOLLOWER._replace(lease=LeaderLease()), START, 1, skew) >= START + TTL / 2
    assert first_loss(tick(A, START, LeaderLease(), {"b": 1}), START + 100, 1, skew) >= START + 100 + TTL


def test_nobody_is_lost_in_a_tick_that_an_outage_has_interrupted():
    role, later = tick(A, START, LeaderLease(), {"b": START}), START + 100
    assert not leader.note_heartbeats(role, AB, {"b": role.heard["b"].value}, later, later, later, 0).silent


def lost_after(*silences, since_return=100.0):
    """Return the indexes of the nodes that are lost after these silences. Another node has just been heard."""
    heard = {str(index): Heard(b"", START - silence) for index, silence in enumerate((*silences, 0))}
    return sorted(map(int, leader.silent_nodes(heard, START, TTL, START - since_return)))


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


@pytest.mark.parametrize(("digest", "silent", "believed"), [(0, "c", "c"), (7, "c", ""), (0, "ac", "")])
def test_a_follower_believes_the_losses_that_the_leader_has_found_in_the_same_state(digest, silent, believed):
    assert tick(FOLLOWER, START, LeaderLease("b", 1, digest, tuple(silent))).silent == set(believed)


def test_a_lost_node_that_has_left_or_joined_again_is_forgotten():
    role = A._replace(heard=dict.fromkeys("abcd", Heard(b"", 0)), silent=frozenset("bcd"))
    role = leader.note_state(role, state_of("abcd"), state_of("abc", c=1), START)
    assert (role.silent, role.departed, set(role.heard)) == ({"b"}, {"d"}, set("abc"))


@pytest.mark.parametrize(("follows", "interval"), [(True, leader.TICKS_PER_COPY), (False, 1)])
def test_heartbeats_are_copied_at_their_interval_and_in_each_tick_for_pytorch_nodes(follows, interval):
    """A tick may come slightly early or late."""
    role = leader.note_copy(A, 0, is_written=True)
    assert leader.is_copy_due(role, (interval - 0.1) * TICK, follows=follows)
    assert not leader.is_copy_due(role, (interval - 0.9) * TICK, follows=follows)


@pytest.mark.parametrize(("holder", "is_due"), [("", False), ("gone", True)])
def test_a_new_leader_copies_the_heartbeats_at_once_unless_it_is_the_first(holder, is_due):
    assert leader.is_copy_due(tick(A, START, LeaderLease(holder)), START, follows=True) == is_due


@pytest.mark.parametrize(("duration", "slack", "pause"), [(0, 6, 0), (2, 0, 0), (2, 6, 2), (5, 6, 1), (8, 6, 0)])
def test_the_leader_pauses_after_a_slow_tick_but_not_until_its_heartbeat_expires(duration, slack, pause):
    role = leader.end_tick(A._replace(tick_began=0), duration, slack, has_led=True)
    assert role.earliest_tick == duration + pause


@pytest.mark.parametrize(("before", "now", "missed"), [(1, 1, False), (1, 7, False), (7, 8, True), (7, 0, True)])
def test_a_leader_that_lags_behind_causes_no_read(before, now, missed):
    role = FOLLOWER._replace(digest=7, leader_digest=before)
    assert tick(role, START, LeaderLease("b", digest=now)).is_behind == missed


@pytest.mark.parametrize(("since_change", "missed"), [(TTL / 3 + TICK - 0.01, False), (TTL, True)])
def test_a_lease_may_lag_until_the_slowest_leader_has_read_and_ticked(since_change, missed):
    role = leader.note_state(A._replace(digest=7), AB, LARGE, START)
    assert leader.note_lease(role, LeaderLease("b", digest=7), 0, START + since_change, 0).is_behind == missed


@pytest.mark.parametrize(
    ("state", "since_contact", "may_skip"), [(LARGE, TICK, True), (LARGE, 6, False), (AB, 0, False)]
)
def test_a_node_that_may_have_been_removed_without_a_notification_reads_the_state(state, since_contact, may_skip):
    assert leader.may_skip_read(leader.note_read(A, state, 0, 0), state, since_contact) == may_skip


def test_reads_are_paced_by_the_size_of_the_run_and_the_speed_of_the_store():
    def pause(state, duration):
        return leader.note_read(A, state, -duration, 0).paused_until

    assert 0 < pause(AB, 0.001) < min(pause(LARGE, 0.001), pause(AB, 0.1))
    assert not heartbeats.was_out_of_contact(pause(LARGE, 100), TTL)


@pytest.mark.parametrize(("now", "pytorch", "reads"), [(1, "", False), (1, "b", True), (TTL, "", True)])
def test_only_a_pytorch_node_makes_the_others_read_during_their_pause(now, pytorch, reads):
    role, state = leader.note_read(A, AB, -1, 0), AB._replace(pytorch_nodes=frozenset(pytorch))
    assert leader.should_read(role, state, now, is_poll_due=True, is_notified=True) == reads
