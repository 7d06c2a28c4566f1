"""The checks of what the log of a job must tell, and what it must not."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from rallypoint.testing.agent.invariants import limits
from rallypoint.testing.agent.invariants.history import (
    CUTS_FROM_STORE,
    FAILURES,
    FATAL_FAULTS,
    ROUND,
    WORKER_FAULTS,
    Group,
    History,
    Incident,
    end_of,
    simulated,
    simulated_to_its_end,
)
from rallypoint.testing.agent.invariants.log_lines import Says, Statement, without_durations
from rallypoint.testing.agent.invariants.situations import (
    Change,
    Restart,
    changes,
    job_has_one_port,
    reactions,
    restarts,
    rounds,
    simulation_of,
    store_was_lost,
    successes,
    undisturbed_successes,
    whole_job,
)
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.cluster import FaultKind, LogLine, Outcome, Worker
from rallypoint.testing.invariants.definition import RegressionChecks, excuse

LOG_POLICIES = RegressionChecks()
CAUSES = {
    FaultKind.KILL: Says.HOST_WAS_RESET,
    FaultKind.KILL_AGENT: Says.HOST_WAS_RESET,
    FaultKind.POWER_OFF: Says.HOST_WAS_SILENT,
    FaultKind.TERMINATE: Says.HOST_LEFT,
    FaultKind.FAIL_WORKER: Says.HOST_FAILED,
}
DOWN_TIME_ERROR_S = 1.0
PROGRESS_INTERVAL_S = 2
REMINDER_S = 30
NOTICED_OUTAGE_S = 19
FLOOD_LINES = 8
FLOOD_S = 3


class Witness(NamedTuple):
    """A node of the round after a failure, or a member that has exited because of it."""

    name: str
    failed: Worker
    until: float
    incident: Incident


def witnesses_of_failures(history: History) -> Iterator[Witness]:
    for incident, before, _, until, after in reactions(history, FaultKind.FAIL_WORKER):
        failed = [each for each in before.workers if (each.ended_at, each.outcome) == (incident.time, Outcome.FAILED)]
        names = after.nodes if after else [name for name in before.nodes if history.nodes[name].exited_at < until]
        yield from (Witness(name, worker, until, incident) for worker in failed[:1] for name in names)


@excuse("docs/guides/migration.md#which-node-is-blamed-for-a-failure")
def killed_worker_ended_slowly(history: History, situation: Any) -> bool:
    """The log may say that the cause is unknown if the kernel takes longer to end a killed worker than a peer takes to
    fail because of it. When the nodes compare their evidence, the killed worker's agent knows nothing yet.
    """
    processes, time = simulation_of(history).worker_processes(), situation.incident.time
    failed = [each for each in processes if (each.record.ended_at, each.record.outcome) == (time, Outcome.FAILED)]
    victims = [each for each in processes if each.record.outcome is Outcome.LOST_PEER]
    return any((each.exit_code or 0) < 0 and time < peer.gone_at < each.gone_at for each in failed for peer in victims)


@LOG_POLICIES.add("LogNamesTheFailure", witnesses_of_failures, unless=[killed_worker_ended_slowly], when=simulated)
def log_names_the_failed_worker(history: History, witness: Witness) -> Iterator[str]:
    """Every member names the worker that failed."""
    name, failed, until, _ = witness
    lines = history.log.find(Says.FAILURE, name, end_of(failed), until)
    if not any(Says.RANK.is_in(line.parts["details"], failed.rank) for line in lines):
        yield f"rank {failed.rank} has failed at {end_of(failed):.1f} s, and the log of {name} does not say so"


def _round_line(history: History, group: Group, node: str) -> str:
    """Return the line in which this node has announced the round, or an empty text."""
    lines = history.log.find(Says.ROUND, node, end=group.workers_of(node)[0].started_at)
    return lines[-1].text if lines else ""


@LOG_POLICIES.add("RoundsAreLogged", rounds, when=simulated_to_its_end, once=True)
def rounds_are_logged(history: History, group: Group) -> Iterator[str]:
    """Each node logs its round, its size and its rank."""
    for name, rank in group.nodes.items():
        line = _round_line(history, group, name)
        if not Says.PLACE.is_in(line, group.number(ROUND), group.number("GROUP_WORLD_SIZE"), rank):
            yield f"{name} is in {group}, and logs {line!r}"


def _has_witness(before: Group, after: Group) -> bool:
    return after.follows(before) and bool(before.nodes.keys() & after.nodes.keys())


def witnessed_changes(history: History) -> list[Change]:
    return [each for each in changes(history) if _has_witness(*each) and all(group.is_complete for group in each)]


@LOG_POLICIES.add("ChangesAreLogged", witnessed_changes, unless=[store_was_lost], when=simulated_to_its_end, once=True)
def changes_are_logged(history: History, change: Change) -> Iterator[str]:
    """The log says whether nodes came or went."""
    old, new = set(change.before.nodes), set(change.after.nodes)
    line = _round_line(history, change.after, min(new))
    logged = Says.EARLIER_SIZE.is_in(line, len(old)), Says.NODES_CAME.is_in(line), Says.NODES_WENT.is_in(line)
    if logged != (len(old) != len(new), bool(new - old), bool(old - new)):
        yield f"{change.before} became {change.after}, and the log says {line!r}"


def witnessed_restarts(history: History) -> Iterator[Restart]:
    for restart in restarts(history, *CAUSES):
        is_reboot = restart.incident.fault.kind is FaultKind.POWER_OFF and restart.incident.time in history.starts
        if _has_witness(restart.before, restart.after) and not is_reboot:
            yield restart


@excuse("model/agent/job/machine/regrouping.py")
def node_left_while_it_joined_again(history: History, restart: Restart) -> bool:
    """The log may name another cause if a node gets a signal while ``node_unit`` leaves a node over. A member that is
    joining again cannot announce that it leaves.
    """
    return restart.incident.fault.kind is FaultKind.TERMINATE and history.has_bench(restart.before)


OTHER_CAUSES = store_was_lost, job_has_one_port, node_left_while_it_joined_again, killed_worker_ended_slowly


@LOG_POLICIES.add("LogExplainsRestarts", witnessed_restarts, unless=OTHER_CAUSES, when=simulated_to_its_end, once=True)
def log_explains_restarts(history: History, restart: Restart) -> Iterator[str]:
    """The log gives each restart's cause and down time."""
    (time, fault), before, after = restart
    line = _round_line(history, after, min(before.nodes.keys() & after.nodes.keys()))
    used = after.number(FAILURES)
    if used == before.number(FAILURES) + 2 and Says.RETURN_CHARGED.is_in(line, used):
        used -= 1  # The failure has used up the first of the two restarts.
    budget = (used, history.cluster.job.max_restarts) if fault.kind is FaultKind.FAIL_WORKER else ()
    if not CAUSES[fault.kind].is_in(line, simulation_of(history).host_name(fault.node), *budget):
        yield f"{after} follows {fault.kind.value} {fault.node}, and the log says {line!r}"
    if not _is_down_time_right(history, restart, sum(map(float, Says.DOWN_TIME.values_in(line)))):
        yield f"{after} has started {after.started_at - time:.1f} s after a fault, and logs {line!r}"


