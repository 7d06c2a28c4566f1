"""What has happened to a job so far, in the terms in which the invariants speak of it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from rallypoint.testing.agent.invariants.limits import GRACE_S, SHUTDOWN_TIMEOUT_S, SLOW_REPLY_MEMORY_S
from rallypoint.testing.agent.invariants.log_lines import Log
from rallypoint.testing.cluster import Cluster, Fault, FaultKind, NodeSpec, Outcome, Worker
from rallypoint.testing.invariants.definition import Ledger

ROUND = "RALLYPOINT_ROUND"
RESTARTS = "TORCHELASTIC_RESTART_COUNT"
FAILURES = "RALLYPOINT_FAILURE_COUNT"
DEATHS = frozenset({FaultKind.KILL, FaultKind.KILL_AGENT, FaultKind.POWER_OFF})
FATAL_FAULTS = DEATHS | {FaultKind.TERMINATE, FaultKind.FAIL_HEALTH}
WORKER_FAULTS = frozenset({FaultKind.FAIL_WORKER, FaultKind.HANG_WORKER})
CUTS_FROM_STORE = frozenset({FaultKind.CUT_STORE, FaultKind.ISOLATE, FaultKind.CUT_INBOUND})


def end_of(worker: Worker) -> float:
    return math.inf if worker.ended_at is None else worker.ended_at


class Incident(NamedTuple):
    """A fault that has struck."""

    time: float
    fault: Fault

    @property
    def end(self) -> float:
        return self.time + self.fault.seconds


@dataclass
class Node:
    spec: NodeSpec
    started_at: float
    machine: str
    """The name of the first node on its machine."""
    lost_at: float = math.inf
    """When the test killed or terminated it."""
    exited_at: float = math.inf
    exit_code: int | None = None

    def is_healthy_at(self, time: float) -> bool:
        return self.started_at <= time < min(self.lost_at, self.exited_at)

    @property
    def has_exited_by_itself(self) -> bool:
        return self.exited_at < self.lost_at


class Group:
    """The workers of one round, or those that have exchanged one token."""

    def __init__(self, workers: Sequence[Worker]) -> None:
        self.workers = workers
        self.nodes = {worker.node: int(worker.environment["GROUP_RANK"]) for worker in workers}
        self.is_complete = len({worker.rank for worker in workers}) == workers[0].world_size
        self.started_at = max(worker.started_at for worker in workers)
        """When its last worker started."""
        self.connected_at = max(math.inf if worker.connected_at is None else worker.connected_at for worker in workers)
        self.ended_by = min(workers, key=end_of)
        self.ended_at = end_of(self.ended_by)
        """When its first worker ended."""
        self.gone_at = max(map(end_of, workers))
        """When its last worker ended."""
        self._identity = frozenset((worker.node, worker.pid, worker.started_at) for worker in workers)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Group) and self._identity == other._identity

    def __hash__(self) -> int:
        return hash(self._identity)

    def workers_of(self, node: str) -> list[Worker]:
        return [worker for worker in self.workers if worker.node == node]

    def trains_at(self, time: float) -> bool:
        return self.connected_at <= time < self.ended_at

    def follows(self, other: Group) -> bool:
        return self.number(ROUND) == other.number(ROUND) + 1

    @property
    def counts_failures(self) -> bool:
        """Whether its workers are told how many restarts are used up. Only rallypoint does that."""
        return FAILURES in self.workers[0].environment

    @property
    def has_succeeded(self) -> bool:
        return self.is_complete and all(worker.outcome is Outcome.FINISHED for worker in self.workers)

    @property
    def first_round(self) -> int:
        """The number of its job's first round. A new job that takes over a run id goes on counting the rounds."""
        return self.number(ROUND) - self.number(RESTARTS)

    def number(self, variable: str) -> int:
        return int(self.workers[0].environment.get(variable, 0))

    def __str__(self) -> str:
        ranks = " ".join(f"{worker.node}:{worker.rank}/{worker.world_size}" for worker in self.workers)
        return f"{f'round {self.number(ROUND)}' if self.number(ROUND) else 'a group'} ({ranks})"


def _completes(worker: Worker, others: Sequence[Worker]) -> bool:
    """Do the other workers lack this one's rank, and is one of them still waiting for it?"""
    is_awaited = any(end_of(other) > worker.started_at for other in others)
    return is_awaited and all(other.rank != worker.rank for other in others)


