"""The promises that say when a node may exit, and when it must."""

from __future__ import annotations

import math
from collections.abc import Iterator

from rallypoint.testing.agent.invariants import limits
from rallypoint.testing.agent.invariants.history import FAILURES, FATAL_FAULTS, History, end_of, simulated
from rallypoint.testing.agent.invariants.log_lines import Says
from rallypoint.testing.agent.invariants.situations import (
    children_of,
    successes,
)
from rallypoint.testing.cluster import FaultKind, Outcome, Worker
from rallypoint.testing.invariants.definition import Promises, excuse

ENDINGS = Promises()
PARTITIONS = frozenset({FaultKind.ISOLATE, FaultKind.CUT_PEER, FaultKind.CUT_INBOUND, FaultKind.REJECT})


def lifetimes(history: History, name: str) -> list[tuple[float, float]]:
    """Return when each worker of this node, and each process that one has left behind, began and ended."""
    workers = [(worker.started_at, end_of(worker)) for worker in history.workers_of(name)]
    children = children_of(history, name) if simulated(history) else []
    return workers + [(child.began_at, child.ends_at) for child in children]


def own_exits(history: History) -> list[str]:
    return [name for name, node in history.nodes.items() if node.has_exited_by_itself]


def _has_finished_last_round(history: History, name: str) -> bool:
    """A round is repeated if a node is lost before it can report that its workers have finished."""
    return any(name in group.nodes for group in successes(history)[-1:])


def _has_finished_without_a_loss(history: History, name: str) -> bool:
    losses = history.faults_of(FATAL_FAULTS)
    return _has_finished_last_round(history, name) and all(loss.time < history.calm_at for loss in losses)


def _lacks_a_restart(history: History, name: str) -> bool:
    is_last_try = history.count_failures() == history.cluster.job.max_restarts
    return is_last_try and not _has_finished_without_a_loss(history, name)


@excuse("docs/guides/jobs.md#the-five-rules")
def restarts_were_used_up(history: History, name: str) -> bool:
    """A healthy node may fail once the job has had more failures than ``--max-restarts`` allows, because the whole job
    then fails.
    """
    return history.count_failures() > history.cluster.job.max_restarts


@excuse("docs/guides/jobs.md#exit-codes-of-your-script")
def exit_code_was_fatal(history: History, name: str) -> bool:
    """A healthy node may fail after a worker has exited with one of ``fatal_exit_codes``, because that fails the whole
    job.
    """
    return any(history.is_fatal_exit(incident.fault) for incident in history.incidents)


@excuse("model/agent/job/machine/leaving.py")
def store_host_was_terminated(history: History, name: str) -> bool:
    """A healthy node may fail after the store's host got SIGTERM, because the job's state ends with that agent."""
    return any(incident.fault.kind is FaultKind.TERMINATE for incident in history.store_losses())


@excuse("model/agent/job/machine/starting.py")
def rank_0_was_never_reached(history: History, name: str) -> bool:
    """A node that has never trained may give up after partitions of 20 s, because it takes ``MASTER_ADDR`` for
    unreachable.
    """
    partitions = [incident for incident in history.faults_of(PARTITIONS) if incident.end >= history.calm_at]
    if sum(incident.fault.seconds for incident in partitions) < limits.UNREACHABLE_ADDRESS_S:
        return False
    return not set(own_exits(history)) <= {member for group in history.groups for member in group.nodes}


@excuse("docs/guides/jobs.md#reuse-an-id-or-a-port")
def machine_had_finished_its_part(history: History, name: str) -> bool:
    """A node may fail if it starts on a machine whose workers had already finished, because it then counts as a
    different job with the same id.
    """
    node = history.nodes[name]
    finished = (worker for worker in history.cluster.workers() if worker.outcome is Outcome.FINISHED)
    earlier = (worker.node for worker in finished if end_of(worker) <= node.started_at)
    return any(history.nodes[other].machine == node.machine for other in earlier)


@excuse("docs/guides/jobs.md#reuse-an-id-or-a-port")
def node_came_after_the_end(history: History, name: str) -> bool:
    """A node fails if the job has succeeded before the node could reach the store. It may be a new launch with the same
    id, whose script has not run.
    """
    started_at = history.nodes[name].started_at
    delays = (fault.seconds for _, fault in history.faults_between(started_at, started_at + limits.REGISTRATION_S))
    arrived_at = started_at + limits.REGISTRATION_S + history.cluster.slack_s + sum(delays)
    return not history.workers_of(name) and any(group.ended_at <= arrived_at for group in successes(history))


