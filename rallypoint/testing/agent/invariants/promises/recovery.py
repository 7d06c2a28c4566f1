"""The promises that say when a job may restart, and how soon it trains again, whatever faults come together."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from rallypoint.testing.agent.invariants import limits
from rallypoint.testing.agent.invariants.history import (
    CUTS_FROM_STORE,
    DEATHS,
    FATAL_FAULTS,
    ROUND,
    WORKER_FAULTS,
    Group,
    History,
    Incident,
    simulated,
)
from rallypoint.testing.agent.invariants.log_lines import Says, Statement
from rallypoint.testing.agent.invariants.situations import complete_rounds, shared, store_was_lost
from rallypoint.testing.cluster import Fault, FaultKind, Outcome
from rallypoint.testing.invariants.definition import Promises, excuse

TIMING = Promises()
SILENCING_FAULTS = frozenset({FaultKind.PAUSE, FaultKind.BLOCK, FaultKind.ISOLATE})
STORE_OUTAGES = frozenset({FaultKind.STORE_PAUSE, FaultKind.STORE_RESTART, FaultKind.STORE_FULL})
LASTING_FAULTS_OF_WORKERS = frozenset({FaultKind.SAVE, FaultKind.HANG_WORKER})
LOCAL_FAULTS = frozenset({FaultKind.BLOCK, FaultKind.CUT_PEER, FaultKind.REJECT_LIVENESS})
"""Even on the store's host, these leave the store within reach of all nodes that they do not name."""


class Training:
    """A group, and the faults that may have affected it up to some time."""

    def __init__(self, history: History, group: Group, until: float) -> None:
        self.group = group
        self.until = until
        self.incidents = history.faults_affecting(group.started_at, until)
        concerned = {"", *group.nodes, *filter(history.hosts_store, history.nodes)}
        self.own = [incident for incident in self.incidents if incident.fault.node in concerned]
        """Those of its members and of the store."""
        self.lasting = [each for each in self.own if each.fault.seconds and each.fault.kind not in WORKER_FAULTS]

    def describe_faults(self) -> str:
        return ", ".join(incident.fault.kind.value for incident in self.incidents) or "no fault"


@shared
def ended_trainings(history: History) -> list[Training]:
    return [Training(history, group, group.ended_at) for group in history.groups if group.ended_at < math.inf]


def _has_kind(incidents: Iterable[Incident], *kinds: FaultKind) -> bool:
    return any(incident.fault.kind in kinds for incident in incidents)


def _is_one_hang_of_host(history: History, incidents: Sequence[Incident]) -> bool:
    """Has the agent that hosts the store stood still once, and did nothing else last beyond that time?"""
    lasting = [incident for incident in incidents if incident.fault.seconds]
    if history.cluster.store_node is None or len({(incident.time, incident.end) for incident in lasting}) != 1:
        return False
    is_of_host = all(not fault.node or history.hosts_store(fault.node) for _, fault in lasting)
    return is_of_host and _has_kind(lasting, FaultKind.PAUSE, FaultKind.STORE_PAUSE)


def _faults_holding_up(history: History, nodes: Collection[str], start: float, end: float) -> list[Incident]:
    """Return the lasting faults of these nodes, of the store and of its host, that can still have effects by then."""

    def is_concerned(name: str) -> bool:
        return name in nodes or history.hosts_store(name)

    incidents = history.faults_between(start - 2 * history.heartbeat_timeout_s, end)
    lasting = [each for each in incidents if each.fault.seconds and each.fault.kind not in LASTING_FAULTS_OF_WORKERS]
    return [it for it in lasting if it.fault.kind.is_of_store or any(map(is_concerned, (it.fault.node, it.fault.peer)))]


def _can_cost_a_heartbeat(history: History, incidents: Iterable[Incident]) -> bool:
    return sum(incident.fault.seconds for incident in incidents) > history.heartbeat_timeout_s / 5


