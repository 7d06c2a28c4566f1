"""The checks that limit what a job costs: time, requests, processor and keys. They need the simulation's counters.

The manual promises none of these numbers. Each lies a little above the most that a correct job of a few nodes needs, so
that a needless wait, poll or key does not go unnoticed.
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rallypoint.testing.agent.invariants.history import Group, History, simulated_to_its_end
from rallypoint.testing.agent.invariants.limits import SIGNAL_SETTLE_S
from rallypoint.testing.agent.invariants.promises.recovery import Training, members_joined_again
from rallypoint.testing.agent.invariants.situations import (
    Restart,
    is_undisturbed,
    next_event,
    restarts,
    simulation_of,
    store_was_lost,
    undisturbed_successes,
    watches_were_hindered,
    whole_job,
)
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.invariants.definition import RegressionChecks

COST_POLICIES = RegressionChecks()
FEW_NODES = 8
MAX_REQUESTS_PER_SECOND = 600
ROLL_CALL_REQUESTS_PER_SECOND = 45
START_REQUESTS = 75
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


def has_budget(history: History) -> bool:
    """Larger jobs and other heartbeats have other costs."""
    job = history.cluster.job
    is_usual = len(history.nodes) <= FEW_NODES and not any(name.startswith("keep_alive") for name in job.conf)
    return is_usual and job.backend in BUDGETS and simulated_to_its_end(history)


def _count_requests(history: History, node: str, start: float, end: float) -> int:
    times = simulation_of(history).agents[node].request_times
    return bisect(times, end) - bisect(times, start)


def undisturbed_trainings(history: History) -> Iterator[Training]:
    for group in history.groups:
        until = min(next_event(history, group.workers[0].started_at), group.ended_at)
        if group.connected_at < until and is_undisturbed(history, group.connected_at):
            yield Training(history, group, until)


@COST_POLICIES.add(
    "TrainingIsCheap", undisturbed_trainings, [members_joined_again, watches_were_hindered], when=has_budget
)
def training_is_cheap(history: History, training: Training) -> Iterator[str]:
    """Nodes send few requests during training."""
    budget, group = BUDGETS[history.cluster.job.backend], training.group
    start, end = group.connected_at, training.until
    for name in history.healthy_nodes(start):
        allowed = budget.idle_requests_per_second * (end - start + 1)
        allowed += 15 if name in group.nodes else budget.requests_per_round + end - start
        if (count := _count_requests(history, name, start, end)) > allowed:
            yield f"{name} has sent {count} requests in {end - start:.1f} s, while {group} trained"


@COST_POLICIES.add("RestartsAreCheap", restarts, unless=[store_was_lost, watches_were_hindered], when=has_budget)
def restarts_are_cheap(history: History, restart: Restart) -> Iterator[str]:
    """A restart takes few requests, and leaves no keys."""
    incident, before, after = restart
    budget, key_counts = BUDGETS[history.cluster.job.backend], dict(simulation_of(history).key_counts)
    waiting_rate = ROLL_CALL_REQUESTS_PER_SECOND + 2 * budget.idle_requests_per_second
    allowed = budget.requests_per_round + waiting_rate * (after.started_at - incident.time)
    for name in after.nodes:
        if (count := _count_requests(history, name, incident.time, after.started_at)) > allowed:
            yield f"{name} has sent {count} requests between {before} and {after}"
    is_only_change = after.nodes.keys() == before.nodes.keys() == history.nodes.keys()
    growth = key_counts.get(after.connected_at, 0) - key_counts.get(before.connected_at, 0)
    if budget.deletes_keys and is_only_change and growth > 0:
        yield f"the store has {growth} keys more in {after} than in {before}"


def _launches(history: History) -> Iterator[tuple[Group, list[float]]]:
    """Yield an undisturbed first round, with the times at which nodes have started before it."""
    for first in history.rounds[:1]:
        if not history.faults_between(0, first.started_at):
            yield first, [start for start in history.starts if start <= first.started_at]


def full_launches(history: History) -> list[Group]:
    return [first for first, starts in _launches(history) if starts == [0] * history.cluster.job.max_nodes]


@COST_POLICIES.add("StartIsCheap", full_launches, [watches_were_hindered], when=simulated_to_its_end, once=True)
def start_is_cheap(history: History, first: Group) -> Iterator[str]:
    """A start takes few requests per node, at any size."""
    total = sum(_count_requests(history, name, 0, first.started_at) for name in first.nodes)
    if (count := total / history.cluster.job.max_nodes) > START_REQUESTS:
        yield f"the nodes have sent {count:.0f} requests each until {first}"


def job_on_etcd3(history: History) -> list[SimulatedCluster]:
    return whole_job(history) if history.cluster.job.backend in ("rallypoint", "rallypoint-etcd3") else []


@COST_POLICIES.add("KeysExpire", job_on_etcd3, when=simulated_to_its_end)
def keys_expire(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """On ``rallypoint-etcd3``, every key has a lease."""
    for key in cluster.keys_without_lease():
        yield f"the key {key} has no lease"


def agents(history: History) -> Iterable[str]:
    return simulation_of(history).agents


@COST_POLICIES.add("NobodySpins", agents, when=simulated_to_its_end)
def nobody_spins(history: History, name: str) -> Iterator[str]:
    """No agent runs in a busy loop."""
    agent = simulation_of(history).agents[name]
    if agent.busy_loop_s > MAX_BUSY_LOOP_S:
        yield f"{name} has spent {agent.busy_loop_s:.1f} s in a busy loop"
    if len(history.nodes) > FEW_NODES:
        return
    for what, times in ("requests", agent.request_times), ("attempts to connect", agent.connect_times):
        for first, last in zip(times, times[MAX_REQUESTS_PER_SECOND:], strict=False):
            if last - first < 1:
                yield f"{name} has made {MAX_REQUESTS_PER_SECOND} {what} within a second from {first:.1f} s on"


class Milestone(NamedTuple):
    what: str
    time: float
    deadline: float


def milestones_on_idle_machines(history: History) -> Iterator[Milestone]:
    if simulation_of(history).world.stall_chance:
        return
    budget = BUDGETS[history.cluster.job.backend]
    for first, starts in _launches(history):
        if len(set(starts)) == 1:
            last_call_s = 0 if len(first.nodes) == history.cluster.job.max_nodes else history.last_call_s
            yield Milestone(f"the start of {first}", first.started_at, starts[0] + last_call_s + budget.start_s)
    yield from _restarts_without_a_wait(history, budget)
    for group in undisturbed_successes(history):
        if history.nodes.keys() == group.nodes.keys() and not history.faults_between(group.ended_at, math.inf):
            for name, node in history.nodes.items():
                ran_until = min(node.exited_at, node.lost_at, history.cluster.now)
                yield Milestone(f"the exit of {name}", ran_until, group.gone_at + EXIT_S)


def _restarts_without_a_wait(history: History, budget: Budget) -> Iterator[Milestone]:
    for (time, fault), before, after in restarts(history, FaultKind.FAIL_WORKER, FaultKind.KILL, FaultKind.KILL_AGENT):
        may_wait = history.store_losses() or history.has_one_port or history.has_bench(after)
        if after.nodes.keys() <= before.nodes.keys() and not may_wait:
            children = [it for it in simulation_of(history).activities() if it.worker in before.workers]
            stopped_at = max([*(it.ended_at or 0 for it in before.workers), *(it.ends_at for it in children)])
            stop_s = 2 * max(history.nodes[name].spec.stop_s for name in before.nodes)
            deadline = time + budget.restart_s + (0 if fault.kind is FaultKind.FAIL_WORKER else PROBE_S)
            if fault.exit_code > 128:  # Whoever has killed the worker may kill its agent next.
                deadline += SIGNAL_SETTLE_S
            deadline = min(deadline + stop_s, max(deadline, stopped_at + JOIN_S))
            yield Milestone(f"the start of {after} after {fault.kind.value}", after.started_at, deadline)


@COST_POLICIES.add("NoTimeIsWasted", milestones_on_idle_machines, unless=[watches_were_hindered], when=has_budget)
def no_time_is_wasted(history: History, milestone: Milestone) -> Iterator[str]:
    """Idle machines start, restart and exit in about a second."""
    if milestone.time > milestone.deadline:
        yield f"{milestone.what} was due at {milestone.deadline:.2f} s, and took until {milestone.time:.2f} s"
