"""The policies that say when a job may restart, and how soon it trains again.

They hold only if no process is starved of CPU, so they are checked under simulation alone.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

from rallypoint.testing.cluster import FaultKind, Outcome
from rallypoint.testing.history import (
    FATAL_FAULTS,
    GRACE_S,
    REGISTRATION_S,
    ROUND,
    SHUTDOWN_TIMEOUT_S,
    Group,
    History,
    Incident,
)
from rallypoint.testing.invariants import Invariant

PROMPT_RECOVERY_S = 3.0
"""From a failure that is noticed at once to the next round's first collective, if workers stop and start quickly."""
SLOW_STORE_RECOVERY_S = 230.0
"""A restart is a chain of requests that take more than a second each, and on a TCPStore heartbeats come in between."""
SLOW_REPLY_MEMORY_S = 33.0
DOUBT_TIMEOUT_S = 2.0
WORKER_FAULTS = frozenset({FaultKind.FAIL_WORKER, FaultKind.HANG_WORKER})
SILENCING_FAULTS = frozenset({FaultKind.PAUSE, FaultKind.BLOCK, FaultKind.ISOLATE})
STORE_OUTAGES = frozenset({FaultKind.STORE_PAUSE, FaultKind.STORE_RESTART, FaultKind.STORE_FULL})
LOSS_IN_LOG = re.compile(r"^lost |all its nodes are back")


def aftermath_s(history: History) -> float:
    """For how long after its end a fault can have effects.

    Requests time out, and then heartbeats do. And a slow reply lengthens a node's short deadlines for 30 s.
    """
    return max(2 * history.heartbeat_timeout_s, SLOW_REPLY_MEMORY_S)


def slowest_restart_s(history: History) -> float:
    """Return how long the slowest workers take to stop, a failed one's siblings and peers in turn, and to start."""
    specs = [node.spec for node in history.nodes.values()]
    return 2 * max((spec.stop_s for spec in specs), default=0) + max((spec.start_s for spec in specs), default=0)


def restarts_have_a_reason(history: History) -> Iterator[str]:
    """Workers that train are stopped only for a failure, for a node that comes or goes, or after a long outage."""
    for group in history.groups:
        first = min(group.workers, key=lambda worker: worker.ended_at or math.inf)
        if first.outcome not in (Outcome.STOPPED, Outcome.LOST_PEER):
            continue
        outsiders = set(history.healthy_nodes(group.ended_at)) - group.nodes.keys()
        incidents = history.faults_between(group.started_at - aftermath_s(history), group.ended_at)
        losses = {incident.fault.node for incident in incidents if incident.fault.kind in FATAL_FAULTS}
        could_grow = history.round_size(len({*group.nodes, *outsiders, *losses})) > len(group.nodes)
        standbys = outsiders | (_unnoticed_losses(history, group.ended_at) - group.nodes.keys())
        if not could_grow and _must_be_ridden_out(history, group, incidents, len(standbys)):
            faults = ", ".join(incident.fault.kind.value for incident in incidents) or "no fault"
            yield f"{group} was stopped at {group.ended_at:.1f} s, after {faults}"


def _unnoticed_losses(history: History, time: float) -> set[str]:
    """Return the nodes that have died so recently that they can still have a heartbeat."""
    deaths = history.faults_of(FATAL_FAULTS - {FaultKind.TERMINATE})
    return {death.fault.node for death in deaths if 0 <= time - death.time <= history.heartbeat_timeout_s}


def _must_be_ridden_out(history: History, group: Group, incidents: Sequence[Incident], standbys: int) -> bool:
    lasting = []
    for incident in incidents:
        fault = incident.fault
        concerns_group = not fault.node or fault.node in group.nodes or history.hosts_store(fault.node)
        if concerns_group and fault.kind in FATAL_FAULTS:
            return False
        if fault.kind in WORKER_FAULTS and incident.end >= min(worker.started_at for worker in group.workers):
            return False
        if concerns_group and fault.seconds and fault.kind not in WORKER_FAULTS:
            lasting.append(incident)
    if not lasting:
        return True
    fault, nodes = lasting[0].fault, {incident.fault.node for incident in lasting}
    is_hang_of_host = _is_one_hang_of_host(history, lasting)
    if not is_hang_of_host and len({(each.time, each.fault.kind, each.fault.seconds) for each in lasting}) > 1:
        return False  # Faults that follow each other can add up to more than any of the limits below.
    if fault.kind is FaultKind.STORE_SLOW:
        return not history.has_bench(group)
    if fault.kind is FaultKind.REJECT_LIVENESS:
        return True
    if fault.kind is FaultKind.REJECT:  # A node that is refused and does not answer is evicted at once.
        return False
    if fault.seconds <= history.heartbeat_timeout_s / 5:
        return True
    if fault.seconds > min(GRACE_S, history.option("outage_timeout", 120)) - 2 * history.heartbeat_timeout_s:
        return False
    is_of_host = any(map(history.hosts_store, nodes))
    is_outage = fault.kind in STORE_OUTAGES or is_hang_of_host
    # On a TCPStore, heartbeats queue behind a late reply. On etcd they take another connection.
    tolerated_delay_s = history.heartbeat_timeout_s / (1 if history.cluster.store_node is None else 2)
    if is_outage or (fault.kind is FaultKind.DELAY_REPLY and fault.seconds < tolerated_delay_s):
        return True
    if is_of_host and fault.kind in (FaultKind.ISOLATE, FaultKind.CUT_STORE, FaultKind.CUT_INBOUND):
        # Only the host itself still reaches the store. Afterwards, a standby may be back before a member.
        return history.cluster.job.min_nodes > 1 and not standbys
    unaffected = len(group.nodes.keys() - nodes) + (fault.kind is FaultKind.CUT_PEER and is_of_host)
    return unaffected + standbys < history.cluster.job.min_nodes


