"""What rallypoint promises beyond every rendezvous: the rules of docs/guides/jobs.md, as invariants."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from itertools import combinations, pairwise

from rallypoint.model.job.record import Record
from rallypoint.testing.cluster import FaultKind, Outcome
from rallypoint.testing.costs import COST_POLICIES
from rallypoint.testing.history import (
    EXIT_BARRIER_TIMEOUT_S,
    FATAL_FAULTS,
    GRACE_S,
    REGISTRATION_S,
    RESTARTS,
    ROUND,
    Group,
    History,
)
from rallypoint.testing.invariants import STORE_GRACE_S, Invariant, overdue_recovery
from rallypoint.testing.logs import LOG_POLICIES
from rallypoint.testing.reactions import FAILURES, REACTION_POLICIES, in_retrospect
from rallypoint.testing.simulation import SimulatedCluster
from rallypoint.testing.timing import TIMING_POLICIES
from rallypoint.tla.tools.trace_job import count_versions

PARTITIONS = frozenset({FaultKind.ISOLATE, FaultKind.CUT_PEER, FaultKind.CUT_INBOUND, FaultKind.REJECT})
UNREACHABLE_ADDRESS_S = 20


def job_grows(history: History) -> Iterator[str]:
    """Once the faults have ended, a job that trains admits all healthy nodes that it has room for."""
    members = set(history.cluster.training_nodes())
    if members and members <= set(history.healthy_nodes()):
        yield from overdue_recovery(history)


def round_agrees(history: History) -> Iterator[str]:
    """The workers of a round have the same address of their store, and the same counts of restarts and failures."""
    for group in history.rounds:
        for name in ("MASTER_ADDR", "MASTER_PORT", RESTARTS, FAILURES):
            if len({worker.environment.get(name) for worker in group.workers}) > 1:
                yield f"{group} disagrees on {name}"


def units_are_whole(history: History) -> Iterator[str]:
    """The number of nodes in a round is a multiple of ``node_unit``."""
    for group in history.rounds:
        if group.number("GROUP_WORLD_SIZE") % history.option("node_unit", 1):
            yield f"{group} has an incomplete unit of nodes"


def role_ranks_are_dense(history: History) -> Iterator[str]:
    """The workers of each role have ROLE_RANK 0 to ROLE_WORLD_SIZE - 1."""
    for group in history.rounds:
        roles: dict[str, list[tuple[int, int]]] = {}
        for environment in (worker.environment for worker in group.workers if group.is_complete):
            place = int(environment["ROLE_RANK"]), int(environment["ROLE_WORLD_SIZE"])
            roles.setdefault(environment["ROLE_NAME"], []).append(place)
        if any(sorted(places) != [(rank, len(places)) for rank in range(len(places))] for places in roles.values()):
            yield f"{group} has the roles {roles}"


def ranks_are_stable(history: History) -> Iterator[str]:
    """From one round to the next, nodes keep their ranks. If the job shrinks, they keep their order."""
    for before, after in pairwise(history.rounds):
        if after.number(ROUND) in (0, before.number(ROUND) + 1) and not _may_hide_a_round(history, before, after):
            survivors = sorted(before.nodes.keys() & after.nodes.keys(), key=before.nodes.__getitem__)
            if after.number("GROUP_WORLD_SIZE") < before.number("GROUP_WORLD_SIZE"):
                is_stable = survivors == sorted(survivors, key=after.nodes.__getitem__)
            else:
                is_stable = all(before.nodes[node] == after.nodes[node] for node in survivors)
            if not is_stable:
                yield f"{before} became {after}"


def _may_hide_a_round(history: History, before: Group, after: Group) -> bool:
    """New nodes may have filled a round on an empty store, which a fault has ended before any worker started."""
    relaunches = [node.started_at for name, node in history.nodes.items() if history.hosts_store(name)][1:]
    return any(before.started_at < time and history.faults_between(time, after.started_at) for time in relaunches)


def one_round_runs_at_a_time(history: History) -> Iterator[str]:
    """No two rounds ever have all their workers running."""
    complete = sorted((group for group in history.rounds if group.is_complete), key=lambda group: group.started_at)
    for earlier, later in combinations(complete, 2):
        end = min(earlier.ended_at, later.ended_at, history.cluster.now)
        if later.started_at < end and not _knows_no_round_since(history, later, 0):
            yield f"{earlier} and {later} ran side by side from {later.started_at:.1f} s to {end:.1f} s"


def _knows_no_round_since(history: History, group: Group, since: float) -> bool:
    """The store has lost its data, and none of these agents was a member between that time and the loss."""
    losses = [incident.time for incident in history.store_losses() if incident.time < group.started_at]
    workers = (worker for worker in history.cluster.workers() if worker.node in group.nodes)
    return bool(losses) and not any(since <= worker.started_at < losses[-1] for worker in workers)


def rounds_stay_apart(history: History) -> Iterator[str]:
    """A worker never enters the process group of another round."""
    for group in history.groups:
        rounds = sorted({(worker.node, worker.environment.get(ROUND, "")) for worker in group.workers})
        if len({number for _, number in rounds}) > 1:
            yield f"these nodes, with their rounds, are in one process group: {rounds}"


def ports_are_free(history: History) -> Iterator[str]:
    """A round gets one of the allowed ``ports``, and not the one to which a worker of an earlier round may connect."""
    first, _, last = history.cluster.job.conf.get("ports", "").partition("-")
    for group in history.rounds:
        if first.isdigit() and int(first) and not int(first) <= group.number("MASTER_PORT") <= int(last or first):
            yield f"{group} has the port {group.number('MASTER_PORT')}"
    for earlier, later in combinations(history.rounds, 2):
        old, new = earlier.workers[0], later.workers[0]
        if all(old.environment[name] == new.environment[name] for name in ("MASTER_ADDR", "MASTER_PORT")):
            alive_at = max(worker.ended_at or history.cluster.now for worker in earlier.workers)
            if alive_at > new.started_at and not _knows_no_round_since(history, later, old.started_at):
                yield f"{later} got the port of {earlier} at {new.started_at:.1f} s, while a worker of that still ran"


def only_failures_cost(history: History) -> Iterator[str]:
    """Only failures of workers use up ``--max-restarts``, and no round starts beyond it."""
    allowed = min(history.count_failures(), history.cluster.job.max_restarts)
    for group in history.rounds:
        used = group.number(FAILURES if FAILURES in group.workers[0].environment else RESTARTS)
        if used > allowed:
            yield f"{group} has used up {used} restarts, and {allowed} are justified"


def every_restart_is_counted(history: History) -> Iterator[str]:
    """TORCHELASTIC_RESTART_COUNT starts at 0, and goes up with every round.

    If all nodes are new, and one has started after a fault, they may count as a new job.
    """
    first_fault_at = min((incident.time for incident in history.incidents), default=math.inf)
    for group in history.rounds:
        if group.number(ROUND) == 1 and group.number(RESTARTS):
            yield f"{group} has the restart count {group.number(RESTARTS)}"
    for before, after in pairwise(history.rounds):
        has_late_node = any(first_fault_at <= node.started_at < after.started_at for node in history.nodes.values())
        if FAILURES in after.workers[0].environment and (before.nodes.keys() & after.nodes.keys() or not has_late_node):
            rounds, restarts = (after.number(name) - before.number(name) for name in (ROUND, RESTARTS))
            if rounds != restarts:
                yield f"{before} and {after} are {rounds} rounds apart, and {restarts} restarts"


def healthy_nodes_go_on(history: History) -> Iterator[str]:
    """A node that the test has left alone exits with an error only for a reason that the manual names."""
    for name, node in history.nodes.items():
        if node.has_exited_by_itself and node.exit_code != 0 and not _may_fail(history, name):
            yield f"{name} has exited with {node.exit_code} at {node.exited_at:.1f} s"


def _may_fail(history: History, name: str) -> bool:
    job, exited_at = history.cluster.job, history.nodes[name].exited_at
    restarts_left = job.max_restarts - history.count_failures()
    troubles = [incident.time for incident in history.incidents if incident.time >= history.calm_at]
    troubled_since = min(troubles, default=exited_at) if history.calm_at else 0
    has_timed_out = exited_at - troubled_since >= history.option("join_timeout", 900)
    is_ended_by_host = any(incident.fault.kind is FaultKind.TERMINATE for incident in history.store_losses())
    if restarts_left < 0 or is_ended_by_host or _may_give_up_on_address(history):
        return True
    if _follows_finished_node(history, name):
        return True
    if _has_finished_last_round(history, name) and _is_undisturbed_end(history):
        return False
    return has_timed_out or (restarts_left == 0 and _may_lack_nodes_or_store(history)) or _has_missed_end(history, name)


def _has_finished_last_round(history: History, name: str) -> bool:
    """A round is repeated if a node is lost before it can report that its workers have finished."""
    succeeded = [group for group in history.groups if group.has_succeeded]
    return bool(succeeded) and name in succeeded[-1].nodes


def _follows_finished_node(history: History, name: str) -> bool:
    """A launch on a machine whose node had already finished its part is a different job."""
    node = history.nodes[name]
    finished = (worker for worker in history.cluster.workers() if worker.outcome is Outcome.FINISHED)
    earlier = (worker.node for worker in finished if (worker.ended_at or 0) <= node.started_at)
    return any(history.nodes[other].machine == node.machine for other in earlier)


def _is_undisturbed_end(history: History) -> bool:
    return not any(incident.time >= history.calm_at for incident in history.faults_of(FATAL_FAULTS))


def _may_lack_nodes_or_store(history: History) -> bool:
    """Workers have failed with a lost node, while too few nodes remained or some could not be reached."""
    losses = history.faults_of(FATAL_FAULTS)
    for loss in losses:
        known = set(history.healthy_nodes(loss.time)) & set(history.healthy_nodes(loss.time - REGISTRATION_S))
        known |= {name for group in history.rounds if group.started_at <= loss.time for name in group.nodes}
        if len(known & set(history.healthy_nodes(loss.time))) < history.cluster.job.min_nodes:
            return True
    has_lost_peer = any(worker.outcome is Outcome.LOST_PEER for worker in history.cluster.workers())
    has_failed = has_lost_peer or "hang_timeout" in history.cluster.job.conf
    return bool(history.store_losses()) or (has_failed and any(each.fault.seconds for each in history.incidents))


def _may_give_up_on_address(history: History) -> bool:
    """A node that has never trained takes a lasting partition from rank 0 for a wrong configuration."""
    partitions = [incident for incident in history.faults_of(PARTITIONS) if incident.end >= history.calm_at]
    if sum(incident.fault.seconds for incident in partitions) < UNREACHABLE_ADDRESS_S:
        return False
    trained = {name for group in history.groups for name in group.nodes}
    return any(node.has_exited_by_itself and name not in trained for name, node in history.nodes.items())


def _has_missed_end(history: History, name: str) -> bool:
    """The store has ended with its host, while this node may not have been able to read it."""
    hosts = [(other, node) for other, node in history.nodes.items() if history.hosts_store(other)]
    has_host_exited = any(node.has_exited_by_itself for other, node in hosts if other != name)
    if not (has_host_exited or (history.has_ended and history.store_losses())):
        return False
    if _has_finished_last_round(history, name):
        return False
    is_new = history.nodes[name].started_at > min(history.calm_at, history.finishing_since) - REGISTRATION_S
    own = (worker for worker in history.cluster.workers() if worker.node == name)
    is_still_stopping = any((worker.ended_at or math.inf) > history.finishing_since for worker in own)
    recently = history.calm_at - history.heartbeat_timeout_s
    # The loss of the store lasts until its host is started again.
    was_disturbed = bool(history.faults_between(recently, math.inf)) or any(
        node.started_at > recently for other, node in hosts[1:] if other != name
    )
    return is_new or was_disturbed or (is_still_stopping and name not in history.rounds[-1].nodes)


def nodes_that_must_exit(history: History) -> list[str]:
    """Return the nodes that still run, although the job is to end."""
    if _may_give_up_on_address(history) or _have_only_cut_off_nodes_exited(history):
        return []
    remaining = [name for name, node in history.nodes.items() if node.exit_code is None]
    return [name for name in remaining if not (_has_missed_end(history, name) or _is_next_job(history, name))]


def _have_only_cut_off_nodes_exited(history: History) -> bool:
    """A node that gives up on the store exits alone, and the job may go on without it."""
    exited = [name for name, node in history.nodes.items() if node.has_exited_by_itself]
    if not exited or any(group.has_succeeded for group in history.groups):
        return False
    for last in history.rounds[-1:]:
        failed = (worker for worker in last.workers if worker.outcome is Outcome.FAILED and worker.node not in exited)
        is_reported = any(not _was_cut_off(history, worker.node, (worker.ended_at or 0) + 1) for worker in failed)
        if is_reported and last.number(FAILURES) >= history.cluster.job.max_restarts:
            return False
    return all(_was_cut_off(history, name, history.nodes[name].exited_at) for name in exited)


def _was_cut_off(history: History, name: str, time: float) -> bool:
    """May this node have been unable to use the store shortly before that time?"""
    for _, fault in history.faults_between(time - STORE_GRACE_S, time):
        concerns_node = not fault.node or any(
            each == name or history.hosts_store(each) for each in (fault.node, fault.peer)
        )
        if fault.seconds and fault.kind is not FaultKind.HANG_WORKER and concerns_node:
            return True
    return False


def _is_next_job(history: History, name: str) -> bool:
    """The store's host was started again, and the others have not waited for it."""
    return history.has_ended and history.hosts_store(name) and history.nodes[name].machine != name