@excuse("docs/guides/jobs.md#what-happens-after-each-event")
def join_timeout_passed(history: History, name: str) -> bool:
    """A node may fail if the job has not trained undisturbed for ``join_timeout``, because no node waits longer for a
    round.
    """
    exited_at = history.nodes[name].exited_at
    troubles = [incident.time for incident in history.incidents if incident.time >= history.calm_at]
    waited_s = exited_at - (min(troubles, default=exited_at) if history.calm_at else 0)
    return waited_s >= history.option("join_timeout", 900) and not _has_finished_without_a_loss(history, name)


@excuse("docs/guides/jobs.md#what-happens-after-each-event")
def too_few_nodes_and_no_restart(history: History, name: str) -> bool:
    """A healthy node may fail if a loss leaves fewer than MIN nodes and no restart is left, because the job then waits
    for no replacement.
    """
    for loss in history.faults_of(FATAL_FAULTS):
        known = set(history.healthy_nodes(loss.time - limits.REGISTRATION_S))
        known |= {member for group in history.rounds if group.started_at <= loss.time for member in group.nodes}
        if len(known & set(history.healthy_nodes(loss.time))) < history.cluster.job.min_nodes:
            return _lacks_a_restart(history, name)
    return False


@excuse("model/agent/job/machine/running.py")
def outage_and_no_restart(history: History, name: str) -> bool:
    """With no restart left, a node may fail if the store is lost or its workers fail during an outage. Without a roll
    call, it cannot tell a lost peer from a failure.
    """
    has_lost_peer = any(worker.outcome is Outcome.LOST_PEER for worker in history.cluster.workers())
    has_failed = has_lost_peer or "hang_timeout" in history.cluster.job.conf
    has_failed_in_outage = has_failed and any(incident.fault.seconds for incident in history.incidents)
    return (has_failed_in_outage or bool(history.store_losses())) and _lacks_a_restart(history, name)


@excuse("docs/guides/jobs.md#a-node-that-misses-the-outcome")
def store_ended_before_it_was_read(history: History, name: str) -> bool:
    """A node may miss the outcome if it is new, disturbed or still stopping when the store's host exits. The outcome
    ends with the store, so the node fails after ``join_timeout``.
    """
    if _has_finished_last_round(history, name):
        return False
    hosts = [(other, node) for other, node in history.nodes.items() if history.hosts_store(other)]
    has_host_exited = any(node.has_exited_by_itself for other, node in hosts if other != name)
    if not (has_host_exited or (history.has_ended and history.store_losses())):
        return False
    is_new = history.nodes[name].started_at > min(history.calm_at, history.finishing_since) - limits.REGISTRATION_S
    is_outsider = any(name not in last.nodes for last in history.rounds[-1:])
    is_stopping = is_outsider and any(end > history.finishing_since for _, end in lifetimes(history, name))
    recently = history.calm_at - history.heartbeat_timeout_s
    was_store_down = any(node.started_at > recently for other, node in hosts[1:] if other != name)
    return is_new or is_stopping or was_store_down or bool(history.faults_between(recently, math.inf))


REASONS_TO_FAIL = (
    restarts_were_used_up,
    exit_code_was_fatal,
    store_host_was_terminated,
    rank_0_was_never_reached,
    machine_had_finished_its_part,
    node_came_after_the_end,
    join_timeout_passed,
    too_few_nodes_and_no_restart,
    outage_and_no_restart,
    store_ended_before_it_was_read,
)


@ENDINGS.add("HealthyNodesGoOn", own_exits, unless=REASONS_TO_FAIL)
def healthy_nodes_go_on(history: History, name: str) -> Iterator[str]:
    """A healthy node exits only with 0."""
    if (node := history.nodes[name]).exit_code != 0:
        yield f"{name} has exited with {node.exit_code} at {node.exited_at:.1f} s"


def workers_of_ended_agents(history: History) -> list[Worker]:
    return [worker for worker in history.cluster.workers() if history.nodes[worker.node].exited_at < math.inf]


