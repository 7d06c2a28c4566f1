"""The policies that say exactly how a job reacts to one event while nothing else happens to it.

They follow the tables of docs/guides/jobs.md. Like those of ``timing.py``, they are checked under simulation alone.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import pairwise
from typing import NamedTuple

from rallypoint.testing.cluster import FaultKind, Outcome, Worker
from rallypoint.testing.history import FATAL_FAULTS, REGISTRATION_S, ROUND, SHUTDOWN_TIMEOUT_S, Group, History, Incident
from rallypoint.testing.invariants import Invariant
from rallypoint.testing.simulation import SimulatedCluster
from rallypoint.testing.timing import DOUBT_TIMEOUT_S, PROMPT_RECOVERY_S, aftermath_s, only_simulated, slowest_restart_s

FAILURES = "RALLYPOINT_FAILURE_COUNT"
PROMPT_EXIT_S = 2.5
"""From the end of a job's last worker to the exit of its last node."""
STORE_LINGER_S = 5.0
"""How much longer the host of a store waits for a node that seems to live."""
TRACEBACK_WAIT_S = 1.5
EVIDENCE_WAIT_S = 2.0
START_UP_S = 1.0
"""By then, simulated workers have done the collectives that ``hang_timeout`` takes for their start-up."""


class Reaction(NamedTuple):
    """A fault that has struck a member of a group that trained, and what followed before anything else happened."""

    incident: Incident
    before: Group
    standbys: set[str]
    """The other nodes that the job knew of."""
    until: float
    """When something else happened, or the present."""
    after: Group | None
    """The next round, if it has started by then."""


def in_retrospect(policy: Callable[[History, SimulatedCluster], Iterator[str]]) -> Invariant:
    """Check a policy that looks back on a whole simulated job only at its end. That saves time."""

    def check(history: History) -> Iterator[str]:
        if isinstance(history.cluster, SimulatedCluster) and (history.has_ended or history.is_finishing):
            yield from policy(history, history.cluster)

    return check


def next_event(history: History, time: float, besides: Incident | None = None) -> float:
    """Return when the test next did something to the job, or the present."""
    times = [incident.time for incident in history.incidents if incident is not besides]
    times += [node.started_at for node in history.nodes.values() if node.started_at != time]
    return min(each for each in (*times, history.finishing_since, history.cluster.now) if each >= time)


def is_undisturbed(history: History, time: float, besides: Incident | None = None) -> bool:
    """Have all faults up to this time passed? A failure or a loss has once it has ended a round and another trains."""
    for incident in history.faults_between(time - aftermath_s(history), time):
        fault = incident.fault
        if incident is besides or fault.kind is FaultKind.KILL_GUARD:
            continue
        is_lost = fault.kind in FATAL_FAULTS and not history.hosts_store(fault.node)
        rounds = [group for group in history.rounds if group.started_at <= time and group.is_complete]
        earlier = [group for group in rounds if group.started_at <= incident.time]
        was_member = bool(earlier) and fault.node in earlier[-1].nodes
        has_recovered = any(
            incident.time < group.workers[0].started_at <= group.connected_at <= time for group in rounds
        )
        if not (has_recovered and (fault.kind is FaultKind.FAIL_WORKER or (is_lost and was_member))):
            return False
        if is_lost and fault.node in rounds[-1].nodes:
            return False
        has_witness = any(history.nodes[name].started_at < incident.time for name in rounds[-1].nodes)
        if is_lost and not has_witness and time < incident.time + history.heartbeat_timeout_s:
            return False  # Nobody has evicted the node, so it still has its heartbeat.
    return True


def reactions(history: History, kinds: Collection[FaultKind]) -> Iterator[Reaction]:
    for incident in history.faults_of(kinds):
        time = incident.time
        before = next((group for group in history.groups if group.connected_at <= time <= group.ended_at), None)
        if before is None or incident.fault.node not in before.nodes or time >= history.finishing_since:
            continue
        outsiders = set(history.healthy_nodes(time)) - before.nodes.keys()
        could_grow = history.round_size(len(before.nodes) + len(outsiders)) > len(before.nodes)
        if could_grow or not is_undisturbed(history, time, incident):
            continue
        until = next_event(history, time, incident)
        after = next(
            (group for group in history.rounds if group.is_complete and time < group.started_at <= until), None
        )
        yield Reaction(incident, before, outsiders & set(history.healthy_nodes(time - REGISTRATION_S)), until, after)