def _is_down_time_right(history: History, restart: Restart, logged_s: float) -> bool:
    """The down time ends with the first worker's start, because one slow reply can delay a later one.

    Nobody knows when a silent machine has stopped. Workers that hang or stop for a signal count as running.
    """
    (time, fault), before, after = restart
    longest_s = min(worker.started_at for worker in after.workers) - time
    is_noticed_at_once = fault.kind is FaultKind.FAIL_WORKER and not history.cluster.job.route.hinders_watches
    shortest_s = longest_s if is_noticed_at_once else 0
    has_newcomer = any(0 <= time - start < limits.REGISTRATION_S for start in history.starts)
    if has_newcomer and history.has_bench(before):  # The members see the failure only when they have joined again.
        shortest_s -= limits.DOUBT_TIMEOUT_S
    error_s = DOWN_TIME_ERROR_S + (history.heartbeat_timeout_s / 2 if fault.kind is FaultKind.POWER_OFF else 0)
    return shortest_s - error_s <= logged_s <= longest_s + error_s


def successful_members(history: History) -> Iterator[str]:
    for last in history.groups[-1:]:
        if last in undisturbed_successes(history) and not history.faults_between(last.ended_at, math.inf):
            yield from (name for name in last.nodes if history.nodes[name].exit_code == 0)


