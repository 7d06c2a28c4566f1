"""The policies that limit what a job costs: time, requests, processor and keys. They need the simulation's counters.

The manual promises none of these numbers. Each lies a little above the most that a correct job of a few nodes needs, so
that a needless wait, poll or key does not go unnoticed.
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.history import FATAL_FAULTS, History
from rallypoint.testing.invariants import Invariant
from rallypoint.testing.reactions import in_retrospect, is_undisturbed, next_event, reactions
from rallypoint.testing.simulation import SimulatedCluster

FEW_NODES = 8
MAX_REQUESTS_PER_SECOND = 600
ROLL_CALL_REQUESTS_PER_SECOND = 45
START_REQUESTS = 62
MAX_BUSY_LOOP_S = 0.1
JOIN_S = 0.5
"""From the end of a round's last worker to the start of the next round's."""
PROBE_S = 0.4
EXIT_S = 0.6


class Budget(NamedTuple):
    """What one node may use on one backend."""

    idle_requests_per_second: float
    requests_per_round: int
    start_s: float
    """From the launch of the nodes, or from the end of the last call, to the start of the first workers."""
    restart_s: float
    """From a failed worker to the next round, if the others stop at once."""
    deletes_keys: bool
    """Whether the nodes delete the keys of earlier rounds. Otherwise etcd lets them expire."""


BUDGETS = {
    "rallypoint-c10d": Budget(5, 110, 0.8, 0.5, deletes_keys=True),
    "rallypoint-etcd3": Budget(1.5, 110, 0.8, 0.5, deletes_keys=False),
    "rallypoint-etcd": Budget(35, 160, 0.8, 0.8, deletes_keys=False),
    "rallypoint-etcd-v2": Budget(14, 170, 1.6, 0.9, deletes_keys=True),
}
RESTARTING_FAULTS = frozenset({FaultKind.FAIL_WORKER, FaultKind.KILL, FaultKind.KILL_AGENT})


def _budget(history: History) -> Budget | None:
    """Larger jobs and other heartbeats have other costs."""
    has_own_heartbeats = any(name.startswith("keep_alive") for name in history.cluster.job.conf)
    return None if len(history.nodes) > FEW_NODES or has_own_heartbeats else BUDGETS.get(history.cluster.job.backend)


def _count_requests(cluster: SimulatedCluster, node: str, start: float, end: float) -> int:
    times = cluster.agents[node].request_times
    return bisect(times, end) - bisect(times, start)


def training_is_cheap(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """While a group trains and nothing happens, its nodes and the standbys send few requests."""
    if (budget := _budget(history)) is None:
        return
    for group in history.groups:
        start, end = group.connected_at, min(next_event(history, group.workers[0].started_at), group.ended_at)
        if start < end and is_undisturbed(history, start) and not history.has_bench(group):
            for name in history.healthy_nodes(start):
                allowed = budget.idle_requests_per_second * (end - start + 1)
                allowed += 15 if name in group.nodes else budget.requests_per_round + end - start
                if (count := _count_requests(cluster, name, start, end)) > allowed:
                    yield f"{name} has sent {count} requests in {end - start:.1f} s, while {group} trained"


def restarts_are_cheap(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """A restart takes a limited number of requests, and leaves no keys behind."""
    if (budget := _budget(history)) is None:
        return
    key_counts = dict(cluster.key_counts)
    for incident, before, _, _, after in reactions(history, {FaultKind.FAIL_WORKER, *FATAL_FAULTS}):
        if after is None or history.store_losses():
            continue
        waiting_rate = ROLL_CALL_REQUESTS_PER_SECOND + 2 * budget.idle_requests_per_second
        allowed = budget.requests_per_round + waiting_rate * (after.started_at - incident.time)
        for name in after.nodes:
            if (count := _count_requests(cluster, name, incident.time, after.started_at)) > allowed:
                yield f"{name} has sent {count} requests between {before} and {after}"
        is_only_change = after.nodes.keys() == before.nodes.keys() == history.nodes.keys()
        growth = key_counts.get(after.connected_at, 0) - key_counts.get(before.connected_at, 0)
        if budget.deletes_keys and is_only_change and growth > 0:
            yield f"the store has {growth} keys more in {after} than in {before}"


def start_is_cheap(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """The requests that an average node needs for an undisturbed first round do not grow with the size of the job."""
    for first in history.rounds[:1]:
        starts = [node.started_at for node in history.nodes.values() if node.started_at <= first.started_at]
        if starts == [0] * cluster.job.max_nodes and not history.faults_between(0, first.started_at):
            count = sum(_count_requests(cluster, name, 0, first.started_at) for name in first.nodes) / len(starts)
            if count > START_REQUESTS:
                yield f"the nodes have sent {count:.0f} requests each until {first}"


def keys_expire(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """A job leaves nothing in etcd for good, however it ends."""
    for key in cluster.keys_without_lease():
        yield f"the key {key} has no lease"


def nobody_spins(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """Whatever the faults, no agent computes or sends requests without a pause."""
    for name, agent in cluster.agents.items():
        if agent.busy_loop_s > MAX_BUSY_LOOP_S:
            yield f"{name} has spent {agent.busy_loop_s:.1f} s in a busy loop"
        times = agent.request_times if len(history.nodes) <= FEW_NODES else []
        for first, last in zip(times, times[MAX_REQUESTS_PER_SECOND:], strict=False):
            if last - first < 1:
                yield f"{name} has sent {MAX_REQUESTS_PER_SECOND} requests within a second from {first:.1f} s on"


def no_time_is_wasted(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """On machines that are not overloaded, a job starts, restarts and ends within about a second."""
    if (budget := _budget(history)) is not None and not cluster.world.stall_chance:
        yield from _find_slow_start(history, budget)
        yield from _find_slow_restarts(history, budget)
        yield from _find_slow_exits(history)


def _find_slow_start(history: History, budget: Budget) -> Iterator[str]:
    for first in history.rounds[:1]:
        starts = {node.started_at for node in history.nodes.values() if node.started_at <= first.started_at}
        if len(starts) == 1 and not history.faults_between(0, first.started_at):
            is_full = len(first.nodes) == history.cluster.job.max_nodes
            late_s = first.started_at - min(starts) - (0 if is_full else history.option("last_call_timeout", 30))
            if late_s > budget.start_s:
                yield f"{first} has started {late_s:.1f} s later than it could"


def _find_slow_restarts(history: History, budget: Budget) -> Iterator[str]:
    for incident, before, _, _, after in reactions(history, RESTARTING_FAULTS):
        if after is None or after.nodes.keys() - before.nodes.keys() or history.store_losses() or history.has_one_port:
            continue
        if history.has_bench(after):
            continue
        stopped_at = max(worker.ended_at or 0 for worker in before.workers)
        stop_s = 2 * max(history.nodes[name].spec.stop_s for name in before.nodes)
        deadline = incident.time + budget.restart_s + (0 if incident.fault.kind is FaultKind.FAIL_WORKER else PROBE_S)
        if after.started_at > min(deadline + stop_s, max(deadline, stopped_at + JOIN_S)):
            yield f"{after} has started {after.started_at - incident.time:.1f} s after {incident.fault.kind.value}"


def _find_slow_exits(history: History) -> Iterator[str]:
    for group in history.groups:
        is_alone = history.nodes.keys() == group.nodes.keys() and not history.faults_between(group.ended_at, math.inf)
        if group.has_succeeded and is_alone and is_undisturbed(history, group.ended_at):
            deadline = max(worker.ended_at or 0 for worker in group.workers) + EXIT_S
            if deadline < history.cluster.now and (remaining := history.healthy_nodes(deadline)):
                yield f"{remaining[0]} still runs {EXIT_S:g} s after the last worker has finished"


COST_POLICIES: Mapping[str, Invariant] = {
    "TrainingIsCheap": in_retrospect(training_is_cheap),
    "RestartsAreCheap": in_retrospect(restarts_are_cheap),
    "StartIsCheap": in_retrospect(start_is_cheap),
    "KeysExpire": in_retrospect(keys_expire),
    "NobodySpins": in_retrospect(nobody_spins),
    "NoTimeIsWasted": in_retrospect(no_time_is_wasted),
}
