"""The policies that say what the log of a job must tell, and what it must not. They need the simulation's timing."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import pairwise

from rallypoint.testing.cluster import FaultKind, LogLine
from rallypoint.testing.history import FATAL_FAULTS, REGISTRATION_S, ROUND, Group, History
from rallypoint.testing.invariants import Invariant
from rallypoint.testing.reactions import FAILURES, Reaction, in_retrospect, is_undisturbed, reactions
from rallypoint.testing.simulation import SimulatedCluster
from rallypoint.testing.timing import DOUBT_TIMEOUT_S, WORKER_FAULTS, aftermath_s

FATES = {
    FaultKind.KILL: "lost {} (connection reset)",
    FaultKind.KILL_AGENT: "lost {} (connection reset)",
    FaultKind.POWER_OFF: "lost {} (no heartbeat)",
    FaultKind.TERMINATE: "{} left",
}
DOWN_TIME = re.compile(r"; down ([\d.]+) s")
DOWN_TIME_ERROR_S = 1.0
WAITING_TIME = re.compile(r" \((\d+) s\)$")
JOB_FAILURE = re.compile(r"the job has failed in round .*? in total\): (.*)")
JOINED_HOSTS = re.compile(r"^waiting for nodes: .*?: (.*) \(")
PROGRESS_INTERVAL_S = 2
REMINDER_S = 30
NOTICED_OUTAGE_S = 19
FLOOD_LINES = 8
FLOOD_S = 3
TROUBLE = re.compile(
    r"going on without|is back after|not renewed|no contact with|is left to its TTL|is lost:"
    r"|was blocked|has no effect|a lost node may cost|^run 'job': "
)
USUAL_WARNINGS = re.compile(
    r"sent SIGTERM|gloo: connection closed|is a standby|is not needed|the rank exchange was interrupted"
    r"|:29400 cannot be reached.*trying again"
)


def _lines_of(history: History, node: str, start: float, end: float) -> list[LogLine]:
    return [line for line in history.cluster.logs() if start <= line.time <= end and line.node == node]


def _round_line(history: History, group: Group, node: str) -> str:
    """Return the line in which this node has announced the round, or an empty text."""
    started_at = next(worker.started_at for worker in group.workers if worker.node == node)
    lines = _lines_of(history, node, 0, started_at)
    return next((line.text for line in reversed(lines) if re.match(r"round \d+:", line.text)), "")


def rounds_are_logged(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """Each node logs the number and the size of its round, its own rank, and whether nodes have come or gone."""
    for group in history.rounds:
        size = group.number("GROUP_WORLD_SIZE")
        for name, rank in group.nodes.items():
            line = _round_line(history, group, name)
            if not re.fullmatch(rf"round {group.number(ROUND)}: {size} node.*; this node has rank {rank}", line):
                yield f"{name} is in {group}, and logs {line!r}"
    for before, after in pairwise(history.rounds):
        old, new = set(before.nodes), set(after.nodes)
        follows = before.is_complete and after.is_complete and before.number(ROUND) + 1 == after.number(ROUND)
        if follows and old & new and not history.store_losses():
            line = _round_line(history, after, min(new))
            is_right = (
                (f" (was {len(old)})" in line) == (len(old) != len(new))
                and (" joined" in line) == bool(new - old)
                and bool(re.search(r"; lost | left;| a standby", line)) == bool(old - new)
            )
            if not is_right:
                yield f"{before} became {after}, and the log says {line!r}"


def log_explains_restarts(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """The line of a round says what has ended the last one, and for how long no workers ran."""
    for reaction in reactions(history, {FaultKind.FAIL_WORKER, *FATAL_FAULTS}):
        incident, before, _, _, after = reaction
        survivors = sorted(before.nodes.keys() & after.nodes.keys()) if after else []
        if after is None or not survivors or history.store_losses() or history.has_one_port:
            continue
        if after.number(ROUND) != before.number(ROUND) + 1:
            continue
        line, kind = _round_line(history, after, survivors[0]), incident.fault.kind
        if kind is FaultKind.TERMINATE and history.has_bench(before):
            continue  # A node that leaves while it joins again reports nothing.
        if kind is FaultKind.POWER_OFF and any(node.started_at == incident.time for node in history.nodes.values()):
            continue  # A machine that is back at once resets its connections.
        budget = f"(restart {after.number(FAILURES)} of {cluster.job.max_restarts})"
        cause = FATES.get(kind, f"a worker failed on {{}} {budget}").format(cluster.host_name(incident.fault.node))
        if cause not in line:
            yield f"{after} follows {kind.value} {incident.fault.node}, and the log says {line!r}"
        if not _is_down_time_right(history, reaction, line):
            yield f"{after} has started {after.started_at - incident.time:.1f} s after a fault, and logs {line!r}"


def _is_down_time_right(history: History, reaction: Reaction, line: str) -> bool:
    """Nobody knows when a silent machine has stopped. Workers that hang or stop for a signal count as running."""
    incident, before, _, _, after = reaction
    assert after is not None
    longest_s = after.started_at - incident.time
    shortest_s = longest_s if incident.fault.kind is FaultKind.FAIL_WORKER else 0
    has_newcomer = any(0 <= incident.time - node.started_at < REGISTRATION_S for node in history.nodes.values())
    if has_newcomer and history.has_bench(before):  # The members see the failure only when they have joined again.
        shortest_s -= DOUBT_TIMEOUT_S
    error_s = DOWN_TIME_ERROR_S + (history.heartbeat_timeout_s / 2 if incident.fault.kind is FaultKind.POWER_OFF else 0)
    logged_s = float(match[1]) if (match := DOWN_TIME.search(line)) else 0.0
    return shortest_s - error_s <= logged_s <= longest_s + error_s


def success_is_logged(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """Each member of the last round logs that the job has succeeded, with the round and the restarts."""
    for group in history.groups:
        is_alone = is_undisturbed(history, group.ended_at) and not history.faults_between(group.ended_at, math.inf)
        if group.has_succeeded and is_alone and group is history.groups[-1]:
            summary = f"the job has succeeded in round {group.number(ROUND)} (restarts: {group.number(FAILURES)};"
            for name in group.nodes:
                lines = _lines_of(history, name, group.ended_at, math.inf)
                is_told = any(line.text.startswith(summary) or "is not needed" in line.text for line in lines)
                if history.nodes[name].exit_code == 0 and not is_told:
                    yield f"{name} has exited with 0 after {group}, and has not logged {summary!r}"


def failure_has_a_true_cause(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """The line that says why a job has failed names something that has happened."""
    for line in cluster.logs():
        if (match := JOB_FAILURE.search(line.text)) and not _has_happened(history, cluster, match[1], line.time):
            yield f"{line.node} gives a wrong cause: {line.text}"


def _has_happened(history: History, cluster: SimulatedCluster, cause: str, time: float) -> bool:
    incidents = history.faults_between(0, time)
    if any(incident.fault.seconds for incident in incidents) or history.store_losses():
        return True  # A node that is held up can look like a lost one, or make workers fail.
    lost = [cluster.host_name(each.fault.node) for each in incidents if each.fault.kind in FATAL_FAULTS]
    hosts = re.findall(r"host\d+", cause.partition(". The first failure")[0])
    if "too few nodes remain and no restart is left" in cause:
        return bool(hosts) and set(hosts) <= set(lost)
    if "times or more" in cause:
        return bool(hosts) and lost.count(hosts[0]) >= 3
    has_failed_worker = any(incident.fault.kind is FaultKind.FAIL_WORKER for incident in incidents)
    return has_failed_worker and "--max-restarts is exhausted" in cause


def waits_are_logged(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """A node says what it waits for, and since when. One that is cut off from the store warns of that once."""
    first_event = min((incident.time for incident in history.incidents), default=cluster.now)
    for name, node in history.nodes.items():
        starts = (worker.started_at for worker in cluster.workers() if worker.node == name)
        waited_until = min(first_event, node.exited_at, *starts)
        lines = _lines_of(history, name, 0, waited_until)
        if waited_until - node.started_at > 2 * PROGRESS_INTERVAL_S and not any(map(_is_about_waiting, lines)):
            yield f"{name} has waited for {waited_until - node.started_at:.0f} s, and has not said for what"
        for line in lines:
            if (match := WAITING_TIME.search(line.text)) and int(match[1]) > line.time - node.started_at + 1:
                yield f"{name} logs {line.text!r} only {line.time - node.started_at:.0f} s after its start"
            if (match := JOINED_HOSTS.search(line.text)) and not match[1].startswith("host"):
                yield f"{name} names a machine that does not exist: {line.text}"
    for incident, _, _, until, _ in reactions(history, {FaultKind.CUT_STORE, FaultKind.ISOLATE, FaultKind.CUT_INBOUND}):
        name, end = incident.fault.node, incident.time + NOTICED_OUTAGE_S
        if end <= min(incident.end, until, history.nodes[name].exited_at) and not history.hosts_store(name):
            texts = [line.text for line in _lines_of(history, name, incident.time, end)]
            if (count := sum("not renewed" in text for text in texts)) not in (1, 2):
                yield f"{name} was cut off for {NOTICED_OUTAGE_S} s, and has warned {count} times of its heartbeat"


def _is_about_waiting(line: LogLine) -> bool:
    return "waiting" in line.text or WAITING_TIME.search(line.text) is not None


def log_is_calm(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """Nobody warns of trouble that there has not been."""
    first_fault_at = min((incident.time for incident in history.incidents), default=math.inf)
    for line in cluster.world.warnings:
        if line.time < first_fault_at and not USUAL_WARNINGS.search(line.text):
            yield f"no fault has struck, and {line.node} warns: {line.text}"
        if line.time < history.finishing_since and TROUBLE.search(line.text):
            faults = (incident.fault for incident in history.faults_between(0, line.time))
            if not history.store_losses() and all(fault.kind in FATAL_FAULTS | WORKER_FAULTS for fault in faults):
                yield f"the store and the network have had no fault, and {line.node} warns: {line.text}"
        if "outcome is unknown" in line.text and not history.store_losses():
            lasting_s = sum(incident.fault.seconds for incident in history.faults_between(history.calm_at, math.inf))
            if lasting_s < NOTICED_OUTAGE_S and any(group.has_succeeded for group in history.groups):
                yield f"the faults have lasted only {lasting_s:g} s, and {line.node} warns: {line.text}"


def log_is_short(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """Within one round, a node repeats no line while all is well with the store, except for a rare reminder."""
    counts: dict[str, Counter[str]] = {}
    last_wait: dict[str, LogLine] = {}
    for line in cluster.logs():
        if line.text.startswith(("round ", "FAULT", "the rank exchange was interrupted")):
            counts.clear()
        elif line.node:
            count = counts.setdefault(line.node, Counter())
            count[line.text] += 1
            if count[line.text] > 2 and not _has_store_trouble(history, line.time):
                yield f"{line.node} has logged three times: {line.text}"
        earlier, wait = last_wait.get(line.node), WAITING_TIME.search(line.text)
        if wait and earlier and earlier.text.startswith(line.text[: wait.start()] + " ("):
            is_same_wait = int(wait[1]) > line.time - earlier.time + 1
            if is_same_wait and int(wait[1]) < REMINDER_S:
                yield f"{line.node} repeats after {line.time - earlier.time:.0f} s: {line.text}"
        if wait:
            last_wait[line.node] = line


def log_is_not_flooded(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """Whatever the faults, no node repeats a warning in quick succession."""
    times: dict[tuple[str, str], list[float]] = {}
    for line in cluster.world.warnings:
        earlier = times.setdefault((line.node, re.sub(r"[\d.]+ s\b", "", line.text)), [])
        earlier.append(line.time)
        if len(earlier) >= FLOOD_LINES and line.time - earlier[-FLOOD_LINES] < FLOOD_S:
            yield f"{line.node} has warned {FLOOD_LINES} times within {FLOOD_S} s: {line.text}"


def _has_store_trouble(history: History, time: float) -> bool:
    faults = (incident.fault for incident in history.faults_between(time - aftermath_s(history), time))
    return bool(history.store_losses()) or any(fault.kind not in FATAL_FAULTS | WORKER_FAULTS for fault in faults)


LOG_POLICIES: Mapping[str, Invariant] = {
    "RoundsAreLogged": in_retrospect(rounds_are_logged),
    "LogExplainsRestarts": in_retrospect(log_explains_restarts),
    "SuccessIsLogged": in_retrospect(success_is_logged),
    "FailureCauseIsTrue": in_retrospect(failure_has_a_true_cause),
    "WaitsAreLogged": in_retrospect(waits_are_logged),
    "LogIsCalm": in_retrospect(log_is_calm),
    "LogIsShort": in_retrospect(log_is_short),
    "LogIsNotFlooded": in_retrospect(log_is_not_flooded),
}
