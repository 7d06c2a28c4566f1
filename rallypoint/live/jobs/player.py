"""Plays one schedule on real agents. Like a job manager, it starts a new node whenever fewer than MIN are left."""

from __future__ import annotations

import itertools
import os
import pkgutil
import signal
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rallypoint.live.jobs.cluster import C10D, Cluster, use_release
from rallypoint.live.jobs.invariants import Violation, find_violations
from rallypoint.live.jobs.schedule import FAULTS, STEPS, Event, NodeSpec, Schedule, Trap
from rallypoint.live.processes.network import isolated
from rallypoint.npu.pool import lease_for, start_allowance

TTL_S = 3
PAUSE_S = TTL_S + 2
JOB_TIMEOUT_S = 1200


AGENT_PACKAGES = ("rallypoint.impl.agent", "rallypoint.impl.job", "rallypoint.impl.workers")


class Setting(NamedTuple):
    """How jobs are played. ``release`` is a folder with an earlier release, and ``patience_s`` the time to recover."""

    device: str = ""
    environment: Mapping[str, str] = {}
    release: str = ""
    patience_s: float = 120


class Outcome(NamedTuple):
    """The first violation if there was one, the agents' logs, and how often each thing has happened."""

    violation: Violation | None
    logs: str
    counts: Counter[str]


class _ViolatedError(Exception):
    pass


def play_job(schedule: Schedule, setting: Setting) -> Outcome:
    """Play and judge one job, in a network of its own. On NPUs it first waits for its devices."""
    start_s = start_allowance(setting.device)
    with lease_for(setting.device, setting.environment, schedule.max_world_size) as environment:
        leased = setting._replace(environment=environment, patience_s=setting.patience_s + 2 * start_s)
        return isolated(JOB_TIMEOUT_S + 10 * start_s)(_play_job)(schedule, leased)


def _play_job(schedule: Schedule, setting: Setting) -> Outcome:
    os.environ.update(setting.environment)
    player, violation = _Player(schedule, setting), None
    try:
        player.play()
    except _ViolatedError as error:
        violation = Violation(*error.args)
    cluster, started = player.cluster, player.cluster.events("started")
    counts = Counter(jobs=1, agents=len(cluster.agents), rounds=len({event.round for event in started}))
    counts.update(workers=len(started), events=len(schedule.events), traps=len(list(cluster.path.glob("trapped-*"))))
    return Outcome(violation, cluster.logs(), counts)


