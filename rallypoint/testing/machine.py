"""The state machine for whole jobs: hypothesis starts nodes and injects faults, and the invariants watch the job."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, ClassVar, TypeVar

from hypothesis import Phase, event, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from rallypoint.testing.cluster import Cluster, Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.history import FATAL_FAULTS, REGISTRATION_S, SHUTDOWN_TIMEOUT_S
from rallypoint.testing.invariants import INVARIANTS, Invariant
from rallypoint.testing.policies import POLICIES
from rallypoint.testing.reporting import FailedJob, shorten_events, with_short_failures
from rallypoint.testing.run import JobRun, Violation
from rallypoint.testing.schedule import Finish, Schedule, Settle, Start, Step, Wait
from rallypoint.testing.simulation import BACKENDS, Program, SimulatedCluster
from rallypoint.testing.simulation.sites import request_sites

_T = TypeVar("_T")
STEPS_PER_JOB = 4
HYPOTHESIS_STEPS = 50
MAX_INCIDENTS = 12
REAL_WAIT_S = 5
"""No fault and no wait lasts longer on a real cluster."""
WARM_UP_S = 2
"""By then, the workers have done their first collectives, and a leader has read all heartbeats."""
LONGER_THAN_ANY_WAIT_S = 260
PAST_LIFETIME_S = 20
SHORT_CLOSED_TTL_S = 300
LONGER_THAN_ANY_LEASE_S = 620
"""With ``SHORT_CLOSED_TTL_S``, nothing that a job keeps in etcd lasts this long unless it is renewed."""
WRITING_FUNCTION = re.compile(r"write|publish|mark_|replace|swap|set_state")
SWAPPING_FUNCTION = re.compile(r"replace|swap")

INSTANT_FAULTS = FATAL_FAULTS | {FaultKind.FAIL_WORKER, FaultKind.KILL_GUARD, FaultKind.RESET, FaultKind.LOSE_REPLY}
STORE_FAULTS = [kind for kind in FaultKind if kind.is_of_store]
LOSSES = [FaultKind.KILL, FaultKind.TERMINATE, FaultKind.KILL_AGENT, FaultKind.POWER_OFF]
DISTURBANCES = [kind for kind in FaultKind if kind not in (*STORE_FAULTS, *LOSSES, FaultKind.FAIL_WORKER)]


def weighted(weights: Mapping[_T, int]) -> st.SearchStrategy[_T]:
    """Draw the keys in these proportions. Shrinking leads to the first."""
    return _sampled_from(*(value for value, weight in weights.items() for _ in range(weight)))


@lru_cache(maxsize=256, typed=True)
def _sampled_from(*values: _T) -> st.SearchStrategy[_T]:
    """hypothesis takes longer to make and validate a strategy than to draw from it."""
    return st.sampled_from(values)


NUMBERS = st.integers(0, 23)
"""Chooses among whatever the running job has. So no draw depends on the job, whose real timing is not repeatable."""
SECONDS = weighted({1: 5, 4: 3, 7: 2, 8.5: 2, 12: 3, 19: 2, 50: 1})
AFTERWARDS = weighted({Settle(): 5, Wait(0): 2, Wait(0.1): 1, Wait(0.5): 1, Wait(3): 1, Wait(12): 1})
AFTER_START: st.SearchStrategy[Step] = weighted({Settle(): 6, Wait(0): 1, Wait(0.2): 1})
NODES = st.builds(
    NodeSpec,
    workers=weighted({1: 3, 2: 2, 3: 1}),
    role=weighted({"default": 5, "server": 1}),
    start_s=weighted({0: 24, 14: 1}),
    stop_s=weighted({0: 9, 5: 1}),
    finish_s=weighted({0: 5, 3: 1}),
)


def _runs_simulated(machine: JobMachine) -> bool:
    """Preconditions see only simulated jobs. Rules for real ones are always enabled, and may do nothing."""
    return machine.cluster.is_simulated and machine.is_running


def _trains(machine: JobMachine) -> bool:
    return _runs_simulated(machine) and not machine.run.history.is_finishing and bool(machine.cluster.training_nodes())


class JobMachine(RuleBasedStateMachine):
    """Random faults on one job. Derive a class, set its attributes, and let pytest collect its ``TestCase``.

    Your own rules change the job through ``perform``, so that a saved schedule has their steps. Your own invariants
    look at ``cluster``. The backends of rallypoint are simulated by default, and all others run on real agents.
    """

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
    schedule_folder: ClassVar[Path] = Path(".hypothesis", "schedules")
    """Where the schedule and the logs of a failure are saved."""

    cluster: Cluster
    run: JobRun

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Many short jobs find more than a few long ones, unless the user has chosen a number of steps.

        The phase ``explain`` is left out, because it traces every line of a failing job and takes minutes.
        """
        super().__init_subclass__(**keywords)
        if not set(cls.faults) <= set(FaultKind):
            raise ValueError(f"{cls.__name__}.faults must be a collection of FaultKind, not {cls.faults!r}")
        given = cls.TestCase.settings
        steps = STEPS_PER_JOB + 1 if given.stateful_step_count == HYPOTHESIS_STEPS else given.stateful_step_count
        phases = [phase for phase in given.phases if phase is not Phase.explain]
        cls.TestCase.settings = settings(given, stateful_step_count=steps, phases=phases, report_multiple_bugs=False)
        cls.TestCase.runTest = with_short_failures(cls.TestCase.runTest)

    def __init__(self) -> None:
        super().__init__()
        self.has_failed = False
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
        from rallypoint.testing.real import RealCluster

        return RealCluster(job, self.launcher, self.endpoint, self.device)

    def create_run(self) -> JobRun:
        return JobRun(self.cluster, policies=self.checks_policies(), only=self.only)

    def draw_conf(self, data: st.DataObject) -> dict[str, str]:
        """Return the ``--rdzv-conf`` of one job. Real jobs get short timeouts."""
        if not self.is_simulated():
            conf = {"last_call_timeout": "1"}
            if self.backend in BACKENDS and not self.device:  # Workers that import torch keep the machine busy.
                has_heartbeats = self.backend in ("rallypoint-c10d", "rallypoint-etcd-v2")
                conf.update({"keep_alive_interval": "1"} if has_heartbeats else {"keep_alive_ttl": "3"})
            return {**conf, **self.conf}
        conf = {"last_call_timeout": data.draw(weighted({"1": 6, "30": 1})), "join_timeout": "400"}
        if ports := data.draw(weighted({"": 12, "29500-29503": 3, "29500": 1})):
            conf["ports"] = ports
        if self.max_nodes > 2 and data.draw(weighted({False: 7, True: 1})):
            conf["node_unit"] = "2"
        if outage_timeout := data.draw(weighted({"40": 5, "15": 2, "": 2})):
            conf["outage_timeout"] = outage_timeout
        if data.draw(weighted({False: 3, True: 1})):
            conf["hang_timeout"] = "5"
        if self.backend == "rallypoint-etcd3" and data.draw(weighted({False: 39, True: 1})):
            conf["closed_ttl"] = str(SHORT_CLOSED_TTL_S)
        return {**conf, **self.conf}

    def perform(self, *steps: Step) -> None:
        """Act on the job, and add the steps to its schedule."""
        for step in steps:
            is_possible = not isinstance(step, Fault) or step.kind in self._possible_faults()
            if is_possible and self.is_running and step != Wait(0):
                self.run.perform(step)
                if step == Settle():
                    self.perform(Wait(self._rest_s))

    def report(self, violation: Violation) -> None:
        """Save the schedule and fail."""
        self._save(violation, violation.schedule, violation.invariant)
        raise violation

    def _save(self, error: AssertionError, schedule: Schedule, name: str) -> None:
        """hypothesis runs the smallest failing example last, so that one stays."""
        file = self.schedule_folder / f"{type(self).__name__}-{name}.json"
        options = {"--launcher": shlex.join(self.launcher), "--endpoint": self.endpoint, "--device": self.device}
        given = [f"{option}={value}" for option, value in options.items() if value]
        FailedJob(schedule, self.cluster.timeline(), file, given).attach_to(error)

    @initialize(data=st.data())
    def start_job(self, data: st.DataObject) -> None:
        count = data.draw(st.sampled_from(range(self.min_size, self.max_nodes + 1)))
        standbys = data.draw(weighted({0: 4, 1: 3, -1: 2, 2: 2}))
        high = min(self.max_nodes, max(data.draw(weighted({2: 7, 1: 1})), count - standbys))
        low = max(1, min(count, high) - data.draw(weighted({0: 2, 1: 2, 2: 1})))
        max_restarts = data.draw(weighted({3: 5, 1: 2, 0: 1}))
        hangs = self.is_simulated() and data.draw(weighted({False: 2, True: 1}))
        conf = self.draw_conf(data)
        unit = int(conf.get("node_unit", 1))
        low, high = max(unit, low - low % unit), max(unit, min(high + unit - 1, self.max_nodes) // unit * unit)
        job = JobSpec(self.backend, low, high, max_restarts, conf, hangs, data.draw(st.integers(0, 999)))
        specs = [data.draw(NODES) for _ in range(min(count, 4))] + [NodeSpec()] * (count - 4)
        afterwards: Step = data.draw(AFTER_START)
        if self.is_simulated():  # After a rest, the job knows its standbys, and the workers have warmed up.
            self._rest_s = data.draw(weighted({0: 2, REGISTRATION_S: 1}))
            self._has_late_node = data.draw(weighted({False: 2, True: 1}))
        self.cluster = self.create_cluster(job)
        self.run = self.create_run()
        for spec in specs:
            self._start(spec)
        self.perform(afterwards)
        if self.is_simulated() and conf.get("closed_ttl") == str(SHORT_CLOSED_TTL_S):
            self.perform(Settle(), Wait(LONGER_THAN_ANY_LEASE_S))

    @rule(node=NUMBERS, afterwards=AFTERWARDS)
    def fail_worker(self, node: int, afterwards: Step) -> None:
        self.perform(self._fault(FaultKind.FAIL_WORKER, node), afterwards)

    @rule(kind=st.sampled_from(LOSSES), node=NUMBERS, afterwards=AFTERWARDS, comes_back=st.booleans())
    def lose_node(self, kind: FaultKind, node: int, afterwards: Step, comes_back: bool) -> None:
        fault = self._fault(kind, node)
        may_kill = self.cluster.is_simulated and FaultKind.KILL in self._possible_faults()
        if comes_back and node % 4 == 1 and may_kill and self._has_restart_left():
            fault = self._kill_twice(fault)
        self.perform(fault, Wait(0.1) if comes_back and afterwards == Settle() else afterwards)
        if comes_back:
            self._start(NodeSpec(host=fault.node))
            self.perform(afterwards)

    @rule(spec=NODES, afterwards=AFTERWARDS)
    def add_node(self, spec: NodeSpec, afterwards: Step) -> None:
        self._start(spec)
        if self.cluster.is_simulated and spec.workers > 1:  # Newcomers compete for the vacant places.
            self._start(NodeSpec())
        self.perform(afterwards)

    @precondition(_trains)
    @rule(
        kind=weighted({**dict.fromkeys(DISTURBANCES, 1), FaultKind.HANG_WORKER: 3, None: 2}),
        node=NUMBERS,
        seconds=SECONDS,
    )
    def disturb_warm_job(self, kind: FaultKind | None, node: int, seconds: float) -> None:
        """Let one fault take its course in a job that has trained for a while. Without a kind, the store stalls."""
        self.perform(Settle(), Wait(WARM_UP_S))
        if kind is None:
            self._disturb_store(FaultKind.STORE_RESTART, seconds + self.run.history.heartbeat_timeout_s)
        else:
            self.perform(self._fault(kind, node, seconds))
        self.perform(Settle())

    @rule(kind=st.sampled_from(DISTURBANCES), node=NUMBERS, seconds=SECONDS, afterwards=AFTERWARDS)
    def disturb_node(self, kind: FaultKind, node: int, seconds: float, afterwards: Step) -> None:
        self.perform(self._fault(kind, node, seconds), afterwards)

    @rule(kind=st.sampled_from(STORE_FAULTS), seconds=SECONDS, afterwards=AFTERWARDS)
    def disturb_store(self, kind: FaultKind, seconds: float, afterwards: Step) -> None:
        self._disturb_store(kind, seconds)
        self.perform(afterwards)

    @precondition(_trains)
    @rule(seconds=SECONDS, afterwards=AFTERWARDS)
    def cut_members_from_store(self, seconds: float, afterwards: Step) -> None:
        members = [name for name in self.cluster.training_nodes() if name != self.cluster.store_node]
        self.perform(*(Fault(FaultKind.CUT_STORE, name, seconds) for name in members), afterwards)

    @precondition(_trains)
    @rule(kind=weighted({FaultKind.KILL_AGENT: 1, FaultKind.PAUSE: 1}), node=NUMBERS, afterwards=AFTERWARDS)
    def lose_guard_and_then_agent(self, kind: FaultKind, node: int, afterwards: Step) -> None:
        """A pause outlasts the lifetime of the workers, so that only a new guard can stop them."""
        self.perform(Settle())
        lifetime_s = self.run.history.option("outage_timeout", 120) + SHUTDOWN_TIMEOUT_S
        fault = self._fault(kind, node, lifetime_s + PAST_LIFETIME_S)
        self.perform(Fault(FaultKind.KILL_GUARD, fault.node), fault, afterwards)

    @precondition(_trains)
    @rule(seconds=weighted({19: 2, 50: 2, 4: 1}), afterwards=AFTERWARDS)
    def put_members_behind_firewall(self, seconds: float, afterwards: Step) -> None:
        """The members go on training, and look dead to the standbys that watch them."""
        self.perform(Settle(), Wait(WARM_UP_S))
        self.perform(*(Fault(FaultKind.REJECT, name, seconds) for name in self.cluster.training_nodes()), afterwards)

    @precondition(_runs_simulated)
    @rule(data=st.data(), node=NUMBERS, afterwards=AFTERWARDS)
    def strike_during_a_change(self, data: st.DataObject, node: int, afterwards: Step) -> None:
        """Arm faults for exact requests, and then change the round. Random timing would miss these windows."""
        sites = request_sites(self.backend, self.program)
        untimed = FaultKind.HANG_WORKER, FaultKind.KILL_GUARD
        kinds = [kind for kind in (*DISTURBANCES, *LOSSES, *STORE_FAULTS) if kind not in untimed]
        for _ in range(data.draw(weighted({1: 2, 2: 1}))):
            kind = data.draw(st.sampled_from([FaultKind.LOSE_REPLY, FaultKind.PAUSE]) | st.sampled_from(kinds))
            function = data.draw(st.sampled_from(list(sites)))
            fault = self._fault(kind, node, data.draw(SECONDS))
            self.perform(
                Fault(kind, "", fault.seconds, fault.peer, 1 + data.draw(st.integers(0, sites[function] - 1)), function)
            )
        self._change_round(data, node)
        self.perform(Wait(0.5), afterwards)

    @precondition(_trains)
    @rule(data=st.data(), node=NUMBERS, afterwards=AFTERWARDS)
    def delay_a_write(self, data: st.DataObject, node: int, afterwards: Step) -> None:
        """Hold a node up between its read and its write, so that others overtake it or even go on without it."""
        sites = request_sites(self.backend, self.program)
        pattern = data.draw(st.sampled_from([SWAPPING_FUNCTION, WRITING_FUNCTION]))
        function = data.draw(st.sampled_from([name for name in sites if pattern.search(name)] or list(sites)))
        request = 1 + data.draw(st.integers(0, min(sites[function], 4) - 1))
        kind, seconds = (
            data.draw(weighted({FaultKind.PAUSE: 2, FaultKind.BLOCK: 1})),
            data.draw(weighted({16: 2, 1: 1})),
        )
        self.perform(Fault(kind, "", seconds, "", request, function))
        if data.draw(weighted({False: 2, True: 1})):
            self.perform(Fault(FaultKind.LOSE_REPLY, "", 0, "", request, function))
        self._change_round(data, node)
        self.perform(Wait(0.5), afterwards)

    @precondition(_runs_simulated)
    @rule(choice=st.integers(0, 23), node=NUMBERS)
    def leave_alone(self, choice: int, node: int) -> None:
        """Let a job run for long. Sometimes it has to recover from a failure while another fault outlasts all waits."""
        lasting = [FaultKind.BLOCK, FaultKind.PAUSE]
        # A slow store starves the heartbeats of etcd-v2, which share one value, and outlasts a short outage_timeout.
        if self.backend != "rallypoint-etcd-v2" and self.run.history.option("outage_timeout", 120) >= 40:
            lasting.append(FaultKind.STORE_SLOW)
        if 0 < choice <= len(lasting):
            fault = self._fault(lasting[choice - 1], node, LONGER_THAN_ANY_WAIT_S)
            self.perform(Settle(), fault, self._fault(FaultKind.FAIL_WORKER, node + 1), Settle())
        else:
            self.perform(Settle(), Wait(self.idle_s))

    @rule(
        afterwards=weighted({Wait(0): 2, Wait(0.2): 2, Wait(1): 2}), node=NUMBERS, fails=weighted({False: 4, True: 1})
    )
    def end_training(self, afterwards: Step, node: int, fails: bool) -> None:
        """Let the workers finish while further faults come, or let them fail until no restart is left.

        The last failure can come when other workers have already finished.
        """
        if fails:
            for _ in range(self.cluster.job.max_restarts - self.run.history.count_failures()):
                self.perform(Settle(), self._fault(FaultKind.FAIL_WORKER, node))
            self.perform(Settle())
            if self.cluster.is_simulated and afterwards != Wait(0):
                self._fail_after_first_node_finishes()
            else:
                self.perform(self._fault(FaultKind.FAIL_WORKER, node))
        elif len(self.run.history.incidents) > 0 or node % 2:
            self.perform(Finish(), afterwards)

    @invariant()
    def is_a_rendezvous(self) -> None:
        self._check(INVARIANTS)

    @invariant()
    def keeps_rallypoints_promises(self) -> None:
        if self.checks_policies():
            self._check(POLICIES)

    def teardown(self) -> None:
        """Play the job to its end, unless the example has failed or was abandoned."""
        if not hasattr(self, "run"):
            return
        shorten_events()
        error = sys.exc_info()[1]
        if isinstance(error, AssertionError) and not self.has_failed:  # That is the user's own invariant.
            self._save(error, self.run.schedule, "assertion")
        with self.cluster:
            try:
                if error is None and not self.has_failed:
                    self.run.play_to_end()
                    if self._has_late_node and self.run.is_ready_for_late_node:
                        self.run.add_late_node()
            except Violation as violation:
                self._fail(violation)
        for incident in self.run.history.incidents:
            event(f"fault: {incident.fault.kind.value}")
        event(f"rounds: {min(len(self.run.history.rounds), 5)}")

    def _check(self, invariants: Mapping[str, Invariant]) -> None:
        try:
            if not self.has_failed:
                self.run.check(invariants)
        except Violation as violation:
            self._fail(violation)

    def _fail(self, violation: Violation) -> None:
        self.has_failed = True
        self.report(violation)

    def _possible_faults(self) -> frozenset[FaultKind]:
        return self.cluster.supported_faults.intersection(self.faults)

    def _start(self, spec: NodeSpec) -> None:
        if len(self.run.history.healthy_nodes()) < self.max_nodes:
            workers = min(spec.workers, self.max_workers)
            times = (spec.start_s, spec.stop_s, spec.finish_s) if self.cluster.is_simulated else (0, 0, 0)
            self.perform(Start(self.run.unused_name("N"), NodeSpec(workers, spec.role, spec.host, *times)))

    def _disturb_store(self, kind: FaultKind, seconds: float) -> None:
        """A store in an agent cannot be full or restarted. Instead, it stalls together with its network."""
        host = self.cluster.store_node
        if host is not None and self.cluster.is_simulated and kind not in self.cluster.supported_faults:
            self.perform(Fault(FaultKind.PAUSE, host, seconds), Fault(FaultKind.CUT_STORE, host, seconds))
        else:
            self.perform(self._fault(kind, 0, seconds))

    def _has_restart_left(self) -> bool:
        return self.run.history.count_failures() < self.cluster.job.max_restarts

    def _kill_twice(self, fault: Fault) -> Fault:
        """Kill a node and start it again, as if it kept running out of memory. Return the next such kill."""
        name = fault.node
        for _ in range(2):
            self.perform(Settle(), Fault(FaultKind.KILL, name), Wait(0.1))
            host, name = name, self.run.unused_name("N")
            self.perform(Start(name, NodeSpec(host=host)))
        self.perform(Settle())
        return Fault(FaultKind.KILL, name)

    def _fail_after_first_node_finishes(self) -> None:
        members = self.cluster.training_nodes()
        self.perform(Finish())
        for _ in range(10):
            self.perform(Wait(0.03))
            running = list(dict.fromkeys(worker.node for worker in self.cluster.workers() if worker.is_running))
            if running and len(running) < len(members):
                self.perform(Fault(FaultKind.FAIL_WORKER, running[0]))
                return

    def _change_round(self, data: st.DataObject, node: int) -> None:
        change = data.draw(weighted({FaultKind.FAIL_WORKER: 3, FaultKind.KILL: 2, "join": 2, "finish": 1}))
        if isinstance(change, FaultKind):
            self.perform(self._fault(change, node))
        elif change == "join":
            self._start(NodeSpec())
        else:
            self.perform(Finish())

    def _fault(self, kind: FaultKind, number: int, seconds: float = 0) -> Fault:
        """The loss of the store's host is the end of the job on most backends, so it is spared on real clusters."""
        nodes = self.run.history.healthy_nodes()
        if kind in FATAL_FAULTS and (number % 3 or not self.cluster.is_simulated):
            nodes = [name for name in nodes if name != self.cluster.store_node]
        if kind in (FaultKind.FAIL_WORKER, FaultKind.HANG_WORKER):
            nodes = self.cluster.training_nodes() or nodes
        node, peer = (nodes[(number + offset) % len(nodes)] if nodes else "" for offset in (0, 1))
        if not self.cluster.is_simulated:
            seconds = min(seconds, REAL_WAIT_S)
        return Fault(
            kind,
            "" if kind in STORE_FAULTS else node,
            0 if kind in INSTANT_FAULTS else seconds,
            peer if kind is FaultKind.CUT_PEER else "",
        )
