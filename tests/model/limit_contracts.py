"""The relations between the time limits hold for all values of the options, also between nodes whose options differ."""

from __future__ import annotations

from collections.abc import Sequence

from contract import Contract
from hypothesis import strategies as st

from rallypoint.impl.core.options import MAX_DURATION_S
from rallypoint.model.agent.job.limits import (
    DEFAULT_LIMITS,
    MAX_SHARE_OF_JOIN_TIMEOUT,
    Limits,
    compute_limits,
    roll_call_delay_s,
    silence_s,
)
from rallypoint.model.agent.job.machine.common import GUARD_UPDATE_INTERVAL_S
from rallypoint.model.agent.job.machine.joining import COUNT_AHEAD_S
from rallypoint.model.agent.job.record import Member

SECONDS = st.floats(0.001, MAX_DURATION_S)
LIMITS = st.builds(
    compute_limits,
    **dict.fromkeys(("join_s", "heartbeat_s", "barrier_s"), SECONDS),
    **dict.fromkeys(("last_call_s", "health_check_s", "stop_s"), SECONDS | st.just(0.0)),
    outage_s=st.floats(1, MAX_DURATION_S),
    is_outage_timeout_set=st.booleans(),
)


def member_with(limits: Limits) -> Member:
    return Member("", "", "", stop_timeout=limits.stop_s, lifetime=limits.lifetime_s)


@Contract.drawing(standby=LIMITS, members=st.lists(LIMITS, min_size=1, max_size=3))
def every_guard_has_killed_before_a_takeover_ends_even_on_a_faster_clock(
    standby: Limits, members: Sequence[Limits]
) -> None:
    assert standby.takeover_s(map(member_with, members)) / 1.01 > max(member.kill_s for member in members)


@Contract.drawing(limits=LIMITS)
def the_guard_leaves_the_workers_their_whole_shutdown_timeout(limits: Limits) -> None:
    assert limits.kill_s >= limits.outage_s + limits.stop_s + GUARD_UPDATE_INTERVAL_S


@Contract.drawing(limits=LIMITS)
def an_idle_member_renews_its_lifetime_in_time(limits: Limits) -> None:
    assert 2 * limits.idle_poll_s < limits.outage_s


@Contract.drawing(limits=LIMITS)
def a_node_that_stops_its_workers_counts_neither_as_blocked_nor_as_silent(limits: Limits) -> None:
    assert limits.stop_s < min(limits.blocked_s, silence_s(limits.stop_s), limits.survivors_s - COUNT_AHEAD_S)


@Contract.drawing(owner=LIMITS, member=LIMITS, slack_s=st.floats(0, 100))
def a_last_call_waits_for_a_stopping_member_and_ends_before_join_timeout(
    owner: Limits, member: Limits, slack_s: float
) -> None:
    longest_s = MAX_SHARE_OF_JOIN_TIMEOUT * owner.join_s
    assert min(member.stop_s, longest_s) <= owner.rejoin_s([member_with(member)], slack_s) < owner.join_s


@Contract.drawing(nodes=st.integers(1, 1000), rank=st.integers(0, 999))
def every_member_calls_the_roll_within_the_grace_period(nodes: int, rank: int) -> None:
    assert roll_call_delay_s(rank % nodes, nodes) < DEFAULT_LIMITS.grace_s