def _silence(history: History, training: Training) -> Fault | None:
    """Return the first lasting fault that can cost a heartbeat."""
    for _, fault in training.lasting:
        is_harmless = fault.kind in (FaultKind.STORE_SLOW, FaultKind.REJECT_LIVENESS)
        if fault.seconds > history.heartbeat_timeout_s / 5 and not is_harmless:
            return fault
    return None


@excuse("docs/guides/jobs.md#the-five-rules")
def job_could_grow(history: History, training: Training) -> bool:
    """Workers may be stopped if the job has room for a further node, because admitting it takes a new round."""
    lost = (fault.node for _, fault in training.incidents if fault.kind in FATAL_FAULTS)
    candidates = {*training.group.nodes, *history.healthy_nodes(training.until), *lost}
    return history.round_size(len(candidates)) > len(training.group.nodes)


@excuse("docs/guides/jobs.md#the-five-rules")
def member_was_lost(history: History, training: Training) -> bool:
    """Workers may be stopped after a member or the store's host was killed, terminated or found unhealthy, because the
    round lacks that node.
    """
    return _has_kind(training.own, *FATAL_FAULTS)


@excuse("docs/guides/jobs.md#the-five-rules")
def worker_failed(history: History, training: Training) -> bool:
    """Workers may be stopped after one of them has failed or hung, because all workers restart together."""
    started_at = min(worker.started_at for worker in training.group.workers)
    return _has_kind((incident for incident in training.incidents if incident.end >= started_at), *WORKER_FAULTS)


@excuse("model/agent/job/machine/running.py")
def outages_added_up(history: History, training: Training) -> bool:
    """Workers may be stopped after several lasting faults in close succession, because the agent counts them as one
    longer outage.
    """
    outages = {(time, fault.kind, fault.seconds) for time, fault in training.lasting}
    return len(outages) > 1 and not _is_one_hang_of_host(history, training.lasting)


@excuse("model/agent/job/machine/regrouping.py")
def members_joined_again_on_a_slow_store(history: History, training: Training) -> bool:
    """Workers may be stopped if the store is slow while ``node_unit`` leaves a node over. The members join again for
    that node, and one of them may be too late.
    """
    return _has_kind(training.lasting, FaultKind.STORE_SLOW) and history.has_bench(training.group)


@excuse("model/agent/job/machine/probing.py")
def member_was_refused_and_silent(history: History, training: Training) -> bool:
    """A member may count as lost if a firewall refuses all its connections, or its liveness connection while it cannot
    answer through the store. It then looks like a killed agent.
    """
    refusals = [each for each in training.lasting if each.fault.kind is FaultKind.REJECT_LIVENESS]
    return _has_kind(training.lasting, FaultKind.REJECT) or any(
        other.fault.node in ("", refusal.fault.node, history.cluster.store_node)
        for refusal in refusals
        for other in training.lasting
        if other not in refusals and refusal.time <= other.end and other.time <= refusal.end
    )


@excuse("docs/guides/jobs.md#what-happens-after-each-event")
def outage_was_long(history: History, training: Training) -> bool:
    """Workers may be stopped if a fault lasts nearly as long as the grace period or ``outage_timeout``, because these
    limit how long workers go on.
    """
    limit_s = min(limits.GRACE_S, history.outage_timeout_s) - 2 * history.heartbeat_timeout_s
    return (fault := _silence(history, training)) is not None and fault.seconds > limit_s