def nobody_is_lost_without_a_reason(history: History) -> Iterator[str]:
    """A heartbeat outlasts lost replies and short faults, and nobody counts as lost while a TCPStore's host hangs.

    Members that find each other again restart nobody, so only their log shows that they had lost each other.
    """
    for line in history.cluster.logs():
        if not LOSS_IN_LOG.search(line.text):
            continue
        group = next((group for group in history.groups if group.connected_at <= line.time < group.ended_at), None)
        if group is None or line.node not in group.nodes:
            continue
        if history.has_bench(group):
            continue
        incidents = history.faults_between(group.started_at - aftermath_s(history), line.time)
        if any(incident.fault.kind in {*FATAL_FAULTS, *WORKER_FAULTS, FaultKind.REJECT} for incident in incidents):
            continue
        lasting_s = sum(incident.fault.seconds for incident in incidents)
        if lasting_s <= history.heartbeat_timeout_s / 5 or _is_one_hang_of_host(history, incidents):
            names = ", ".join(incident.fault.kind.value for incident in incidents) or "no fault"
            yield f"{line.node} logs {line.text!r} at {line.time:.1f} s, after {names}"


def _is_one_hang_of_host(history: History, incidents: Sequence[Incident]) -> bool:
    """Has the agent that hosts the store stood still once, and did nothing else last beyond that time?"""
    lasting = [incident for incident in incidents if incident.fault.seconds]
    if history.cluster.store_node is None or len({(incident.time, incident.end) for incident in lasting}) != 1:
        return False
    faults = [incident.fault for incident in lasting]
    is_of_host = all(not fault.node or history.hosts_store(fault.node) for fault in faults)
    return is_of_host and any(fault.kind in (FaultKind.PAUSE, FaultKind.STORE_PAUSE) for fault in faults)


def no_member_is_left_behind(history: History) -> Iterator[str]:
    """A healthy member is in the next round, however long its workers take to stop.

    A suspect may yield its place, and a member may be left over when the job shrinks by a whole ``node_unit``.
    """
    for before, after in pairwise(group for group in history.rounds if group.is_complete):
        incidents = history.faults_between(before.started_at - aftermath_s(history), after.started_at)
        # An empty store knows no member, so one is left out if it misses the last call, or if others fill the round.
        is_full = len(after.nodes) == history.cluster.job.max_nodes
        is_hasty = is_full or history.option("last_call_timeout", 30) < SHUTDOWN_TIMEOUT_S
        is_unknown = is_hasty and any(before.started_at <= loss.time for loss in history.store_losses())
        if is_unknown or any(incident.fault.seconds for incident in incidents):
            continue
        staying = before.nodes.keys() & set(history.healthy_nodes(after.started_at))
        if after.nodes.keys() <= before.nodes.keys() and len(after.nodes) >= history.round_size(len(staying)):
            continue
        if _is_overrun(history, before, after, staying):
            continue
        failures = [incident.fault.node for incident in history.faults_of(WORKER_FAULTS)]
        hangs = len(history.faults_of({FaultKind.HANG_WORKER}))  # The evidence of a hang may blame the wrong node.
        for name in sorted(staying - after.nodes.keys()):
            is_suspect = name in failures and failures.count(name) + hangs > 1
            if not is_suspect:
                yield f"{name} is healthy and in {before}, but not in {after}"


def _is_overrun(history: History, before: Group, after: Group, staying: set[str]) -> bool:
    """Have more nodes come than there were vacant places, and one of them too late to be counted?

    Standbys register anew for each round, so they come late for one that breaks while it starts.
    """
    late = [name for name in after.nodes if history.nodes[name].started_at > before.ended_at - REGISTRATION_S]
    if after.number(ROUND) > before.number(ROUND) + 1:
        late = list(after.nodes)
    is_full = len(staying) < len(after.nodes) == history.cluster.job.max_nodes
    return is_full and bool(set(late) - staying) and bool(history.faults_between(before.started_at, after.started_at))