class _Player:
    def __init__(self, schedule: Schedule, setting: Setting) -> None:
        self._schedule = schedule
        self._setting = setting
        self._failures = 0
        self._victims: set[str] = set()
        self._paused: dict[str, float] = {}
        self._names = map(chr, itertools.count(ord("A")))
        # Without a restart to spare, a job that falls below MIN rightly fails instead of waiting for a new node.
        self._max_restarts = sum(event.kind == "fail" for event in schedule.events) + (schedule.min_nodes > 1)
        has_heartbeats = schedule.backend in (C10D, "rallypoint-etcd-v2")
        ttl = TTL_S * (10 if setting.device else 1)  # Workers that import torch keep the machine busy.
        conf = f"keep_alive_interval={ttl / 3}" if has_heartbeats else f"keep_alive_ttl={ttl}"
        nodes, restarts = f"{schedule.min_nodes}:{schedule.max_nodes}", f"--max-restarts={self._max_restarts}"
        conf += ",last_call_timeout=1"
        self.cluster = Cluster(schedule.backend, nodes, restarts, conf=conf, device=setting.device)

    def play(self) -> None:
        for spec in self._schedule.nodes:
            self._start(next(self._names), spec)
        members = self._wait_until_training()
        for event in self._schedule.events:
            self._perform(event, members)
            members = self._wait_until_training()
        if self._schedule.ends_badly:
            self._fail_until_the_end()
        else:
            self.cluster.touch("finish")
        self._wait_for_exit_codes(int(self._schedule.ends_badly))

    def _perform(self, event: Event, members: list[str]) -> None:
        targets = [node for node in members if event.kind in ("fail", "pause") or not self._hosts_store(node)]
        if event.kind == "join" or not targets:
            self._start(next(self._names), NodeSpec())
            return
        node = targets[event.target % len(targets)]
        if event.kind == "fail":
            self._failures += 1
            workers = set(self.cluster.running_workers(node))
            self.cluster.touch(f"fail-{node}")
            self._wait("JobRecovers", lambda: not workers & set(self.cluster.running_workers(node)))
            (self.cluster.path / f"fail-{node}").unlink(missing_ok=True)
        elif event.kind == "pause":
            self._paused[node] = time.monotonic()
            self.cluster.send_signal(node, signal.SIGSTOP)
        elif event.kind == "terminate":
            self._victims.add(node)
            self.cluster.send_signal(node, signal.SIGTERM)
        else:
            self._victims.add(node)
            self.cluster.kill(node)
        if event.kind == "restart container":  # It has the same address and, in our own namespace, the same process id.
            with suppress(OSError):
                Path("/proc/sys/kernel/ns_last_pid").write_text(str((self.cluster.agents[node].pid or 1) - 1))
            self._start(f"{node}2", NodeSpec())

    def _wait_until_training(self) -> list[str]:
        members: list[str] = []

        def is_training() -> bool:
            members[:], healthy = self.cluster.training_nodes(), self._healthy_nodes()
            is_full = len(members) == min(len(healthy), self._schedule.max_nodes) > 0
            return is_full and set(members) <= healthy and not self._paused

        self._wait("JobRecovers", is_training)
        return members

    def _fail_until_the_end(self) -> None:
        def has_ended() -> bool:
            for node in self.cluster.agents:
                self.cluster.touch(f"fail-{node}")
            return bool(self._own_exit_codes())

        self._failures = self._max_restarts
        self._wait("RestartsBounded", has_ended, exit_code=1)
        if (restarts := max(event.failures for event in self.cluster.events())) != self._max_restarts:
            raise _ViolatedError("OnlyFailuresCost", f"it has failed after {restarts} of {self._max_restarts} restarts")

    def _wait_for_exit_codes(self, exit_code: int) -> None:
        def have_exited() -> bool:
            waiting = self._healthy_nodes() - self.cluster.exit_codes().keys()
            if self._schedule.backend == C10D:  # A node that misses the end finds no store, and waits for the next job.
                events = self.cluster.events("started")
                members = {event.node for event in events if event.round == events[-1].round}
                waiting &= {"A"} | {node for node in members if not self._fault_of(node)}
            return not waiting

        self._wait("JobEnds", have_exited, exit_code)
        ended = self.cluster.exit_codes()
        self._wait("WorkersEndWithAgent", lambda: not any(map(self.cluster.running_workers, ended)), exit_code)

    def _wait(self, invariant: str, condition: Callable[[], bool], exit_code: int | None = None) -> None:
        deadline = time.monotonic() + self._setting.patience_s
        while True:
            self._look_after_nodes()
            is_done = condition()
            for violation in find_violations(self.cluster.exit_codes(), self.cluster.events(), self._failures):
                raise _ViolatedError(*violation)
            if wrong := {node: code for node, code in self._own_exit_codes().items() if code != exit_code}:
                raise _ViolatedError("HealthyNodesGoOn", f"unexpected exit codes {wrong}")
            if is_done:
                return
            if time.monotonic() > deadline:
                raise _ViolatedError(invariant, f"not within {self._setting.patience_s:g} s")
            time.sleep(0.05)

    def _look_after_nodes(self) -> None:
        for node, agent in self.cluster.agents.items():
            if agent.is_alive() and Path(f"/proc/{agent.pid}/stat").read_text().rpartition(") ")[2][0] == "T":
                self._paused.setdefault(node, time.monotonic())
        for node in [node for node, since in self._paused.items() if time.monotonic() > since + PAUSE_S]:
            self.cluster.send_signal(node, signal.SIGCONT)
            del self._paused[node]
        if len(self._healthy_nodes()) < self._schedule.min_nodes and not self._own_exit_codes():
            self._start(next(self._names), NodeSpec())

    def _fault_of(self, node: str) -> str:
        return next((fault for fault in FAULTS if (self.cluster.path / f"trapped-{node}-{fault}").exists()), "")

    def _healthy_nodes(self) -> set[str]:
        return {node for node in self.cluster.agents if self._fault_of(node) in ("", "pause")} - self._victims

    def _own_exit_codes(self) -> dict[str, int]:
        """Return the exit codes of the agents that have ended by themselves."""
        return {node: code for node, code in self.cluster.exit_codes().items() if node in self._healthy_nodes()}

    def _hosts_store(self, node: str) -> bool:
        return self._schedule.backend == C10D and node == "A"

    def _start(self, node: str, spec: NodeSpec) -> None:
        trap = spec.trap._replace(fault="pause") if spec.trap and self._hosts_store(node) else spec.trap
        options = f"--nproc-per-node={spec.workers}", f"--role={spec.role}"
        self.cluster.start(node, *options, prepare=partial(self._prepare_agent, node, trap))

    def _prepare_agent(self, node: str, trap: Trap | None) -> None:
        if self._setting.release:
            use_release(self._setting.release, self._schedule.backend)
        if trap is None or (self._setting.release and STEPS[trap.step].startswith(AGENT_PACKAGES)):
            return
        owner_name, _, name = STEPS[trap.step].rpartition(".")
        owner, calls = pkgutil.resolve_name(owner_name), itertools.count()
        method = getattr(owner, name)

        def trapped(*args: object, **kwargs: object) -> object:
            if next(calls) == trap.skip:
                self.cluster.touch(f"trapped-{node}-{trap.fault}")
                signal.raise_signal(FAULTS[trap.fault])
            return method(*args, **kwargs)

        setattr(owner, name, trapped)
