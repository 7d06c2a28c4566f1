"""The promises that hold the time limits of the manual from both sides: a job acts neither earlier nor much later."""

from __future__ import annotations

import math
from collections.abc import Iterator

from rallypoint.testing.agent.invariants import limits
from rallypoint.testing.agent.invariants.history import CUTS_FROM_STORE, History, end_of, simulated
from rallypoint.testing.agent.invariants.situations import Reaction, job_has_one_port, reactions, shared
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.invariants.definition import Promises, excuse

TIMEOUTS = Promises()
SILENCES = FaultKind.POWER_OFF, FaultKind.PAUSE, FaultKind.ISOLATE, FaultKind.CUT_STORE


def _stops(reaction: Reaction) -> list[float]:
    """Return how long after the fault workers have ended, unless their machine lost power."""
    (time, fault), before, _, until, _ = reaction
    remaining = (each for each in before.workers if (fault.kind, fault.node) != (FaultKind.POWER_OFF, each.node))
    return [end_of(worker) - time for worker in remaining if end_of(worker) < until]


def _find_early_stop(reaction: Reaction, earliest_s: float) -> Iterator[str]:
    if (first_s := min(_stops(reaction), default=math.inf)) < earliest_s:
        fault = reaction.incident.fault.kind.value
        yield f"{reaction.before} was stopped {first_s:.1f} s after {fault}, and had to go on for {earliest_s:.1f} s"


def _lasted_s(reaction: Reaction) -> float:
    """Return for how long the fault has lasted while nothing else happened."""
    time, fault = reaction.incident
    return min(fault.seconds or math.inf, reaction.until - time)


def _shortest_outage_s(history: History) -> float:
    """An idle node reads the store ten times within its ``outage_timeout``, which counts from the last reply."""
    return 0.9 * history.outage_timeout_s - limits.LATE_POLL_S


@shared
def silent_members(history: History) -> Iterator[Reaction]:
    for silence in reactions(history, *SILENCES):
        time, fault = silence.incident
        is_alone = time < silence.until and time not in history.starts
        if is_alone and len(silence.before.nodes) > 1 and not history.hosts_store(fault.node):
            yield silence


@excuse("model/agent/job/machine/regrouping.py")
def node_was_left_over(history: History, reaction: Reaction) -> bool:
    """The reaction may come at another time if ``node_unit`` leaves a node over, because the members may be joining
    again for that node when the fault strikes.
    """
    return history.has_bench(reaction.before)


@TIMEOUTS.add("HeartbeatIsAwaited", silent_members, when=simulated)
def heartbeat_is_awaited(history: History, silence: Reaction) -> Iterator[str]:
    """A silent member stays until its heartbeat expires."""
    yield from _find_early_stop(silence, history.heartbeat_timeout_s / 2)


def _replacement_s(history: History) -> float:
    return 1.5 * history.heartbeat_timeout_s + limits.PROMPT_RECOVERY_S + history.slowest_restart_s


def dispensable_silent_members(history: History) -> Iterator[Reaction]:
    for silence in silent_members(history):
        has_enough = len(silence.before.nodes) - 1 + len(silence.standbys) >= history.cluster.job.min_nodes
        if has_enough and _lasted_s(silence) > _replacement_s(history):
            yield silence


@TIMEOUTS.add("SilentMemberIsDropped", dispensable_silent_members, [job_has_one_port, node_was_left_over], simulated)
def silent_member_is_dropped(history: History, silence: Reaction) -> Iterator[str]:
    """If enough nodes remain, they soon drop a silent member."""
    (time, fault), limit_s = silence.incident, _replacement_s(history)
    if silence.after is None or silence.after.started_at > time + limit_s:
        yield f"no round has started {limit_s:g} s after {fault.kind.value} {fault.node}"


def indispensable_silent_members(history: History) -> Iterator[Reaction]:
    for silence in silent_members(history):
        others = set(history.healthy_nodes(silence.incident.time)) - {silence.incident.fault.node}
        if len(others) < history.cluster.job.min_nodes and _lasted_s(silence) > history.heartbeat_timeout_s:
            yield silence