def recovery_is_prompt(history: History) -> Iterator[str]:
    """After failed workers and lost nodes, the others train again without waiting for a last call.

    A process that ends is noticed at once, and a silent machine by its heartbeat.
    """
    episode: list[Incident] = []
    for index, incident in enumerate(history.incidents):
        if all(incident.time > earlier.end + aftermath_s(history) for earlier in episode):
            episode = []
        episode.append(incident)
        deadline = incident.time + PROMPT_RECOVERY_S + slowest_restart_s(history)
        if len(episode) > 1:
            deadline += 2 * history.heartbeat_timeout_s
        elif incident.fault.kind is FaultKind.POWER_OFF:
            deadline += history.heartbeat_timeout_s
        if history.option("node_unit", 1) > 1:  # A node from the bench is a stranger to the last call.
            deadline += DOUBT_TIMEOUT_S
        ends = (later.time for later in history.incidents[index + 1 :])
        is_judged = deadline < min(history.cluster.now, history.finishing_since, *ends)
        if is_judged and _needs_no_wait(history, episode, deadline) and not _trains(history, incident.time, deadline):
            faults = ", ".join(f"{each.fault.kind.value} {each.fault.node}" for each in episode)
            yield f"no group trains {deadline - incident.time:.0f} s after {faults}"


def _needs_no_wait(history: History, episode: Sequence[Incident], deadline: float) -> bool:
    """Did the job train before, with enough nodes that are still there, a member and the store among them?"""
    began_at = episode[0].time
    groups = [group for group in history.groups if group.connected_at <= began_at <= group.ended_at]
    remaining = history.healthy_nodes(deadline)
    if not groups or history.has_ended or history.store_losses() or any(each.fault.seconds for each in episode):
        return False
    kills = history.faults_of(FATAL_FAULTS - {FaultKind.TERMINATE})
    if history.has_one_port and any(kill.time <= deadline for kill in kills):  # A worker may still have the port.
        return False
    members = groups[-1].nodes.keys()
    if any(node.started_at > began_at - 2 and name not in members for name, node in history.nodes.items()):
        return False
    return len(remaining) >= history.cluster.job.min_nodes and bool(members & set(remaining))


def _trains(history: History, start: float, end: float) -> bool:
    """Does a group begin to train in this span, or train at its end?"""
    return any(
        start < group.connected_at <= end or group.connected_at <= end < group.ended_at for group in history.groups
    )


def lasting_faults_block_nobody(history: History) -> Iterator[str]:
    """A job recovers while its store is slow, and while one node that it can spare is silent or does not act."""
    for incident in history.incidents:
        fault = incident.fault
        is_spare = fault.kind in SILENCING_FAULTS and not history.hosts_store(fault.node)
        if fault.seconds < history.recovery_limit_s or not (is_spare or fault.kind is FaultKind.STORE_SLOW):
            continue
        is_crowded = len(history.healthy_nodes(incident.end)) > 3
        if not is_spare and history.cluster.store_node is not None and (is_crowded or history.has_one_port):
            continue  # On a slow TCPStore, nodes can keep each other from writing, or miss the round with the port.
        others = [other.end for other in history.faults_between(0, incident.end) if other is not incident]
        starts = [node.started_at for node in history.nodes.values() if node.started_at <= incident.end]
        since = max(incident.time, *others, *starts)
        deadline = since + max(history.recovery_limit_s, 0 if is_spare else SLOW_STORE_RECOVERY_S)
        remaining = set(history.healthy_nodes(deadline)) - {fault.node}
        is_judged = deadline < min(incident.end, history.cluster.now, history.finishing_since)
        can_train = len(remaining) >= history.cluster.job.min_nodes and not (
            history.has_ended or history.store_losses()
        )
        if is_judged and can_train and not _trains(history, since, deadline):
            yield f"no group trains for {deadline - since:.0f} s during {fault.kind.value} {fault.node}".rstrip()


def only_simulated(invariant: Invariant) -> Invariant:
    return lambda history: invariant(history) if history.cluster.is_simulated else iter(())


TIMING_POLICIES: Mapping[str, Invariant] = {
    "NoNeedlessRestart": only_simulated(restarts_have_a_reason),
    "NoNeedlessLoss": only_simulated(nobody_is_lost_without_a_reason),
    "NoMemberLeftBehind": only_simulated(no_member_is_left_behind),
    "RecoversPromptly": only_simulated(recovery_is_prompt),
    "LastingFaultsBlockNobody": only_simulated(lasting_faults_block_nobody),
}