@excuse("docs/guides/jobs.md#what-happens-after-each-event")
def silent_member_could_be_spared(history: History, training: Training) -> bool:
    """Workers may be stopped if a member is paused or cut off and MIN nodes remain without it. The others cannot tell
    it from a dead node, and need not wait for it.
    """
    fault, members = _silence(history, training), training.group.nodes.keys()
    if fault is None or fault.kind in STORE_OUTAGES or _is_one_hang_of_host(history, training.lasting):
        return False
    # On a TCPStore, heartbeats queue behind a late reply. On etcd they take another connection.
    tolerated_delay_s = history.heartbeat_timeout_s / (1 if history.cluster.store_node is None else 2)
    if fault.kind is FaultKind.DELAY_REPLY and fault.seconds < tolerated_delay_s:
        return False
    recent = history.faults_between(training.until - history.heartbeat_timeout_s, training.until)
    dead_with_heartbeat = (each.fault.node for each in recent if each.fault.kind in DEATHS)
    departures = (each for each in recent if each.fault.kind is FaultKind.TERMINATE)
    gone_since_roll_call = (each.fault.node for each in departures if each.time > training.until - limits.LATE_POLL_S)
    standbys = len({*history.healthy_nodes(training.until), *dead_with_heartbeat, *gone_since_roll_call} - members)
    silent = {incident.fault.node for incident in training.lasting}
    is_of_host = any(map(history.hosts_store, silent))
    if is_of_host and fault.kind in CUTS_FROM_STORE:
        # Only the host itself still reaches the store. Afterwards, a standby may be back before a member.
        return history.cluster.job.min_nodes == 1 or standbys > 0
    unaffected = len(members - silent) + (fault.kind is FaultKind.CUT_PEER and is_of_host)
    return unaffected + standbys >= history.cluster.job.min_nodes


REASONS_TO_RESTART = (
    worker_failed,
    member_was_lost,
    job_could_grow,
    outages_added_up,
    members_joined_again_on_a_slow_store,
    member_was_refused_and_silent,
    outage_was_long,
    silent_member_could_be_spared,
)


@TIMING.add("NoNeedlessRestart", ended_trainings, unless=REASONS_TO_RESTART, when=simulated)
def restarts_have_a_reason(history: History, training: Training) -> Iterator[str]:
    """Only a failure, changed membership or a long outage stops workers."""
    if training.group.ended_by.outcome in (Outcome.STOPPED, Outcome.LOST_PEER):
        yield f"{training.group} was stopped at {training.until:.1f} s, after {training.describe_faults()}"


def _logged_losses(history: History, group: Group) -> list[Statement]:
    """Members that find each other again restart nobody, so only their log shows that they had lost each other."""
    return [line for line in history.log.find(Says.LOSS) if line.node in group.nodes and group.trains_at(line.time)]


def trainings_without_a_loss(history: History) -> list[Training]:
    """Each group is looked at whenever a member logs a loss, and at its end."""
    found = [Training(history, group, line.time) for group in history.groups for line in _logged_losses(history, group)]
    found += ended_trainings(history)
    return [training for training in found if not _has_kind(training.incidents, *FATAL_FAULTS, *WORKER_FAULTS)]


@excuse("model/agent/job/machine/regrouping.py")
def members_joined_again(history: History, training: Training) -> bool:
    """Members may lose sight of each other, and send more requests, if ``node_unit`` leaves a node over. They join
    again for that node while their workers go on.
    """
    group = training.group
    outsiders = (node for name, node in history.nodes.items() if name not in group.nodes)
    since = group.started_at - history.aftermath_s
    return history.has_bench(group) and any(
        it.started_at <= training.until and since < it.exited_at for it in outsiders
    )


@excuse("docs/guides/jobs.md#the-heartbeat-timeout")
def node_was_silent(history: History, training: Training) -> bool:
    """A member may count as lost within two heartbeat timeouts of a fault that has kept a member from the store,
    because the others cannot tell it from a dead node. Such faults must add up to more than a fifth of that timeout.
    A slow store alone, or one hang of the store's host, is no excuse.
    """
    since = training.until
    for incident in reversed(
        training.lasting
    ):  # Even a harmless fault delays the members' return after an earlier one.
        if incident.end >= since - 2 * history.heartbeat_timeout_s:
            since = min(since, incident.time)
    recent = _faults_holding_up(history, training.group.nodes, since, training.until)
    silences = [incident for incident in recent if not _leaves_heartbeats_alone(incident.fault)]
    is_only_slow = all(incident.fault.kind is FaultKind.STORE_SLOW for incident in silences)
    is_harmless = is_only_slow or _is_one_hang_of_host(history, silences)
    return _has_kind(silences, FaultKind.REJECT) or (_can_cost_a_heartbeat(history, silences) and not is_harmless)