def _may_have_died_in_stop(history: History, worker: Worker) -> bool:
    """Was the worker's agent killed alone, after a fault or a newcomer that can end a round?"""
    exited_at, size = history.nodes[worker.node].exited_at, int(worker.environment["GROUP_WORLD_SIZE"])
    faults = [fault for _, fault in history.faults_affecting(worker.started_at, exited_at)]
    deaths = [fault for fault in faults if fault.node == worker.node and fault.kind is FaultKind.KILL_AGENT]
    has_other_fault = any(fault not in deaths and fault.kind is not FaultKind.KILL_GUARD for fault in faults)
    can_grow = history.round_size(sum(start < exited_at for start in history.starts)) > size
    return bool(deaths) and (has_other_fault or can_grow)


@excuse("docs/guides/migration.md#a-guard-process-beside-each-agent")
def job_had_failed(history: History, worker: Worker) -> bool:
    """A worker may outlive an agent that was killed after the job had failed, because no round follows."""
    node = history.nodes[worker.node]
    lines = history.log.find(Says.JOB_FAILURE)
    return not node.has_exited_by_itself and any(it.node == worker.node and it.time <= node.exited_at for it in lines)


@ENDINGS.add("WorkersEndWithAgent", workers_of_ended_agents, unless=[job_had_failed])
def workers_end_with_their_agent(history: History, worker: Worker) -> Iterator[str]:
    """Workers that run when their agent dies end with their children, within a second or with the stop under way."""
    alive_at = history.cluster.now if worker.ended_at is None else worker.ended_at
    stop_s = limits.SHUTDOWN_TIMEOUT_S if _may_have_died_in_stop(history, worker) else 0
    deadline = history.nodes[worker.node].exited_at + stop_s + 1 + history.cluster.slack_s
    if alive_at > deadline:
        yield f"the worker with rank {worker.rank} has outlived {worker.node}"
    was_running = alive_at >= history.nodes[worker.node].exited_at
    for child in children_of(history, worker.node) if history.cluster.is_simulated and was_running else ():
        if child.worker is worker and min(child.ends_at, history.cluster.now) > deadline:
            yield f"a child of the worker with rank {worker.rank} has outlived {worker.node}"


def _was_cut_off(history: History, name: str, time: float) -> bool:
    """May this node have been unable to use the store shortly before that time?"""
    for _, fault in history.faults_between(time - limits.STORE_GRACE_S, time):
        concerns_node = any(each == name or history.hosts_store(each) for each in (fault.node, fault.peer))
        if fault.seconds and fault.kind is not FaultKind.HANG_WORKER and (concerns_node or not fault.node):
            return True
    return False


def _only_cut_off_nodes_exited(history: History) -> bool:
    if not (exited := own_exits(history)) or successes(history):
        return False
    for last in history.rounds[-1:]:
        failed = (worker for worker in last.workers if worker.outcome is Outcome.FAILED and worker.node not in exited)
        is_reported = any(not _was_cut_off(history, worker.node, end_of(worker) + 1) for worker in failed)
        if is_reported and last.number(FAILURES) >= history.cluster.job.max_restarts:
            return False
    return all(_was_cut_off(history, other, history.nodes[other].exited_at) for other in exited)


def _can_finish(history: History) -> bool:
    return history.is_finishing and history.has_enough_nodes()


@excuse("docs/guides/jobs.md#what-happens-after-each-event")
def only_cut_off_nodes_exited(history: History, name: str) -> bool:
    """The other nodes may go on if only nodes without access to the store have exited, because those gave up alone.
    If MIN of them remain, they must still exit once their training is over.
    """
    return name not in own_exits(history) and not _can_finish(history) and _only_cut_off_nodes_exited(history)


@excuse("model/agent/job/machine/starting.py")
def newcomer_gave_up_alone(history: History, name: str) -> bool:
    """The other nodes may go on if a node has exited because it never reached ``MASTER_ADDR``, which does not end the
    job. If MIN of them remain, they must still exit once their training is over.
    """
    return (
        name not in own_exits(history) and not _can_finish(history) and rank_0_was_never_reached.applies(history, name)
    )


def _last_group_began_at(history: History) -> float:
    """Return when the last group of the nodes that have exited began. A later group may be that of a next job."""
    exited = set(own_exits(history))
    return max((group.workers[0].started_at for group in history.groups if exited & group.nodes.keys()), default=0)