def failure_uses_a_restart(history: History) -> Iterator[str]:
    """A worker that fails uses up a restart. With none left, no round follows."""
    for _, before, _, _, after in reactions(history, {FaultKind.FAIL_WORKER}):
        if after and FAILURES in after.workers[0].environment and after.number(FAILURES) <= before.number(FAILURES):
            yield f"a worker of {before} has failed, and {after} has used up no further restart"


def log_names_the_failed_worker(history: History) -> Iterator[str]:
    """Every node of the next round says which worker has caused the failure. If the job fails, every member does."""
    for incident, before, _, until, after in reactions(history, {FaultKind.FAIL_WORKER}):
        ended = (worker for worker in before.workers if worker.ended_at == incident.time)
        failed = [worker.rank for worker in ended if worker.outcome is Outcome.FAILED]
        names = after.nodes if after else [name for name in before.nodes if history.nodes[name].exited_at < until]
        if failed and names:
            pattern = re.compile(rf"failed on .*\brank {failed[0]}\b")
            lines = (line for line in history.cluster.logs() if incident.time <= line.time <= until)
            if silent := set(names) - {line.node for line in lines if pattern.search(line.text)}:
                yield f"rank {failed[0]} of {before} has failed, and the log of {min(silent)} does not say so"


def repeated_failure_yields(history: History) -> Iterator[str]:
    """A node that causes a failure in two rounds in a row gives its place to a standby."""
    for first, (incident, before, standbys, _, after) in pairwise(reactions(history, {FaultKind.FAIL_WORKER})):
        name = incident.fault.node
        is_repeated = name == first.incident.fault.node and before.number(ROUND) == first.before.number(ROUND) + 1
        if is_repeated and standbys and after and name in after.nodes:
            yield f"{name} has caused two failures in a row, and is in {after} although {min(standbys)} waits"


def leaving_node_stops_first(history: History) -> Iterator[str]:
    """A node that gets a signal stops its workers, and exits with an error. The others keep theirs until then."""
    for incident, before, _, until, _ in reactions(history, {FaultKind.TERMINATE}):
        name, node = incident.fault.node, history.nodes[incident.fault.node]
        own_end = max(worker.ended_at or math.inf for worker in before.workers if worker.node == name)
        for worker in before.workers:
            is_stopped = worker.node != name and worker.outcome is Outcome.STOPPED
            handler_s = history.nodes[worker.node].spec.stop_s or math.inf  # A worker with a handler gets the signal.
            if is_stopped and (worker.ended_at or math.inf) < min(own_end, until, incident.time + handler_s):
                yield f"the worker with rank {worker.rank} was stopped before those of {name}, which leaves"
        deadline = incident.time + node.spec.stop_s + PROMPT_EXIT_S
        if deadline < min(until, own_end if history.hosts_store(name) else node.exited_at) or node.exit_code == 0:
            yield f"{name} has not ended with an error {deadline - incident.time:g} s after its signal"


def waiting_node_obeys_its_signal(history: History) -> Iterator[str]:
    """A node that has no workers, and hosts no store, exits at once when it gets a signal."""
    for incident in history.faults_of({FaultKind.TERMINATE}):
        name, deadline = incident.fault.node, incident.time + PROMPT_EXIT_S
        own = (worker for worker in history.cluster.workers() if worker.node == name)
        is_waiting = all((worker.ended_at or math.inf) < incident.time for worker in own)
        others = history.faults_between(incident.time - aftermath_s(history), deadline)
        is_plain = not (history.store_losses() or any(other.fault.seconds for other in others))
        is_judged = is_waiting and is_plain and deadline < history.finishing_since
        if is_judged and deadline < min(history.cluster.now, history.nodes[name].exited_at):
            yield f"{name} has no workers, and still runs {PROMPT_EXIT_S:g} s after its signal"


def hung_worker_is_killed(history: History) -> Iterator[str]:
    """Once its peers have given up, a hung worker is named and ended. One with a handler gets the whole timeout."""
    for incident, before, _, until, _ in reactions(history, {FaultKind.HANG_WORKER}):
        deadline = before.ended_at + EVIDENCE_WAIT_S + PROMPT_RECOVERY_S
        if before.connected_at + START_UP_S < incident.time and deadline < until:
            hung = [worker for worker in before.workers if worker.node == incident.fault.node][-1]
            lines = (line for line in history.cluster.logs() if incident.time <= line.time <= deadline)
            is_named = any(line.text.startswith(f"the stacks of rank {hung.rank}:") for line in lines)
            if history.nodes[hung.node].spec.stop_s:
                deadline += SHUTDOWN_TIMEOUT_S
            if not is_named or min(hung.ended_at or math.inf, until) > deadline:
                yield f"rank {hung.rank} of {before} has hung, and was not named and killed by {deadline:.1f} s"