def _leaves_heartbeats_alone(fault: Fault) -> bool:
    is_short_block = fault.kind is FaultKind.BLOCK and fault.seconds < limits.SHUTDOWN_TIMEOUT_S
    return is_short_block or fault.kind is FaultKind.REJECT_LIVENESS


REASONS_TO_BE_LOST = members_joined_again, node_was_silent, member_was_refused_and_silent


@TIMING.add("NoNeedlessLoss", trainings_without_a_loss, unless=REASONS_TO_BE_LOST, when=simulated)
def nobody_is_lost_without_a_reason(history: History, training: Training) -> Iterator[str]:
    """No member counts as lost after a short fault."""
    for line in _logged_losses(history, training.group):
        if line.time == training.until:
            yield f"{line.node} logs {line.text!r} at {line.time:.1f} s, after {training.describe_faults()}"


class Survivor(NamedTuple):
    """A member of one round that is healthy when the next one starts."""

    name: str
    before: Group
    after: Group
    all_survivors: frozenset[str]


def survivors(history: History) -> Iterator[Survivor]:
    for before, after in pairwise(complete_rounds(history)):
        names = frozenset(history.healthy_nodes(after.started_at)).intersection(before.nodes)
        yield from (Survivor(name, before, after, names) for name in sorted(names))


def _was_held_up(history: History, name: str, member: Survivor) -> bool:
    """Can this node have looked lost between the member's two rounds?"""
    end = member.after.started_at
    recent = _faults_holding_up(history, [name], min(member.before.ended_at, end), end)
    incidents = [it for it in recent if name in (it.fault.node, it.fault.peer) or it.fault.kind not in LOCAL_FAULTS]
    is_refused = _has_kind(incidents, FaultKind.REJECT, FaultKind.REJECT_LIVENESS)
    return is_refused or _can_cost_a_heartbeat(history, incidents)


@excuse("docs/guides/jobs.md#the-heartbeat-timeout")
def nodes_were_held_up(history: History, member: Survivor) -> bool:
    """A member may miss the next round if it was held up or kept from the store around the restart, because it then
    looks like a dead node. That takes a refused connection, or faults of more than a fifth of the heartbeat timeout.
    """
    return _was_held_up(history, member.name, member)


@excuse("model/core/waiting.py")
def empty_store_knew_no_members(history: History, member: Survivor) -> bool:
    """A member may miss the next round after the store was lost, if that round is full or its last call is short. The
    new store does not know whom to wait for.
    """
    is_full = len(member.after.nodes) == history.cluster.job.max_nodes
    is_hasty = is_full or history.last_call_s < limits.SHUTDOWN_TIMEOUT_S
    return is_hasty and any(member.before.started_at <= loss.time for loss in history.store_losses())


@excuse("docs/guides/jobs.md#nodes-that-node_unit-leaves-over")
def unit_was_incomplete(history: History, member: Survivor) -> bool:
    """A member may become a standby if the remaining members do not fill whole units, because a round's size is a
    multiple of ``node_unit``.
    """
    _, before, after, healthy = member
    staying = {name for name in healthy if name in after.nodes or not _was_held_up(history, name, member)}
    has_no_room = after.nodes.keys() <= before.nodes.keys() and len(after.nodes) >= history.round_size(len(staying))
    return has_no_room and not staying <= after.nodes.keys()


@excuse("model/agent/job/admission.py")
def several_nodes_came_for_one_place(history: History, member: Survivor) -> bool:
    """A member may be displaced if a place is vacant and new nodes arrive during the restart, because the rendezvous
    admits whoever comes first. Standbys register anew for each round, so they also count as new if a round breaks while
    it starts.
    """
    _, before, after, staying = member
    late = {name for name in after.nodes if history.nodes[name].started_at > before.ended_at - limits.REGISTRATION_S}
    if after.number(ROUND) > before.number(ROUND) + 1:
        late = set(after.nodes)
    is_full = len(staying) < len(after.nodes) == history.cluster.job.max_nodes
    return is_full and bool(late - staying) and bool(history.faults_between(before.started_at, after.started_at))