@dataclass
class History:
    """The nodes and the faults of a job. ``groups`` and ``rounds`` are those of the last ``update_groups``."""

    cluster: Cluster
    nodes: dict[str, Node] = field(default_factory=dict)
    incidents: list[Incident] = field(default_factory=list)
    finishing_since: float = math.inf
    calm_at: float = 0.0
    """The last time at which no fault was active and the job trained with all nodes that it had room for."""
    must_grow: bool = True
    """Whether a job that trains has to admit further nodes. A rendezvous may also keep them as spares."""
    crashes: Sequence[str] = ()
    requests: Sequence[tuple[str, list[str]]] = ()
    """The node and the lines of each trace of requests, if they are recorded."""
    groups: list[Group] = field(default_factory=list)
    """By their token."""
    rounds: list[Group] = field(default_factory=list)
    """By RALLYPOINT_ROUND, so with the workers that never connected. Without that variable, by their token."""
    ledger: Ledger = field(default_factory=Ledger)
    situations: dict[object, Any] = field(default_factory=dict)
    """Those that several invariants share, until the next ``update_groups``."""

    @cached_property
    def log(self) -> Log:
        return Log(self.cluster)

    def update_groups(self) -> None:
        self.situations.clear()
        by_token: dict[object, list[Worker]] = {}
        by_round: dict[object, list[Worker]] = {}
        latest: dict[object, list[Worker]] = {}
        relaunches = self.store_relaunches()
        for worker in self.cluster.workers():
            environment = worker.environment
            if worker.token:
                by_token.setdefault(worker.token, []).append(worker)
            if ROUND in environment:
                # A store that has come back empty may count from 1 again.
                store_number = sum(time < worker.started_at for time in relaunches)
                address = store_number and (environment["MASTER_ADDR"], environment["MASTER_PORT"])
                name = environment[ROUND], environment["MASTER_ADDR"], environment["MASTER_PORT"]
                if not _completes(worker, latest.get(name, ())):  # The store may end while a round's workers start.
                    latest[name] = by_round.setdefault((environment[ROUND], store_number, address), [])
                latest[name].append(worker)
        self.groups = [Group(workers) for workers in by_token.values()]
        self.rounds = [Group(workers) for workers in by_round.values()] or self.groups

    def option(self, name: str, default: float) -> float:
        return float(self.cluster.job.conf.get(name, default))

    def options_of(self, node: str) -> dict[str, str]:
        return {**self.cluster.job.conf, **(self.nodes[node].spec.options if node in self.nodes else {})}

    def is_fatal_exit(self, fault: Fault) -> bool:
        codes = self.options_of(fault.node).get("fatal_exit_codes", "").split("+")
        return fault.kind is FaultKind.FAIL_WORKER and str(fault.exit_code) in codes

    def round_size(self, available: int) -> int:
        """Return how many of so many nodes a round has room for."""
        return min(available - available % int(self.option("node_unit", 1)), self.cluster.job.max_nodes)

    @property
    def has_one_port(self) -> bool:
        return self.cluster.job.conf.get("ports", "").isdigit()

    @property
    def heartbeat_timeout_s(self) -> float:
        return self.option("keep_alive_ttl", 3 * self.option("keep_alive_interval", 10 / 3))

    @property
    def outage_timeout_s(self) -> float:
        """The shortest that a node has."""
        return min(map(self._outage_timeout_of, self.nodes or [""]))

    def longest_outage_timeout_s(self, node: str = "") -> float:
        """Return that of this node, or the longest that any node has."""
        return max(map(self._outage_timeout_of, [node] if node or not self.nodes else self.nodes))

    def _outage_timeout_of(self, node: str) -> float:
        return float(self.options_of(node).get("outage_timeout", 120))

    @property
    def last_call_s(self) -> float:
        return self.option("last_call_timeout", 30)

    @property
    def aftermath_s(self) -> float:
        """For how long after its end a fault can have effects: requests time out, and then heartbeats do."""
        return max(2 * self.heartbeat_timeout_s, SLOW_REPLY_MEMORY_S)

    @property
    def slowest_restart_s(self) -> float:
        """How long the slowest workers take to stop, a failed one's siblings and peers in turn, and to start."""
        specs = [node.spec for node in self.nodes.values()]
        return 2 * max((spec.stop_s for spec in specs), default=0) + max((spec.start_s for spec in specs), default=0)

    @property
    def recovery_limit_s(self) -> float:
        """The sum of all waits that can lie between the end of a fault and a new round."""
        timeouts = self.longest_outage_timeout_s() + self.last_call_s
        start_s = max((node.spec.start_s + node.spec.finish_s for node in self.nodes.values()), default=0)
        waits = GRACE_S + 2 * SHUTDOWN_TIMEOUT_S + self.heartbeat_timeout_s
        return timeouts + start_s + waits + self.cluster.slack_s

    @property
    def quiet_since(self) -> float:
        """When the last fault ends, the last node started, or the workers were told to finish."""
        times = [*(incident.end for incident in self.incidents), *self.starts]
        return max([self.finishing_since if self.is_finishing else 0.0, *times])

    @property
    def starts(self) -> list[float]:
        return [node.started_at for node in self.nodes.values()]

    @property
    def first_fault_at(self) -> float:
        return min((incident.time for incident in self.incidents), default=math.inf)

    def workers_of(self, node: str) -> list[Worker]:
        return [worker for worker in self.cluster.workers() if worker.node == node]

    def groups_struck_at(self, time: float) -> list[Group]:
        """Return the groups that trained at that time, or up to it."""
        return [group for group in self.groups if group.connected_at <= time <= group.ended_at]

    @property
    def is_finishing(self) -> bool:
        return self.finishing_since != math.inf

    @property
    def has_ended(self) -> bool:
        """Whether a node has exited that the test left alone."""
        return any(node.has_exited_by_itself for node in self.nodes.values())

    def healthy_nodes(self, time: float | None = None) -> list[str]:
        time = self.cluster.now if time is None else time
        return [name for name, node in self.nodes.items() if node.is_healthy_at(time)]

    def has_bench(self, group: Group) -> bool:
        """May the members of this group join again, while they train, for a node that ``node_unit`` leaves over?"""
        return self.option("node_unit", 1) > 1 and len(self.nodes) > len(group.nodes)

    def hosts_store(self, name: str) -> bool:
        store_node = self.cluster.store_node
        return (
            store_node in self.nodes
            and name in self.nodes
            and self.nodes[name].machine == self.nodes[store_node].machine
        )

    def store_relaunches(self) -> list[float]:
        return [node.started_at for name, node in self.nodes.items() if self.hosts_store(name)][1:]

    def store_losses(self) -> list[Incident]:
        return [incident for incident in self.faults_of(FATAL_FAULTS) if self.hosts_store(incident.fault.node)]

    def faults_of(self, kinds: Iterable[FaultKind]) -> list[Incident]:
        return [incident for incident in self.incidents if incident.fault.kind in kinds]

    def faults_between(self, start: float, end: float) -> list[Incident]:
        return [incident for incident in self.incidents if incident.end >= start and incident.time <= end]

    def faults_affecting(self, start: float, end: float) -> list[Incident]:
        return self.faults_between(start - self.aftermath_s, end)

    def has_enough_nodes(self) -> bool:
        healthy = self.healthy_nodes()
        return len(healthy) >= self.cluster.job.min_nodes and self.cluster.store_node in (None, *healthy)

    def is_calm(self) -> bool:
        """Is no fault active, and does the job train with all healthy nodes that it has room for?"""
        if any(incident.end > self.cluster.now for incident in self.incidents) or self.is_split():
            return False
        members, healthy = self.cluster.training_nodes(), self.healthy_nodes()
        is_full = len(members) == self.round_size(len(healthy)) or not self.must_grow
        return bool(members) and is_full and set(members) <= set(healthy) and self.has_enough_nodes()

    def is_split(self) -> bool:
        """Do several groups train, although no fault has ever separated their nodes?"""
        return not self.incidents and sum(group.trains_at(self.cluster.now) for group in self.groups) > 1

    def count_failures(self) -> int:
        """Return how many restarts the job may have used up."""
        failed = sum(worker.outcome is Outcome.FAILED for worker in self.cluster.workers())
        machines = [self.nodes[incident.fault.node].machine for incident in self.faults_of(FATAL_FAULTS)]
        crash_loops = sum(max(0, machines.count(machine) - 2) for machine in set(machines))
        return failed + len(self.faults_of({FaultKind.HANG_WORKER})) + crash_loops


def simulated(history: History) -> bool:
    """Limits on time hold only if no process is starved of CPU, which a real cluster cannot promise."""
    return history.cluster.is_simulated


def simulated_to_its_end(history: History) -> bool:
    """To look back on a whole job only at its end saves time."""
    return history.cluster.is_simulated and (history.has_ended or history.is_finishing)
