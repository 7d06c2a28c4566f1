"""Plays the schedule of a whole job, and shrinks one that violates an invariant."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from time import monotonic

from rallypoint.testing.agent.invariants.catalog import POLICIES
from rallypoint.testing.agent.invariants.history import FATAL_FAULTS, History, Incident, Node
from rallypoint.testing.agent.invariants.log_lines import Says
from rallypoint.testing.agent.invariants.promises.any_rendezvous import INVARIANTS, Invariant
from rallypoint.testing.agent.invariants.promises.endings import end_limit_s, nodes_that_must_exit
from rallypoint.testing.agent.invariants.promises.protocol import is_worth_recording
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.cluster import Cluster, Fault, FaultKind, NodeSpec
from rallypoint.testing.results import Violation
from rallypoint.testing.run import Run
from rallypoint.testing.schedule import Finish, Schedule, Settle, Start, Step, Wait, describe_step

LAST_STEPS: tuple[Step, ...] = (Settle(), Finish(), Settle())
LATE_NODE_S = 3
NEW_GUARD_S = 2.5
"""By then, an agent that acts has replaced a dead guard."""


class JobRun(Run):
    """One job of agents. Without ``policies``, only the invariants of every rendezvous are checked."""

    def __init__(self, cluster: Cluster, *, policies: bool = True, only: Collection[str] = ()) -> None:
        self.history = History(cluster, must_grow=policies)
        self.invariants: Mapping[str, Invariant] = {**INVARIANTS, **POLICIES} if policies else INVARIANTS
        super().__init__(cluster, self.history.ledger, self.invariants, policies=policies, only=only)
        self._simulation = cluster if isinstance(cluster, SimulatedCluster) else None
        self._wait_until = cluster.wait_until
        if self._simulation is not None:
            self.history.crashes = self._simulation.world.crashes
            if policies and is_worth_recording(cluster.job):
                self.history.requests = self._simulation.record_requests()
            self._wait_until = self._simulation.wait_for_change

    @property
    def counts(self) -> Counter[str]:
        """How much has happened."""
        history = self.history
        sizes = {"agents": history.nodes, "rounds": history.rounds, "workers": self.cluster.workers()}
        return Counter(jobs=1, **{name: len(items) for name, items in sizes.items()}, faults=len(history.incidents))

    @property
    def is_ready_for_late_node(self) -> bool:
        """Whether a simulated job has ended undisturbed, on a store that outlives it."""
        history = self.history
        faults = history.faults_affecting(history.calm_at, math.inf)
        is_undisturbed = all(incident.fault.kind is FaultKind.FAIL_WORKER for incident in faults)
        has_store = self._policies and self._simulation is not None and self.cluster.store_node is None
        return has_store and is_undisturbed and all(node.exit_code is not None for node in history.nodes.values())

    @property
    def node_names(self) -> Collection[str]:
        return self.history.nodes

    def play_to_end(self) -> None:
        for step in LAST_STEPS:
            self._perform(step)
            self.check_all()

    def add_late_node(self) -> None:
        """Start one more node after ``play_to_end``, and add all that to the schedule."""
        self._steps += LAST_STEPS
        for step in (Start(self.unused_name("L")), Wait(LATE_NODE_S)):
            self.perform(step)
        self.check_all()

    def _find_evidence(self, invariant: str) -> Iterator[str]:
        return self.invariants[invariant](self.history)

    def _perform(self, step: Step) -> None:
        super()._perform(step)
        self.history.update_groups()

    def _control(self, step: Step) -> None:
        if not isinstance(step, Finish):
            raise ValueError(f"this step is only for bare handlers: {describe_step(step)}")
        if not self.history.is_finishing:
            self.history.finishing_since = self.cluster.now
            self.cluster.finish_training()

    def _wait(self, seconds: float) -> None:
        end = self.cluster.now + seconds
        while self.cluster.now < end:
            self._wait_until(self._observe, min(end - self.cluster.now, 1000 * self.cluster.poll_s))

    def _start(self, name: str, spec: NodeSpec) -> None:
        nodes = self.history.nodes
        machine = nodes[spec.host].machine if spec.host in nodes else name
        is_occupied = any(node.machine == machine and node.exit_code is None for node in nodes.values())
        if name in nodes or is_occupied or (self.history.has_ended and not self.is_ready_for_late_node):
            return
        nodes[name] = Node(spec, self.cluster.now, machine)
        self.cluster.start_node(name, spec if spec.host in nodes else replace(spec, host=""))

    def _inject(self, fault: Fault) -> None:
        history = self.history
        needs_node = not (fault.at_request or fault.kind.is_of_store)
        if (needs_node or fault.node) and fault.node not in history.healthy_nodes():
            return
        if fault.kind is FaultKind.CUT_PEER and fault.peer not in history.nodes:
            return
        if fault.kind is FaultKind.HANG_WORKER:  # Only a peer's collective can notice it.
            members = self.cluster.training_nodes()
            since = max((worker.started_at for worker in self.cluster.workers()), default=0)
            hung = {hang.fault.node for hang in history.faults_of({FaultKind.HANG_WORKER}) if hang.time >= since}
            if fault.node not in members or set(members) <= {fault.node, *hung} or history.is_finishing:
                return
        if fault.kind is FaultKind.KILL_GUARD and self._may_agent_be_held_up():
            return
        if self._simulation is None:
            self._note(Incident(self.cluster.now, fault))
        self.cluster.inject(fault)
        if fault.kind is FaultKind.KILL_GUARD:
            self._wait(NEW_GUARD_S)

    def _may_agent_be_held_up(self) -> bool:
        """rallypoint assumes that a guard does not die while its agent stands still, or just before."""
        is_armed = self._simulation is not None and self._simulation.is_armed
        return is_armed or any(incident.end > self.cluster.now for incident in self.history.incidents)

    def _note(self, incident: Incident) -> None:
        self.history.incidents.append(incident)
        if incident.fault.kind in FATAL_FAULTS:
            node = self.history.nodes[incident.fault.node]
            node.lost_at = min(node.lost_at, incident.time)

    def _observe(self) -> None:
        history = self.history
        if self._simulation is not None:
            for time, fault in self._simulation.struck[len(history.incidents) :]:
                self._note(Incident(time, fault))
        for name, code in self.cluster.exit_codes().items():
            if history.nodes[name].exit_code is None:
                history.nodes[name].exit_code, history.nodes[name].exited_at = code, self.cluster.now
                if self._was_turned_away(name):
                    history.nodes[name].lost_at = self.cluster.now
                history.update_groups()

    def _was_turned_away(self, name: str) -> bool:
        """A job goes on without a machine that keeps being lost, so the exit of its node counts as one more loss."""
        nodes = self.history.nodes
        machines = [nodes[incident.fault.node].machine for incident in self.history.faults_of(FATAL_FAULTS)]
        if nodes[name].lost_at != math.inf or machines.count(nodes[name].machine) < 3:
            return False
        return bool(self.history.log.find(Says.TURNED_AWAY, name))

    def _settle(self) -> None:
        while (left_s := self._settling_deadline() - self.cluster.now) >= 0:
            if self._wait_until(self._is_settled, left_s + self.cluster.poll_s):
                break
        if self._simulation is not None:
            self._simulation.disarm()

    def _settling_deadline(self) -> float:
        history = self.history
        if not (history.has_ended or history.is_finishing):
            return max(history.quiet_since, history.calm_at) + history.recovery_limit_s
        exits = [node.exited_at for node in history.nodes.values() if node.has_exited_by_itself]
        return max(history.quiet_since, min(exits, default=0)) + end_limit_s(history)

    def _is_settled(self) -> bool:
        history = self.history
        self._observe()
        if history.has_ended:
            return not (self._policies and nodes_that_must_exit(history))
        self._replace_lost_nodes()
        if history.is_finishing or not history.is_calm():
            return False
        history.calm_at = self.cluster.now
        return True

    def _replace_lost_nodes(self) -> None:
        store_node, history = self.cluster.store_node, self.history
        if store_node in history.nodes and history.nodes[store_node].exit_code is not None:
            self._start(self.unused_name("R"), NodeSpec(host=store_node))
        if self.cluster.store_node in (None, *history.healthy_nodes()):
            for _ in range(self.cluster.job.min_nodes - len(history.healthy_nodes())):
                self._start(self.unused_name("R"), NodeSpec())


def replay(schedule: Schedule, cluster: Cluster) -> tuple[JobRun, Violation | None]:
    """Play a schedule on a new cluster, up to its first violation, and close the cluster."""
    run = JobRun(cluster, policies=schedule.policies, only=schedule.only)
    with cluster:
        return run, run.play(schedule.steps)


def shrink(
    violation: Violation, play: Callable[[Schedule], Violation | None], attempts: int = 1, timeout_s: float = math.inf
) -> Violation:
    """Drop what the violation does not need. A smaller schedule has other timing, so each gets several seeds."""

    def reproduce(schedule: Schedule) -> Violation | None:
        jobs = (replace(schedule.job, seed=schedule.job.seed + attempt) for attempt in range(attempts))
        results = (play(replace(schedule, job=job)) for job in jobs)
        return next((result for result in results if result and result.invariant == violation.invariant), None)

    position = misses = 0
    deadline = monotonic() + timeout_s
    while monotonic() < deadline and misses < len(candidates := list(simplifications(violation.schedule))):
        if smaller := reproduce(candidates[position % len(candidates)]):
            violation, misses = smaller, 0
        else:
            position, misses = position + 1, misses + 1
    return violation


def simplifications(schedule: Schedule) -> Iterator[Schedule]:
    """Yield the schedules that are simpler by one change."""
    steps, job = schedule.steps, schedule.job
    for index, step in reversed(list(enumerate(steps))):
        yield replace(schedule, steps=steps[:index] + steps[index + 1 :])
        if isinstance(step, Start) and step.spec != (plain := NodeSpec(host=step.spec.host, kind=step.spec.kind)):
            yield replace(schedule, steps=(*steps[:index], Start(step.name, plain), *steps[index + 1 :]))
    if job.collectives_hang:
        yield replace(schedule, job=replace(job, collectives_hang=False))