def repeated_loss_uses_a_restart(history: History) -> Iterator[str]:
    """When a machine has lost three members within 15 minutes, its return uses up a restart."""
    losses: dict[tuple[str, int], list[float]] = {}
    for incident, before, _, _, _ in reactions(history, {FaultKind.KILL, FaultKind.KILL_AGENT}):
        machine = history.nodes[incident.fault.node].machine
        times = losses.setdefault((machine, before.first_round), [])
        times.append(incident.time)
        if len(times) >= 3 and incident.time - times[-3] < 600 and not history.store_losses():
            for group in history.rounds:
                is_back = group.started_at > incident.time and any(
                    history.nodes[name].machine == machine for name in group.nodes
                )
                is_same_job = group.first_round == before.first_round
                if is_back and is_same_job and group.number(FAILURES) <= before.number(FAILURES):
                    yield f"the machine of {machine} was lost three times, and {group} has used up no restart"


def late_node_exits(history: History) -> Iterator[str]:
    """A node that starts when all others have exited learns the job's outcome from etcd, and starts no workers."""
    if not history.has_ended:
        return
    *earlier, (name, late) = history.nodes.items()
    deadline = late.started_at + PROMPT_EXIT_S
    if earlier and all(node.exited_at <= late.started_at for _, node in earlier) and deadline < history.cluster.now:
        outcomes = {node.exit_code for _, node in earlier if node.has_exited_by_itself}
        has_workers = any(worker.node == name for worker in history.cluster.workers())
        if outcomes and (has_workers or late.exited_at > deadline or late.exit_code not in outcomes):
            yield f"{name} has come after the end of the job, and has not exited at once with its outcome"


def hang_is_noticed(history: History) -> Iterator[str]:
    """With ``hang_timeout``, a hung worker ends its round after that time."""
    timeout_s = history.option("hang_timeout", math.inf)
    for incident, before, _, until, _ in reactions(history, {FaultKind.HANG_WORKER}):
        deadline = incident.time + timeout_s + 2 * PROMPT_RECOVERY_S
        if before.connected_at + START_UP_S < incident.time and deadline < min(until, before.ended_at):
            yield f"{before} still runs {deadline - incident.time:g} s after a worker of it began to hang"


def first_round_is_in_order(history: History) -> Iterator[str]:
    """The first round has its nodes in the order of their names. If it is not full, it has waited for the last call."""
    first, job = next((group for group in history.rounds if group.is_complete), None), history.cluster.job
    if first is None or history.faults_between(0, first.started_at):
        return
    members = [name for name in history.nodes if name in first.nodes]  # Simulated machines are named as they start.
    if members != sorted(members, key=first.nodes.__getitem__) or first.number(ROUND) > 1:
        yield f"the job has begun with {first}"
    starts = [node.started_at for node in history.nodes.values() if node.started_at < first.started_at]
    waited_s = first.started_at - starts[min(job.min_nodes, len(starts)) - 1]
    if len(starts) < job.max_nodes and waited_s < history.option("last_call_timeout", 30):
        yield f"{first} has started {waited_s:.1f} s after enough nodes were there, before the end of the last call"


def new_nodes_train_promptly(history: History) -> Iterator[str]:
    """New nodes train at once if they fill the job or join a running one, and otherwise after the last call."""
    job = history.cluster.job
    for started_at in {node.started_at for node in history.nodes.values()}:
        size = history.round_size(len(history.healthy_nodes(started_at)))
        is_running = any(group.connected_at <= started_at < group.ended_at for group in history.groups)
        if size < job.min_nodes or not (is_running or not history.faults_between(0, started_at)):
            continue
        deadline = started_at + PROMPT_RECOVERY_S + slowest_restart_s(history)
        if not is_running and (size < job.max_nodes or len({node.started_at for node in history.nodes.values()}) > 1):
            deadline += history.option("last_call_timeout", 30) + slowest_restart_s(history)
        if is_running and history.option("node_unit", 1) > 1:  # The members may be regrouping for an earlier node.
            deadline += DOUBT_TIMEOUT_S
        if deadline >= next_event(history, started_at) or started_at >= history.finishing_since:
            continue
        sizes = [len(group.nodes) for group in history.groups if group.connected_at <= deadline < group.ended_at]
        are_all_there = history.healthy_nodes(deadline) == history.healthy_nodes(started_at)
        if sizes != [size] and are_all_there and is_undisturbed(history, started_at) and not history.has_ended:
            yield f"no group of {size} nodes trains {deadline - started_at:g} s after they were all started"