def end_limit_s(history: History) -> float:
    """A finished node whose store has ended waits for it as long as for any other outage.

    A node that times out closes nothing, so one that comes back later waits for its own timeout.
    """
    is_store_gone = history.cluster.store_node in history.cluster.exit_codes() or bool(history.store_losses())
    wait_s = max(EXIT_BARRIER_TIMEOUT_S, history.option("join_timeout", 900))
    return history.recovery_limit_s + (wait_s if is_store_gone or _has_missed_timeout(history) else 0)


def _has_missed_timeout(history: History) -> bool:
    timeouts = (line.time for line in history.cluster.logs() if "rendezvous timed out" in line.text)
    return history.has_ended and any(history.faults_between(time - GRACE_S, time) for time in timeouts)


def job_ends(history: History) -> Iterator[str]:
    """When the workers finish, or a node has exited with the job's outcome, all nodes exit."""
    exits = [node.exited_at for node in history.nodes.values() if node.has_exited_by_itself]
    if exits or (history.is_finishing and history.has_enough_nodes()):
        waited_s = history.cluster.now - max(history.quiet_since, min(exits, default=0))
        if waited_s > end_limit_s(history) and (remaining := nodes_that_must_exit(history)):
            yield f"{' '.join(remaining)} still run after {waited_s:.0f} s"


