"""The relations between the time limits hold for all values of the options, also between nodes whose options differ."""

from hypothesis import given
from hypothesis import strategies as st

from rallypoint.impl.core.options import DEFAULTS, MAX_DURATION_S
from rallypoint.model.job.limits import DEFAULT_LIMITS, compute_limits, roll_call_delay_s, silence_s
from rallypoint.model.job.machine.common import GUARD_UPDATE_INTERVAL_S
from rallypoint.model.job.machine.joining import COUNT_AHEAD_S
from rallypoint.model.job.record import Member
from rallypoint.model.workers.hangs import SAMPLE_INTERVAL_S
from rallypoint.spec.node_life import limits_table, phase_diagram
from rallypoint.spec.sources import ROOT

SECONDS = st.floats(0.001, MAX_DURATION_S)
LIMITS = st.builds(
    compute_limits,
    **dict.fromkeys(("join_s", "heartbeat_s", "barrier_s"), SECONDS),
    **dict.fromkeys(("last_call_s", "health_check_s", "stop_s"), SECONDS | st.just(0.0)),
    outage_s=st.floats(1, MAX_DURATION_S),
    is_outage_timeout_set=st.booleans(),
)


def member_with(limits):
    return Member("", "", "", stop_timeout=limits.stop_s, lifetime=limits.lifetime_s)


@given(LIMITS, st.lists(LIMITS, min_size=1, max_size=3))
def test_every_guard_has_killed_before_a_takeover_ends_even_on_a_faster_clock(standby, members):
    assert standby.takeover_s(map(member_with, members)) / 1.01 > max(member.kill_s for member in members)


@given(LIMITS)
def test_the_guard_leaves_the_workers_their_whole_shutdown_timeout(limits):
    assert limits.kill_s >= limits.outage_s + limits.stop_s + GUARD_UPDATE_INTERVAL_S


@given(LIMITS)
def test_an_idle_member_renews_its_lifetime_in_time(limits):
    assert 2 * limits.idle_poll_s < limits.outage_s


@given(LIMITS)
def test_a_node_that_stops_its_workers_counts_neither_as_blocked_nor_as_silent(limits):
    assert limits.stop_s < min(limits.blocked_s, silence_s(limits.stop_s), limits.survivors_s - COUNT_AHEAD_S)


@given(LIMITS, LIMITS, st.floats(0, 100))
def test_a_last_call_waits_for_a_stopping_member_and_ends_before_join_timeout(owner, member, slack_s):
    assert min(member.stop_s, 0.9 * owner.join_s) <= owner.rejoin_s([member_with(member)], slack_s) < owner.join_s


@given(st.integers(1, 1000), st.integers(0, 999))
def test_every_member_calls_the_roll_within_the_grace_period(nodes, rank):
    assert roll_call_delay_s(rank % nodes, nodes) < DEFAULT_LIMITS.grace_s


def test_the_manual_has_the_limits_and_phases_of_today():
    """``python -m rallypoint.spec.picture`` updates both."""
    assert (DEFAULT_LIMITS.outage_s, DEFAULT_LIMITS.last_call_s) == (
        DEFAULTS.outage_timeout,
        DEFAULTS.last_call_timeout,
    )
    assert limits_table() in (ROOT / "docs/reference/time_limits.md").read_text()
    assert phase_diagram() in (ROOT / "docs/architecture.md").read_text()


def test_the_limits_of_workers_fit_what_they_wait_for():
    assert DEFAULT_LIMITS.stall_s < SAMPLE_INTERVAL_S
    assert DEFAULT_LIMITS.npu_recovery_s < DEFAULT_LIMITS.device_wait_s < DEFAULT_LIMITS.grace_s
    assert DEFAULT_LIMITS.leftover_idle_s > 2, "PyTorch's manager of shared memory waits so long before it cleans up"