def job_ends_promptly(history: History) -> Iterator[str]:
    """All nodes exit at once when the workers have finished, or when one has failed with no restart left."""
    ends = []
    for group in history.groups:
        if group.has_succeeded and is_undisturbed(history, group.ended_at):
            ended_at = max(worker.ended_at or 0 for worker in group.workers)
            ends.append((group, group.ended_at, ended_at + PROMPT_EXIT_S, next_event(history, group.ended_at)))
    for incident, before, _, until, _ in reactions(history, {FaultKind.FAIL_WORKER}):
        if before.number(FAILURES) >= history.cluster.job.max_restarts:
            waits_s = PROMPT_RECOVERY_S + TRACEBACK_WAIT_S + slowest_restart_s(history)
            ends.append((before, incident.time, incident.time + waits_s + PROMPT_EXIT_S, until))
    for group, began_at, deadline, until in ends:
        names = set(history.healthy_nodes(began_at))
        has_newcomers = not names <= {*group.nodes, *history.healthy_nodes(began_at - REGISTRATION_S)}
        if has_newcomers or history.round_size(len(names)) > len(group.nodes):
            continue
        names -= {worker.node for worker in _stale_workers(history, group, began_at)}
        linger_s = STORE_LINGER_S if _has_unnoticed_loss(history, began_at) else 0
        for name in sorted(names):
            due = deadline + (linger_s if history.hosts_store(name) else 0)
            if due < until and name in history.healthy_nodes(due):
                yield f"{name} still runs {due - began_at:.1f} s after the job began to end"


def _has_unnoticed_loss(history: History, time: float) -> bool:
    """Has a node died between two rounds, where nobody probes it, so that its heartbeat is still valid?"""
    return any(
        incident.fault.kind in FATAL_FAULTS - {FaultKind.TERMINATE}
        and not any(group.connected_at <= incident.time <= group.ended_at for group in history.groups)
        for incident in history.faults_between(time - history.heartbeat_timeout_s, time)
    )


def _stale_workers(history: History, group: Group, time: float) -> Iterator[Worker]:
    """Yield the workers that a node outside this group was still stopping at that time."""
    for worker in history.cluster.workers():
        if worker.node not in group.nodes and worker.started_at < time < (worker.ended_at or math.inf):
            yield worker


def cut_off_workers_stop(history: History) -> Iterator[str]:
    """Workers end within ``outage_timeout`` and ``--shutdown-timeout`` if their agent does not reach the store."""
    limit_s = history.option("outage_timeout", 120) + SHUTDOWN_TIMEOUT_S + PROMPT_RECOVERY_S
    for incident in history.incidents:
        fault = incident.fault
        is_cut = fault.kind in (FaultKind.CUT_STORE, FaultKind.ISOLATE, FaultKind.CUT_INBOUND)
        is_cut |= fault.kind is FaultKind.REJECT and history.cluster.store_node is None
        is_stalled = fault.kind in (FaultKind.PAUSE, FaultKind.BLOCK, FaultKind.STORE_RESTART)
        if fault.seconds > limit_s and (is_stalled or (is_cut and not history.hosts_store(fault.node))):
            for worker in history.cluster.workers():
                is_affected = fault.node in ("", worker.node) and worker.started_at <= incident.time
                if is_affected and (worker.ended_at or history.cluster.now) > incident.time + limit_s:
                    yield f"a worker of {worker.node} still runs {limit_s:g} s after {fault.kind.value}"


REACTION_POLICIES: Mapping[str, Invariant] = {
    "FailureUsesARestart": only_simulated(failure_uses_a_restart),
    "LogNamesTheFailure": only_simulated(log_names_the_failed_worker),
    "RepeatedFailureYields": only_simulated(repeated_failure_yields),
    "LeavingNodeStopsFirst": only_simulated(leaving_node_stops_first),
    "WaitingNodeObeysSignal": only_simulated(waiting_node_obeys_its_signal),
    "HangIsNoticed": only_simulated(hang_is_noticed),
    "HungWorkerIsKilled": only_simulated(hung_worker_is_killed),
    "RepeatedLossUsesARestart": only_simulated(repeated_loss_uses_a_restart),
    "LateNodeExits": only_simulated(late_node_exits),
    "FirstRoundInOrder": only_simulated(first_round_is_in_order),
    "StartsPromptly": only_simulated(new_nodes_train_promptly),
    "EndsPromptly": only_simulated(job_ends_promptly),
    "CutOffWorkersStop": only_simulated(cut_off_workers_stop),
}