def workers_end_with_their_agent(history: History) -> Iterator[str]:
    """No worker outlives its agent by more than a second."""
    for worker in history.cluster.workers():
        alive_at = history.cluster.now if worker.ended_at is None else worker.ended_at
        if alive_at > history.nodes[worker.node].exited_at + 1 + history.cluster.slack_s:
            yield f"the worker with rank {worker.rank} has outlived {worker.node}"


def no_update_is_lost(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """No two writes of the job's record win the same comparison. It is ``HistoryIsLinear`` of ``JobTrace.tla``."""
    times_sent, successors = count_versions(cluster.record_writes())
    for record, count in successors.items():
        if record != Record() and count > times_sent[record]:  # A store that was lost is empty again.
            yield f"{count} different writes have replaced the record of round {record.round} ({record.phase})"


def nothing_crashes(history: History) -> Iterator[str]:
    """No thread of an agent ends with an error that it did not expect. Only the simulation sees that."""
    yield from history.crashes


POLICIES: Mapping[str, Invariant] = {
    "NoCrash": nothing_crashes,
    "JobGrows": job_grows,
    "RoundAgrees": round_agrees,
    "UnitsWhole": units_are_whole,
    "RoleRanksDense": role_ranks_are_dense,
    "RoundsStayApart": rounds_stay_apart,
    "OneRoundAtATime": one_round_runs_at_a_time,
    "OnlyFailuresCost": only_failures_cost,
    "EveryRestartCounted": every_restart_is_counted,
    "HealthyNodesGoOn": healthy_nodes_go_on,
    "WorkersEndWithAgent": workers_end_with_their_agent,
    "JobEnds": job_ends,
    "NoLostUpdate": in_retrospect(no_update_is_lost),
    **TIMING_POLICIES,
    **REACTION_POLICIES,
    "RanksStable": ranks_are_stable,
    "PortsAreFree": ports_are_free,
    **COST_POLICIES,
    **LOG_POLICIES,
}