@LOG_POLICIES.add("SuccessIsLogged", successful_members, when=simulated_to_its_end, once=True)
def success_is_logged(history: History, name: str) -> Iterator[str]:
    """Each member logs the success, with round and restarts."""
    last = history.groups[-1]
    lines = history.log.find(Says.SUCCESS, name, last.ended_at)
    is_right = any(Says.SUCCESS.is_in(line.text, last.number(ROUND), last.number(FAILURES)) for line in lines)
    if not (is_right or history.log.find(Says.NOT_NEEDED, name, last.ended_at)):
        yield f"{name} has exited with 0 after {last}, and has logged {[line.text for line in lines]}"


def final_errors(history: History) -> list[Statement]:
    return history.log.find(Says.JOB_FAILURE)


@excuse("docs/guides/jobs.md#the-heartbeat-timeout")
def node_may_have_looked_lost(history: History, line: Statement) -> bool:
    """The cause may name a healthy node after a lasting fault, because a node that is paused or cut off looks lost."""
    return any(incident.fault.seconds for incident in history.faults_between(0, line.time))


@LOG_POLICIES.add("FailureCauseIsTrue", final_errors, [store_was_lost, node_may_have_looked_lost], simulated_to_its_end)
def failure_has_a_true_cause(history: History, line: Statement) -> Iterator[str]:
    """A failed job names a cause that really happened."""
    cause, faults = line.parts["cause"], [incident.fault for incident in history.faults_between(0, line.time)]
    lost = [simulation_of(history).host_name(fault.node) for fault in faults if fault.kind in FATAL_FAULTS]
    hosts = Says.HOST.values_in(cause)
    if Says.TOO_FEW_NODES.is_in(cause):
        is_true = bool(hosts) and set(hosts) <= set(lost)
    elif Says.FATAL_EXIT.is_in(cause):
        is_true = any(
            simulation_of(history).host_name(it.node) in hosts for it in filter(history.is_fatal_exit, faults)
        )
    elif Says.REPEATED_LOSS.is_in(cause):
        is_true = bool(hosts) and lost.count(hosts[0]) >= 3
    else:
        is_true = Says.NO_RESTART_LEFT.is_in(cause) and any(fault.kind is FaultKind.FAIL_WORKER for fault in faults)
    if not is_true:
        yield f"{line.node} gives a wrong cause: {line.text}"


def nodes_before_any_fault(history: History) -> list[str]:
    return [name for name, node in history.nodes.items() if node.started_at < history.first_fault_at]


@LOG_POLICIES.add("WaitsAreLogged", nodes_before_any_fault, when=simulated_to_its_end)
def waits_are_logged(history: History, name: str) -> Iterator[str]:
    """A node says what it awaits, and since when."""
    node, starts = history.nodes[name], (worker.started_at for worker in history.workers_of(name))
    until = min(history.first_fault_at, history.cluster.now, node.exited_at, *starts)
    if until - node.started_at > 2 * PROGRESS_INTERVAL_S and not history.log.find(Says.WAITING, name, end=until):
        yield f"{name} has waited for {until - node.started_at:.0f} s, and has not said for what"
    for line in history.log.find(Says.WAITING_TIME, name, end=until):
        if int(line.parts["seconds"]) > line.time - node.started_at + 1:
            yield f"{name} logs {line.text!r} only {line.time - node.started_at:.0f} s after its start"
    for line in history.log.find(Says.JOINED_HOSTS, name, end=until):
        if not line.parts["hosts"].startswith("host"):
            yield f"{name} names a machine that does not exist: {line.text}"


