"""Draws one job and plays it: its options, its nodes, and a few of the moves in ``moves.py``.

One small job in four on a TCPStore has a MAX of 20, so that its nodes write in batches. Half of the jobs have only one
step, because the strictest invariants apply only while nothing else disturbs a job. Every fourth job of a campaign
repeats an earlier one up to a rarely reached request, and injects a fault there.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import ClassVar, TypeVar

from rallypoint.testing.agent.choices import Choices
from rallypoint.testing.agent.invariants.limits import REGISTRATION_S
from rallypoint.testing.agent.moves import MOVES, Move, draw_erratic_store
from rallypoint.testing.agent.run import JobRun
from rallypoint.testing.agent.simulation.cluster import BACKENDS, C10D, SimulatedCluster
from rallypoint.testing.agent.simulation.program import Program
from rallypoint.testing.agent.simulation.training import Habit
from rallypoint.testing.cluster import Cluster, EtcdRoute, Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.results import Violation
from rallypoint.testing.schedule import Settle, Start, Step, Wait

_T = TypeVar("_T")
MOVES_PER_JOB = 4
MAX_INCIDENTS = 12
BATCHING_MAX_NODES = 20
"""A job on a TCPStore with this MAX writes in batches, even if it has only a few nodes."""
SHORT_CLOSED_TTL_S = 300
LONGER_THAN_ANY_LEASE_S = 620
"""With ``SHORT_CLOSED_TTL_S``, nothing that a job keeps in etcd lasts this long unless it is renewed."""
AFTER_START: Mapping[Step, int] = {Settle(): 6, Wait(0): 1, Wait(0.2): 1}
HABITS = {Habit.HANDLER: 4, Habit.NONE: 1, Habit.CLEAN_UP: 2, Habit.BUSY_CHILD: 1, Habit.IDLE_CHILD: 1}
REPEAT_SIGNAL_S = {0: 9, 0.002: 1, 0.1: 1, 1: 1}
OWN_OPTIONS = ("health_command", "true", 4), ("fatal_exit_codes", "42+43", 3), ("outage_timeout", "70", 10)
"""One node in so many has this option for itself."""
ROUTES = (*[EtcdRoute.DIRECT] * 14, *(route for route in EtcdRoute if route is not EtcdRoute.LATE_EVENTS))
"""A job's events come late while its store is erratic."""
"""The seed of a job on etcd chooses one of these, so that the same draws give the same moves on every backend."""
MIX_FACTORS = (0, 0, 1, 1, 4)
"""Each job multiplies the weight of each move and fault by one of these. So some jobs repeat what others never do."""


@dataclass(frozen=True)
class Opening:
    """All that is drawn before the first move of a job."""

    job: JobSpec
    nodes: Sequence[NodeSpec]
    afterwards: Step
    rest_s: float = 0
    """The wait after each ``Settle``. After a rest, the job knows its standbys, and the workers have warmed up."""
    has_late_node: bool = False
    mix: int = 0
    """The seed of the job's ``MIX_FACTORS``, or 0 if it has none."""
    fault: Fault | None = None
    """It begins before the first nodes start."""


