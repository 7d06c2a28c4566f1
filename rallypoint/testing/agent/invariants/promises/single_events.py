"""The promises that say exactly how a job reacts to one event while nothing else happens to it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import pairwise

from rallypoint.testing.agent.invariants import limits
from rallypoint.testing.agent.invariants.history import (
    CUTS_FROM_STORE,
    FAILURES,
    ROUND,
    Group,
    History,
    Incident,
    end_of,
    simulated,
)
from rallypoint.testing.agent.invariants.log_lines import Says
from rallypoint.testing.agent.invariants.situations import (
    Reaction,
    Restart,
    children_of,
    complete_rounds,
    reactions,
    restarts,
    store_was_lost,
    workers_were_starting,
)
from rallypoint.testing.agent.simulation.training import Habit
from rallypoint.testing.cluster import FaultKind, Outcome
from rallypoint.testing.invariants.definition import Promises

REACTIONS = Promises()


def restarts_for_a_failure(history: History) -> list[Restart]:
    return [restart for restart in restarts(history, FaultKind.FAIL_WORKER) if restart.after.counts_failures]


@REACTIONS.add("FailureUsesARestart", restarts_for_a_failure, when=simulated)
def failure_uses_a_restart(history: History, restart: Restart) -> Iterator[str]:
    """A failed worker uses up a restart."""
    if restart.after.number(FAILURES) <= restart.before.number(FAILURES):
        yield f"a worker of {restart.before} has failed, and {restart.after} has used up no further restart"


def second_failures_beside_a_standby(history: History) -> Iterator[Restart]:
    for first, (incident, before, standbys, _, after) in pairwise(reactions(history, FaultKind.FAIL_WORKER)):
        if incident.fault.node == first.incident.fault.node and before.follows(first.before) and standbys and after:
            yield Restart(incident, before, after)


@REACTIONS.add("RepeatedFailureYields", second_failures_beside_a_standby, when=simulated)
def repeated_failure_yields(history: History, restart: Restart) -> Iterator[str]:
    """After two consecutive failures, a node yields to a standby."""
    if (name := restart.incident.fault.node) in restart.after.nodes:
        yield f"{name} has caused two failures in a row, and is in {restart.after} although a standby waits"


def departures(history: History) -> list[Reaction]:
    return reactions(history, FaultKind.TERMINATE)


@REACTIONS.add("LeavingNodeStopsFirst", departures, when=simulated)
def leaving_node_stops_first(history: History, departure: Reaction) -> Iterator[str]:
    """A signalled node stops its workers first, and exits."""
    (time, fault), before, _, until, _ = departure
    name, node = fault.node, history.nodes[fault.node]
    own_end = max(map(end_of, before.workers_of(name)))
    for worker in before.workers:
        is_stopped = worker.node != name and worker.outcome is Outcome.STOPPED
        handler_s = history.nodes[worker.node].spec.stop_s or math.inf  # A worker with a handler gets the signal.
        if is_stopped and end_of(worker) < min(own_end, until, time + handler_s):
            yield f"the worker with rank {worker.rank} was stopped before those of {name}, which leaves"
    limit_s = node.spec.stop_s + limits.PROMPT_EXIT_S
    if any(child.habit is Habit.IDLE_CHILD and child.ends_at > time for child in children_of(history, name)):
        limit_s += limits.IDLE_CHILD_S
    if time + limit_s < min(until, own_end if history.hosts_store(name) else node.exited_at) or node.exit_code == 0:
        yield f"{name} has not ended with an error {limit_s:g} s after its signal"


def _exit_limit_s(history: History, signal: Incident) -> float:
    name = signal.fault.node
    children = [child for child in children_of(history, name) if child.ends_at > signal.time]
    busy_s = max((child.ends_at - signal.time for child in children if child.habit is Habit.BUSY_CHILD), default=0)
    idle_s = limits.IDLE_CHILD_S if any(child.habit is Habit.IDLE_CHILD for child in children) else 0
    return limits.PROMPT_EXIT_S + min(busy_s, history.nodes[name].spec.stop_s) + idle_s


def signals_to_waiting_nodes(history: History) -> Iterator[Incident]:
    for incident in history.faults_of({FaultKind.TERMINATE}):
        name, deadline = incident.fault.node, incident.time + _exit_limit_s(history, incident)
        is_waiting = all(end_of(worker) < incident.time for worker in history.workers_of(name))
        is_alone = not any(other.fault.seconds for other in history.faults_affecting(incident.time, deadline))
        is_due = deadline < min(history.cluster.now, history.finishing_since)
        if is_waiting and is_alone and (is_due or history.nodes[name].exited_at <= deadline):
            yield incident


@REACTIONS.add("WaitingNodeObeysSignal", signals_to_waiting_nodes, unless=[store_was_lost], when=simulated)
def waiting_node_obeys_its_signal(history: History, signal: Incident) -> Iterator[str]:
    """A signalled node without workers exits as soon as their children have had their time."""
    if history.nodes[signal.fault.node].exited_at > signal.time + (limit_s := _exit_limit_s(history, signal)):
        yield f"{signal.fault.node} has no workers, and still runs {limit_s:g} s after its signal"


def watched_hangs(history: History) -> list[Reaction]:
    timeout_s = history.option("hang_timeout", math.inf)
    return [hang for hang in reactions(history, FaultKind.HANG_WORKER) if hang.incident.time + timeout_s < hang.until]


@REACTIONS.add("HangIsNoticed", watched_hangs, unless=[workers_were_starting], when=simulated)
def hang_is_noticed(history: History, hang: Reaction) -> Iterator[str]:
    """A hang ends its round after ``hang_timeout``."""
    limit_s = history.option("hang_timeout", math.inf) + 2 * limits.PROMPT_RECOVERY_S
    if hang.incident.time + limit_s < min(hang.until, hang.before.ended_at):
        yield f"{hang.before} still runs {limit_s:g} s after a worker of it began to hang"


def _naming_deadline(hang: Reaction) -> float:
    return hang.before.ended_at + limits.EVIDENCE_WAIT_S + limits.PROMPT_RECOVERY_S


def noticed_hangs(history: History) -> list[Reaction]:
    return [hang for hang in reactions(history, FaultKind.HANG_WORKER) if _naming_deadline(hang) < hang.until]


@REACTIONS.add("HungWorkerIsKilled", noticed_hangs, unless=[workers_were_starting], when=simulated)
def hung_worker_is_killed(history: History, hang: Reaction) -> Iterator[str]:
    """A hung worker is named and ended."""
    hung, deadline = hang.before.workers_of(hang.incident.fault.node)[-1], _naming_deadline(hang)
    named = [int(line.parts["rank"]) for line in history.log.find(Says.STACKS, "", hang.incident.time, deadline)]
    if history.nodes[hung.node].spec.stop_s:  # A worker with a handler gets the whole timeout.
        deadline += limits.SHUTDOWN_TIMEOUT_S
    if hung.rank not in named or min(end_of(hung), hang.until) > deadline:
        yield f"rank {hung.rank} of {hang.before} has hung, and was not named and killed by {deadline:.1f} s"


def returns_after_three_losses(history: History) -> Iterator[Restart]:
    losses: dict[tuple[str, int], list[float]] = {}
    for incident, before, _, _, _ in reactions(history, FaultKind.KILL, FaultKind.KILL_AGENT):
        machine = history.nodes[incident.fault.node].machine
        times = losses.setdefault((machine, before.first_round), [])
        times.append(incident.time)
        if len(times) >= 3 and incident.time - times[-3] < 600:
            for group in history.rounds:
                is_later = group.started_at > incident.time and group.first_round == before.first_round
                if is_later and any(history.nodes[name].machine == machine for name in group.nodes):
                    yield Restart(incident, before, group)


@REACTIONS.add("RepeatedLossUsesARestart", returns_after_three_losses, unless=[store_was_lost], when=simulated)
def repeated_loss_uses_a_restart(history: History, restart: Restart) -> Iterator[str]:
    """After three losses, a machine's return costs a restart."""
    incident, before, after = restart
    if after.number(FAILURES) <= before.number(FAILURES):
        yield f"the machine of {incident.fault.node} was lost three times, and {after} has used up no restart"