@excuse("docs/guides/jobs.md#nodes-that-keep-failing")
def member_failed_twice(history: History, member: Survivor) -> bool:
    """A member may be left out right after its workers have failed for a second time, because it then gives its place
    to a standby. A hang on another node counts as one of the two, since its evidence may blame the wrong node.
    """
    name, before, after, _ = member
    failures = [incident for incident in history.faults_of(WORKER_FAULTS) if incident.time <= after.started_at]
    blamed = [it for it in failures if it.fault.node == name or it.fault.kind is FaultKind.HANG_WORKER]
    is_recent = any(it.end >= worker.started_at for it in blamed for worker in before.workers)
    return len(blamed) > 1 and is_recent and any(it.fault.node == name for it in blamed)


REASONS_TO_LEAVE_OUT = (
    nodes_were_held_up,
    empty_store_knew_no_members,
    unit_was_incomplete,
    several_nodes_came_for_one_place,
    member_failed_twice,
)


@TIMING.add("NoMemberLeftBehind", survivors, unless=REASONS_TO_LEAVE_OUT, when=simulated, once=True)
def no_member_is_left_behind(history: History, member: Survivor) -> Iterator[str]:
    """A healthy member is in the next round."""
    if member.name not in member.after.nodes:
        yield f"{member.name} is healthy and in {member.before}, but not in {member.after}"


class Recovery(NamedTuple):
    """Faults after which a group has to train in time."""

    incidents: tuple[Incident, ...]
    since: float
    deadline: float

    def __str__(self) -> str:
        return ", ".join(f"{fault.kind.value} {fault.node}".rstrip() for _, fault in self.incidents)


def has_recovered(history: History, recovery: Recovery) -> bool:
    _, start, end = recovery
    return any(start < group.connected_at <= end or group.trains_at(end) for group in history.groups)


@excuse("docs/guides/jobs.md#what-happens-after-each-event")
def too_few_nodes_remained(history: History, recovery: Recovery) -> bool:
    """A job need not recover while fewer than MIN nodes can take part, because no round is that small."""
    silent = {fault.node for _, fault in recovery.incidents if fault.seconds}
    return len(set(history.healthy_nodes(recovery.deadline)) - silent) < history.cluster.job.min_nodes


def long_faults(history: History) -> Iterator[Recovery]:
    """The store is slow, or a node that does not host it is silent, for longer than any wait."""
    for incident in [] if history.has_ended else history.faults_of({*SILENCING_FAULTS, FaultKind.STORE_SLOW}):
        others = [other.end for other in history.faults_between(0, incident.end) if other is not incident]
        since = max([incident.time, *others, *(start for start in history.starts if start <= incident.end)])
        slow_s = limits.SLOW_STORE_RECOVERY_S if incident.fault.kind is FaultKind.STORE_SLOW else 0
        deadline = since + max(history.recovery_limit_s, slow_s)
        is_due = deadline < min(incident.end, history.cluster.now, history.finishing_since)
        if is_due and not history.hosts_store(incident.fault.node):
            yield Recovery((incident,), since, deadline)


@excuse("model/dynamic/heartbeats.py")
def slow_host_was_crowded(history: History, recovery: Recovery) -> bool:
    """A job may wait for a slow TCPStore if it has more than three nodes or a single port. The nodes can keep each
    other from writing, or miss the round that has the port.
    """
    is_slow_host = _has_kind(recovery.incidents, FaultKind.STORE_SLOW) and history.cluster.store_node is not None
    return is_slow_host and (len(history.healthy_nodes(recovery.incidents[0].end)) > 3 or history.has_one_port)


REASONS_TO_BLOCK = store_was_lost, too_few_nodes_remained, slow_host_was_crowded


@TIMING.add("LastingFaultsBlockNobody", long_faults, unless=REASONS_TO_BLOCK, when=simulated)
def lasting_faults_block_nobody(history: History, recovery: Recovery) -> Iterator[str]:
    """A job recovers despite a slow store or stuck node."""
    if not has_recovered(history, recovery):
        yield f"no group trains for {recovery.deadline - recovery.since:.0f} s during {recovery}"