def noticeable_cuts(history: History) -> Iterator[Incident]:
    for cut, _, _, until, _ in reactions(history, *CUTS_FROM_STORE):
        is_long = cut.time + NOTICED_OUTAGE_S <= min(cut.end, until, history.nodes[cut.fault.node].exited_at)
        if is_long and not history.hosts_store(cut.fault.node):
            yield cut


@LOG_POLICIES.add("OutagesAreLogged", noticeable_cuts, when=simulated_to_its_end)
def outages_are_logged(history: History, cut: Incident) -> Iterator[str]:
    """A cut-off node warns once or twice."""
    count = len(history.log.find(Says.HEARTBEAT_NOT_RENEWED, cut.fault.node, cut.time, cut.time + NOTICED_OUTAGE_S))
    if count not in (1, 2):
        yield f"{cut.fault.node} was cut off for {NOTICED_OUTAGE_S} s, and has warned {count} times of its heartbeat"


def warnings(history: History) -> list[LogLine]:
    """A newcomer that does not fit is no node of the job."""
    return [line for line in simulation_of(history).world.warnings if line.node in history.nodes]


def _has_store_trouble(history: History, incidents: Sequence[Incident]) -> bool:
    return any(fault.kind not in FATAL_FAULTS | WORKER_FAULTS for _, fault in incidents) or bool(history.store_losses())


@LOG_POLICIES.add("LogIsCalm", warnings, when=simulated_to_its_end)
def log_is_calm(history: History, line: LogLine) -> Iterator[str]:
    """Nobody warns of trouble that never happened."""
    if history.cluster.job.route.hinders_watches and Says.WATCHES_FAIL.is_in(line.text):
        return
    if line.time < history.first_fault_at and not Says.USUAL_WARNING.is_in(line.text):
        yield f"no fault has struck, and {line.node} warns: {line.text}"
    tells_of_trouble = line.time < history.finishing_since and Says.TROUBLE.is_in(line.text)
    if tells_of_trouble and not _has_store_trouble(history, history.faults_between(0, line.time)):
        yield f"the store and the network have had no fault, and {line.node} warns: {line.text}"
    if Says.OUTCOME_UNKNOWN.is_in(line.text) and successes(history) and not history.store_losses():
        lasting_s = sum(incident.fault.seconds for incident in history.faults_between(history.calm_at, math.inf))
        if lasting_s < NOTICED_OUTAGE_S:
            yield f"the faults have lasted only {lasting_s:g} s, and {line.node} warns: {line.text}"


@LOG_POLICIES.add("LogIsShort", whole_job, when=simulated_to_its_end)
def log_is_short(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """While the store works, only rare reminders repeat."""
    counts: Counter[tuple[str, str]] = Counter()
    for time, name, text in cluster.logs():
        if Says.NEW_ATTEMPT.is_in(text):
            counts.clear()
        elif name:
            counts[name, text] += 1
            if counts[name, text] > 2 and not _has_store_trouble(history, history.faults_affecting(time, time)):
                yield f"{name} has logged three times: {text}"
    for name in cluster.agents:
        for earlier, line in pairwise(history.log.find(Says.WAITING_TIME, name)):
            is_same_wait = earlier.text.startswith(f"{line.parts['what']} (")
            if is_same_wait and line.time - earlier.time + 1 < int(line.parts["seconds"]) < REMINDER_S:
                yield f"{name} repeats after {line.time - earlier.time:.0f} s: {line.text}"


def series_of_warnings(history: History) -> Iterable[list[LogLine]]:
    series: dict[tuple[str, str], list[LogLine]] = {}
    for line in warnings(history):
        series.setdefault((line.node, without_durations(line)), []).append(line)
    return series.values()


@LOG_POLICIES.add("LogIsNotFlooded", series_of_warnings, when=simulated_to_its_end)
def log_is_not_flooded(history: History, series: list[LogLine]) -> Iterator[str]:
    """No warning repeats in quick succession."""
    for first, last in zip(series, series[FLOOD_LINES - 1 :], strict=False):
        if last.time - first.time < FLOOD_S:
            yield f"{last.node} has warned {FLOOD_LINES} times within {FLOOD_S} s: {last.text}"