def undisturbed_first_round(history: History) -> list[Group]:
    return [first for first in complete_rounds(history)[:1] if not history.faults_between(0, first.started_at)]


@REACTIONS.add("FirstRoundInOrder", undisturbed_first_round, when=simulated, once=True)
def first_round_is_in_order(history: History, first: Group) -> Iterator[str]:
    """Round 1 is sorted by name, and respects the last call."""
    members = [name for name in history.nodes if name in first.nodes]  # Simulated machines are named as they start.
    if members != sorted(members, key=first.nodes.__getitem__) or first.number(ROUND) > 1:
        yield f"the job has begun with {first}"
    starts, job = [start for start in history.starts if start < first.started_at], history.cluster.job
    waited_s = first.started_at - starts[min(job.min_nodes, len(starts)) - 1]
    if len(starts) < job.max_nodes and waited_s < history.last_call_s:
        yield f"{first} has started {waited_s:.1f} s after enough nodes were there, before the end of the last call"


def _lifetime_s(history: History, outage: Incident) -> float:
    return history.longest_outage_timeout_s(outage.fault.node) + limits.SHUTDOWN_TIMEOUT_S + limits.PROMPT_RECOVERY_S


def long_outages(history: History) -> Iterator[Incident]:
    for incident in history.incidents:
        fault = incident.fault
        is_cut = fault.kind in CUTS_FROM_STORE or (fault.kind is FaultKind.REJECT and not history.cluster.store_node)
        is_stalled = fault.kind in (FaultKind.PAUSE, FaultKind.BLOCK, FaultKind.STORE_RESTART)
        is_long = min(fault.seconds, history.cluster.now - incident.time) > _lifetime_s(history, incident)
        if is_long and (is_stalled or (is_cut and not history.hosts_store(fault.node))):
            yield incident


@REACTIONS.add("CutOffWorkersStop", long_outages, when=simulated, once=True)
def cut_off_workers_stop(history: History, outage: Incident) -> Iterator[str]:
    """Cut-off workers end within ``outage_timeout`` plus ``--shutdown-timeout``."""
    (time, fault), limit_s = outage, _lifetime_s(history, outage)
    for worker in history.cluster.workers():
        if fault.node in ("", worker.node) and worker.started_at <= time and end_of(worker) > time + limit_s:
            yield f"a worker of {worker.node} still runs {limit_s:g} s after {fault.kind.value}"