class JobGenerator:
    """Random faults on one job. The attributes of a derived class say what is tested."""

    backend: ClassVar[str] = BACKENDS[0]
    """Any name that torchrun's ``--rdzv-backend`` accepts."""
    conf: ClassVar[Mapping[str, str]] = {}
    """Entries of ``--rdzv-conf`` that every job has."""
    real: ClassVar[bool] = False
    """Whether real agents run a backend that could be simulated. Each of the next three attributes implies it."""
    launcher: ClassVar[Sequence[str]] = ()
    """A command in place of torchrun."""
    endpoint: ClassVar[str] = ""
    """A store that is running already."""
    device: ClassVar[str] = ""
    """The workers use gloo with "cpu", and hccl with "npu"."""
    program: ClassVar[Program | None] = None
    """The code that is simulated, if it is not the installed one."""
    policies: ClassVar[bool | None] = None
    """Whether rallypoint's own rules are checked, too. By default they are for its own backends."""
    only: ClassVar[Collection[str]] = ()
    """The names of the invariants to check, if not all."""
    faults: ClassVar[Collection[FaultKind]] = frozenset(FaultKind)
    """The faults to inject, as far as the cluster supports them."""
    min_size: ClassVar[int] = 2
    max_nodes: ClassVar[int] = 4
    """A job starts with ``min_size`` to ``max_nodes`` nodes, and never has more at a time."""
    max_workers: ClassVar[int] = 3
    """How many workers a node has at most."""
    idle_s: ClassVar[float] = 15
    """For how long a simulated job is sometimes left alone."""
    moves: ClassVar[Sequence[Move]] = MOVES

    cluster: Cluster
    run: JobRun

    def __init__(self, choices: Choices) -> None:
        self.has_failed = False
        self._choices = choices
        self._opening: Opening | None = None
        """How the job starts, if that has been drawn beforehand."""
        self._mix = 0
        self._rest_s = 0.0
        self._has_late_node = False

    @classmethod
    def is_simulated(cls) -> bool:
        return cls.backend in BACKENDS and not (cls.real or cls.launcher or cls.endpoint or cls.device)

    @classmethod
    def checks_policies(cls) -> bool:
        return cls.backend.startswith("rallypoint") if cls.policies is None else cls.policies

    @property
    def is_running(self) -> bool:
        """Whether there is still a job to act on."""
        history = self.run.history
        return not (self.has_failed or history.has_ended) and len(history.incidents) < MAX_INCIDENTS + self.max_nodes

    def create_cluster(self, job: JobSpec) -> Cluster:
        if self.is_simulated():
            return SimulatedCluster(job, self.program)
        from rallypoint.testing.agent.real import RealCluster

        return RealCluster(job, self.launcher, self.endpoint, self.device)

    def create_run(self) -> JobRun:
        return JobRun(self.cluster, policies=self.checks_policies(), only=self.only)

    def report(self, violation: Violation) -> None:
        raise violation

    def play(self, moves: int = MOVES_PER_JOB) -> None:
        """Play one whole job, and close its cluster."""
        try:
            self.start_job()
            self.check_promises()
            for _ in range(moves):
                if self.is_running:
                    self.make_move()
                    self.check_promises()
            self.end_job()
        finally:
            if hasattr(self, "cluster"):
                self.cluster.close()

    def pick(self, options: Mapping[_T, int] | Iterable[_T]) -> _T:
        """Draw one option. A mapping gives their weights. Shrinking leads to the first."""
        weights = options if isinstance(options, Mapping) else dict.fromkeys(options, 1)
        values: list[_T] = list(weights)
        return values[self._choices.choose_index(list(weights.values()))]

    def one_in(self, count: int) -> bool:
        return self.pick({False: count - 1, True: 1})

    def pick_kind(self, kinds: Mapping[FaultKind, int]) -> FaultKind:
        """Draw a kind of fault from this job's mix."""
        mixed = {kind: weight * self._mix_factor(kind.name) for kind, weight in kinds.items()}
        return self.pick(mixed if any(mixed.values()) else kinds)

    def draw_options(self) -> dict[str, str]:
        """Return the ``--rdzv-conf`` of one job. Real jobs get short timeouts."""
        if not self.is_simulated():
            conf = {"last_call_timeout": "1"}
            if self.backend in BACKENDS and not self.device:  # Workers that import torch keep the machine busy.
                has_heartbeats = self.backend in ("rallypoint-c10d", "rallypoint-etcd-v2")
                conf.update({"keep_alive_interval": "1"} if has_heartbeats else {"keep_alive_ttl": "3"})
            return {**conf, **self.conf}
        conf = {"last_call_timeout": self.pick({"1": 6, "30": 1}), "join_timeout": "400"}
        if ports := self.pick({"": 12, "29500-29503": 3, "29500": 1}):
            conf["ports"] = ports
        if self.max_nodes > 2 and self.one_in(8):
            conf["node_unit"] = "2"
        if outage_timeout := self.pick({"40": 5, "15": 2, "": 2}):
            conf["outage_timeout"] = outage_timeout
        if self.one_in(4):
            conf["hang_timeout"] = "5"
        if self.backend == "rallypoint-etcd3" and self.one_in(40):
            conf["closed_ttl"] = str(SHORT_CLOSED_TTL_S)
        return {**conf, **self.conf}

    def draw_job(self, nodes: int) -> JobSpec:
        """Return the options of a job that starts with so many nodes."""
        standbys = self.pick({0: 4, 1: 3, -1: 2, 2: 2})
        high = min(self.max_nodes, max(self.pick({2: 7, 1: 1}), nodes - standbys))
        low = max(1, min(nodes, high) - self.pick({0: 2, 1: 2, 2: 1}))
        max_restarts = self.pick({3: 5, 1: 2, 0: 1})
        hangs = self.is_simulated() and self.one_in(3)
        conf = self.draw_options()
        unit = int(conf.get("node_unit", 1))
        low, high = max(unit, low - low % unit), max(unit, min(high + unit - 1, self.max_nodes) // unit * unit)
        if self.is_simulated() and self.backend == C10D and self.one_in(4):
            high = max(high, BATCHING_MAX_NODES - BATCHING_MAX_NODES % unit)
        return JobSpec(self.backend, low, high, max_restarts, conf, hangs, self.pick(range(1000)))

    def draw_node(self) -> NodeSpec:
        spec = NodeSpec(min(self.pick({1: 3, 2: 2, 3: 1}), self.max_workers), self.pick({"default": 5, "server": 1}))
        if not self.is_simulated():
            return spec
        start_s, stop_s, finish_s = self.pick({0: 24, 14: 1}), self.pick({0: 6, 5: 1}), self.pick({0: 5, 3: 1})
        habits = ",".join(self.pick(HABITS).value for _ in range(spec.workers if stop_s else 0))
        own = {name: value for name, value, rarity in OWN_OPTIONS if self.one_in(rarity) and name not in self.conf}
        conf = ",".join(f"{name}={value}" for name, value in own.items())
        spec = replace(spec, start_s=start_s, stop_s=stop_s, finish_s=finish_s, habits=habits, conf=conf)
        return replace(spec, repeat_signal_s=self.pick(REPEAT_SIGNAL_S))

    def draw_opening(self) -> Opening:
        count = self.pick(range(min(self.min_size, self.max_nodes), self.max_nodes + 1))
        job = self.draw_job(count)
        nodes = [self.draw_node() for _ in range(min(count, 4))] + [NodeSpec()] * (count - 4)
        opening = Opening(job, nodes, self.pick(AFTER_START))
        if not self.is_simulated():
            return opening
        if self.backend != C10D and self.program is None and self._may_disturb_start():
            opening = replace(opening, job=replace(job, route=ROUTES[job.seed % len(ROUTES)]))
        rest_s = self.pick({0: 2, REGISTRATION_S: 1})
        opening = replace(opening, rest_s=rest_s, has_late_node=self.one_in(3), mix=self.pick(range(1000)))
        if self._may_disturb_start() and self.one_in(8):
            return replace(opening, fault=draw_erratic_store(self, self.pick([2, 8])))
        return opening

    def _may_disturb_start(self) -> bool:
        """Return whether a job may begin with a fault, or with an unusual route to etcd.

        A class with moves of its own gets no fault that they do not make.
        """
        return self.moves is MOVES

    def start_job(self) -> None:
        opening = self._opening or self.draw_opening()
        self._rest_s, self._has_late_node, self._mix = opening.rest_s, opening.has_late_node, opening.mix
        self.cluster = self.create_cluster(opening.job)
        self.run = self.create_run()
        if opening.fault is not None:
            self.perform(opening.fault)
        for spec in opening.nodes:
            self.start_node(spec)
        self.perform(opening.afterwards)
        if self.is_simulated() and opening.job.conf.get("closed_ttl") == str(SHORT_CLOSED_TTL_S):
            self.perform(Settle(), Wait(LONGER_THAN_ANY_LEASE_S))

    def make_move(self) -> None:
        possible = {move: move.weight for move in self.moves if move.is_possible(self)}
        mixed = {move: move.weight * self._mix_factor(move.make.__name__) for move in possible}
        self.pick(mixed if any(mixed.values()) else possible).make(self)

    def check_promises(self) -> None:
        self._check(self.run.check_all)

    def _check(self, check: Callable[[], None]) -> None:
        try:
            if not self.has_failed:
                check()
        except Violation as violation:
            self._fail(violation)

    def end_job(self) -> None:
        try:
            if not self.has_failed:
                self.run.play_to_end()
                if self._has_late_node and self.run.is_ready_for_late_node:
                    self.run.add_late_node()
        except Violation as violation:
            self._fail(violation)

    def perform(self, *steps: Step) -> None:
        """Act on the job, and add the steps to its schedule."""
        for step in steps:
            is_possible = not isinstance(step, Fault) or self.can_inject(step.kind)
            if is_possible and self.is_running and step != Wait(0):
                self.run.perform(step)
                if step == Settle():
                    self.perform(Wait(self._rest_s))

    def can_inject(self, kind: FaultKind) -> bool:
        return kind in self.faults and kind in self.cluster.supported_faults

    def start_node(self, spec: NodeSpec) -> None:
        """Start one more node, unless the job has ``max_nodes``."""
        if len(self.run.history.healthy_nodes()) < self.max_nodes:
            self.perform(Start(self.run.unused_name("N"), spec))

    def _mix_factor(self, name: str) -> int:
        return Random(f"{self._mix} {name}").choice(MIX_FACTORS) if self._mix else 1

    def _fail(self, violation: Violation) -> None:
        self.has_failed = True
        self.report(violation)