@TIMEOUTS.add("GracePeriodIsKept", indispensable_silent_members, when=simulated)
def grace_period_is_kept(history: History, silence: Reaction) -> Iterator[str]:
    """Below MIN, healthy workers run for the grace period."""
    time, fault = silence.incident
    earliest_s = min(limits.GRACE_S, _shortest_outage_s(history))
    if fault.kind in (FaultKind.POWER_OFF, FaultKind.ISOLATE):  # The other workers then hang in a collective.
        earliest_s = min(earliest_s, history.option("hang_timeout", math.inf) - limits.COLLECTIVE_S)
    yield from _find_early_stop(silence, earliest_s)
    limit_s = limits.GRACE_S + _replacement_s(history)
    others = (worker for worker in silence.before.workers if worker.node != fault.node)
    if min(_lasted_s(silence), max(map(end_of, others)) - time) > limit_s:
        yield f"workers of {silence.before} still run {limit_s:g} s after {fault.kind.value} {fault.node}"


def store_outages(history: History) -> list[Reaction]:
    outages = reactions(history, FaultKind.STORE_PAUSE, FaultKind.STORE_RESTART)
    return [outage for outage in outages if _lasted_s(outage) > 0]


@TIMEOUTS.add("OutageIsRiddenOut", store_outages, unless=[node_was_left_over], when=simulated)
def outage_is_ridden_out(history: History, outage: Reaction) -> Iterator[str]:
    """Without the store, workers run for ``outage_timeout``."""
    yield from _find_early_stop(outage, _shortest_outage_s(history))


def _outage_stop_s(history: History, cut: Reaction) -> float:
    timeout_s = history.longest_outage_timeout_s(cut.incident.fault.node)
    return timeout_s + limits.PENDING_REQUEST_S + history.slowest_restart_s


def expired_outages(history: History) -> list[Reaction]:
    cuts = reactions(history, FaultKind.STORE_RESTART, *CUTS_FROM_STORE)
    expired = (cut for cut in cuts if _lasted_s(cut) > _outage_stop_s(history, cut))
    return [cut for cut in expired if not history.hosts_store(cut.incident.fault.node)]


@TIMEOUTS.add("OutageStopsWorkers", expired_outages, unless=[node_was_left_over], when=simulated)
def outage_stops_workers(history: History, cut: Reaction) -> Iterator[str]:
    """After ``outage_timeout``, an agent stops its workers without waiting for its guard."""
    (time, fault), limit_s = cut.incident, _outage_stop_s(history, cut)
    for worker in cut.before.workers:
        if fault.node in ("", worker.node) and end_of(worker) > time + limit_s:
            yield f"a worker of {worker.node} still runs {limit_s:g} s after {fault.kind.value}"


def ended_hangs(history: History) -> list[Reaction]:
    return [hang for hang in reactions(history, FaultKind.HANG_WORKER) if _stops(hang)]


@TIMEOUTS.add("HangIsAwaited", ended_hangs, when=simulated)
def hang_is_awaited(history: History, hang: Reaction) -> Iterator[str]:
    """A hang stops nobody before a timeout."""
    timeout_s = min(history.option("hang_timeout", math.inf), hang.incident.fault.seconds)
    yield from _find_early_stop(hang, timeout_s - limits.COLLECTIVE_S)


def signals_to_the_store_host(history: History) -> Iterator[Reaction]:
    for signal in reactions(history, FaultKind.TERMINATE):
        time, fault = signal.incident
        if history.hosts_store(fault.node) and time < signal.until:
            yield signal


@TIMEOUTS.add("HostEndsTheJob", signals_to_the_store_host, unless=[node_was_left_over], when=simulated)
def host_ends_the_job(history: History, signal: Reaction) -> Iterator[str]:
    """A signal to the store's host promptly fails all members."""
    limit_s = history.slowest_restart_s + limits.TRACEBACK_WAIT_S + limits.STORE_LINGER_S + limits.PROMPT_EXIT_S
    for name in signal.before.nodes:
        node = history.nodes[name]
        has_succeeded = node.exit_code == 0 and node.exited_at <= signal.until
        if has_succeeded or min(node.exited_at, signal.until) > signal.incident.time + limit_s:
            yield f"{name} has not exited with an error {limit_s:g} s after the store's host got a signal"