@excuse("docs/guides/jobs.md#a-node-that-misses-the-outcome")
def node_has_missed_the_outcome(history: History, name: str) -> bool:
    """A node that was new, disturbed or still stopping may stay after the store's host has exited. The outcome has
    ended with the store, so the node waits for ``join_timeout``.
    """
    since, until = _last_group_began_at(history), history.nodes[name].exited_at
    hosts = (node for other, node in history.nodes.items() if history.hosts_store(other))
    has_outlived_the_store = not history.hosts_store(name) and any(since <= host.exited_at < until for host in hosts)
    return has_outlived_the_store and store_ended_before_it_was_read.applies(history, name)


@excuse("docs/guides/jobs.md#reuse-an-id-or-a-port")
def node_hosts_the_next_job(history: History, name: str) -> bool:
    """A node may stay if it has started on the store's machine after the job's last round began. It has a new, empty
    store, and waits there for the nodes of a next job.
    """
    node = history.nodes[name]
    is_new_host = node.machine != name and history.hosts_store(name)
    return is_new_host and history.has_ended and node.started_at >= _last_group_began_at(history)


@excuse("docs/guides/migration.md#how-workers-are-stopped")
def worker_runs_on(history: History, name: str) -> bool:
    """The members may stay while a worker runs without waiting for a peer, because it could be saving. Without
    ``hang_timeout``, an agent cannot tell it from one that hangs, or from one that waits on plain sockets.
    """
    if not simulated(history) and any(line.node == name for line in history.log.find(Says.JOB_FAILURE)):
        return any(worker.is_running for worker in history.workers_of(name))
    hung = {fault.node for _, fault in history.faults_of({FaultKind.HANG_WORKER})}
    return any(worker.is_running for other in hung for worker in history.workers_of(other))


REASONS_TO_STAY = (
    worker_runs_on,
    newcomer_gave_up_alone,
    only_cut_off_nodes_exited,
    node_has_missed_the_outcome,
    node_hosts_the_next_job,
)


def nodes_that_must_exit(history: History) -> list[str]:
    """Return the nodes that still run, although the job is to end."""
    remaining = [name for name, node in history.nodes.items() if node.exit_code is None]
    return [name for name in remaining if not any(reason.applies(history, name) for reason in REASONS_TO_STAY)]


def end_limit_s(history: History) -> float:
    """A finished node whose store has ended waits for it as long as for any other outage.

    A node that times out closes nothing, so one that comes back later waits for its own timeout.
    """
    is_store_gone = history.cluster.store_node in history.cluster.exit_codes() or bool(history.store_losses())
    timeouts = history.log.find(Says.TIMED_OUT) if history.has_ended else []
    has_missed_timeout = any(history.faults_between(line.time - limits.GRACE_S, line.time) for line in timeouts)
    wait_s = max(limits.EXIT_BARRIER_TIMEOUT_S, history.option("join_timeout", 900))
    return history.recovery_limit_s + (wait_s if is_store_gone or has_missed_timeout else 0)


def _ending_s(history: History) -> float:
    first_exit_at = min((history.nodes[name].exited_at for name in own_exits(history)), default=0)
    return history.cluster.now - max(history.quiet_since, first_exit_at)


def nodes_at_the_end(history: History) -> Iterator[str]:
    """Yield the nodes that have exited, and the others once nobody waits for them any more."""
    if history.has_ended or _can_finish(history):
        yield from own_exits(history)
        if _ending_s(history) > end_limit_s(history) or not nodes_that_must_exit(history):
            yield from (name for name, node in history.nodes.items() if node.exit_code is None)


@ENDINGS.add("JobEnds", nodes_at_the_end, unless=REASONS_TO_STAY)
def job_ends(history: History, name: str) -> Iterator[str]:
    """All nodes exit when the job is over."""
    if history.nodes[name].exit_code is None:
        yield f"{name} still runs after {_ending_s(history):.0f} s"


def late_nodes(history: History) -> Iterator[str]:
    for name, late in list(history.nodes.items())[-1:]:
        is_last = all(node is late or node.exited_at <= late.started_at for node in history.nodes.values())
        if (
            is_last
            and set(own_exits(history)) - {name}
            and late.started_at + limits.PROMPT_EXIT_S < history.cluster.now
        ):
            yield name


@ENDINGS.add("LateNodeExits", late_nodes, when=simulated)
def late_node_exits(history: History, name: str) -> Iterator[str]:
    """On etcd, a node that starts after the job's end fails at once."""
    late = history.nodes[name]
    if late.exited_at > late.started_at + limits.PROMPT_EXIT_S or history.workers_of(name) or late.exit_code == 0:
        yield f"{name} has come after the end of the job, and has not failed at once"
