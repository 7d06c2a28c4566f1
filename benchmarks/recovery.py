"""Measurements on whole jobs, with real agents and one worker on each node. Call them in an isolated network.

Unless a function says otherwise, the workers communicate and fail when a peer dies, but import no torch.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import statistics
import string
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from launchers import Launcher
from machine import heap_kb, idle_traffic, process_tree
from results import NotReachedError, Values

from rallypoint.live.jobs.cluster import Cluster
from rallypoint.live.processes.torchrun_agents import wait_until

TRAINING = Path(__file__).resolve().parents[1] / "examples" / "train.py"
START_TIMEOUT_S = 90
RECOVERY_TIMEOUT_S = 60
STABLE_S = 0.5  # A round that ends sooner does not count as a recovery.
POLL_INTERVAL_S = 0.1
FAILURE_PERIOD_S = 30
FAILURES = 5
ROUNDS = 2000
SAMPLES = {"early": 0.05, "middle": 0.5, "late": 1.0}  # The memory is read after these shares of the rounds.
ROUNDS_TIMEOUT_S = 550


class Job(Cluster):
    """A cluster of one launcher's agents."""

    def __init__(self, launcher: Launcher, nodes: str, max_restarts: int = 3) -> None:
        options = (f"--max-restarts={max_restarts}", *launcher.options)
        super().__init__(launcher.backend, nodes, *options, conf=launcher.conf)
        self._launcher = launcher

    def add(self, nodes: str) -> None:
        for node in nodes:
            self.start(node, prepare=self._launcher.prepare_agent)

    def signal_node(self, node: str, number: int) -> None:
        for pid in process_tree(self.agents[node].pid) if self.agents[node].is_alive() else ():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def wait_for_round(self, nodes: str, since: float, timeout: float) -> float:
        """Return how long after ``since`` the workers of just these nodes were connected in a round that lasts."""
        while time.monotonic() < since + timeout:
            if self.exit_codes().keys() & set(nodes):
                raise NotReachedError("the job fails")
            times = [event.when for event in self.events("connected")[-len(nodes) :]]
            is_new = times and min(times) > since and sorted(self.training_nodes()) == sorted(nodes)
            if is_new and time.monotonic() > max(times) + STABLE_S:
                return max(times) - since
            time.sleep(POLL_INTERVAL_S)
        raise NotReachedError(f"not in {timeout:g} s")


def _running_job(launcher: Launcher, bounds: str, nodes: str, standby: str = "") -> Job:
    job, started = Job(launcher, bounds), time.monotonic()
    job.add(nodes)
    try:
        job.wait_for_round(nodes, started, START_TIMEOUT_S)
    except NotReachedError as error:
        raise RuntimeError(f"the job did not start ({error}):\n{job.logs()}") from None
    if standby:
        job.add(standby)
        time.sleep(1)
    time.sleep(random.random())  # The event must not always fall on the same phase of a poll.
    return job


def fail_worker(launcher: Launcher, size: int) -> Values:
    """The worker of one node exits with an error."""
    nodes = string.ascii_uppercase[:size]
    job = _running_job(launcher, str(size), nodes)
    event = time.monotonic()
    job.touch(f"fail-{nodes[-1]}")
    return {"seconds": job.wait_for_round(nodes, event, RECOVERY_TIMEOUT_S)}


def replace_node(launcher: Launcher, size: int, number: int = signal.SIGKILL) -> Values:
    """All processes of one node are killed while a standby waits."""
    *others, victim, standby = string.ascii_uppercase[: size + 1]
    job = _running_job(launcher, str(size), "".join([*others, victim]), standby)
    event = time.monotonic()
    job.signal_node(victim, number)
    return {"seconds": job.wait_for_round("".join([*others, standby]), event, RECOVERY_TIMEOUT_S)}


def replace_silent_node(launcher: Launcher, size: int) -> Values:
    """All processes of one node stop while a standby waits. No socket is closed, so the other workers hang."""
    return replace_node(launcher, size, signal.SIGSTOP)


def shrink(launcher: Launcher, size: int) -> Values:
    """All processes of one node are killed, and the job may go on without it."""
    nodes = string.ascii_uppercase[:size]
    job = _running_job(launcher, f"{size - 1}:{size}", nodes)
    event = time.monotonic()
    job.signal_node(nodes[-1], signal.SIGKILL)
    return {"seconds": job.wait_for_round(nodes[:-1], event, RECOVERY_TIMEOUT_S)}


def grow(launcher: Launcher, size: int) -> Values:
    """One more node is started for a job that has room for it."""
    nodes = string.ascii_uppercase[:size]
    job = _running_job(launcher, f"{size - 1}:{size}", nodes[:-1])
    event = time.monotonic()
    job.add(nodes[-1])
    return {"seconds": job.wait_for_round(nodes, event, RECOVERY_TIMEOUT_S)}


def idle_agents(launcher: Launcher, size: int) -> Values:
    """Nothing happens. The workers talk over Unix sockets, so all traffic on loopback is the agents'."""
    _job = _running_job(launcher, str(size), string.ascii_uppercase[:size])
    return {"idle_kb_s": idle_traffic(size)}


def train(launcher: Launcher, size: int) -> Values:
    """The example training loses a node in every period, and a standby waits each time."""
    job, checkpoints = Job(launcher, str(size), max_restarts=100), {}
    job.command = [sys.executable, str(TRAINING), "--steps=1000000"]

    def watch(until: float) -> None:
        while time.monotonic() < until:
            for file in job.path.glob("checkpoints/step-*.pt"):
                checkpoints.setdefault(file.name.split("-")[1], time.monotonic())
            time.sleep(POLL_INTERVAL_S / 2)

    job.add(string.ascii_uppercase[:size])
    if not wait_until(lambda: any(job.path.glob("checkpoints/*.pt")), START_TIMEOUT_S):
        raise RuntimeError(f"the training did not start:\n{job.logs()}")
    first = time.monotonic() + 3 + random.random()
    failures = [first + number * FAILURE_PERIOD_S for number in range(FAILURES)]
    for failure, (victim, standby) in zip(
        failures, itertools.pairwise(string.ascii_uppercase[size - 1 :]), strict=False
    ):
        watch(failure - 3)
        job.add(standby)
        watch(failure)
        job.signal_node(victim, signal.SIGKILL)
    watch(failures[-1] + FAILURE_PERIOD_S)
    times = list(checkpoints.values())
    return {f"percent_{at}": 100 * progress_share(times, one, FAILURE_PERIOD_S) for at, one in enumerate(failures)}


def progress_share(checkpoints: Sequence[float], start: float, length: float) -> float:
    """Return the share of a period that went into steps which were kept, from the times of all new checkpoints.

    Each checkpoint stands for the usual time between two. So neither restarts nor repeated steps count.
    """
    usual = statistics.median(later - earlier for earlier, later in itertools.pairwise(checkpoints))
    useful = [(max(earlier, later - usual), later) for earlier, later in itertools.pairwise(checkpoints)]
    return sum(max(0, min(end, start + length) - max(begin, start)) for begin, end in useful) / length


def restart_often(launcher: Launcher, size: int, rounds: int = ROUNDS) -> Values:
    """The workers fail at once in every round. The memory is that of the first node, which hosts a TCPStore."""
    job = Job(launcher, str(size), max_restarts=10 * rounds)
    job.command = ["sh", "-c", 'echo "$RALLYPOINT_ROUND" >$JOB_NODE.part && mv $JOB_NODE.part round; exit 1']
    job.add(string.ascii_uppercase[:size])
    file, values, deadline = job.path / "round", {}, time.monotonic() + ROUNDS_TIMEOUT_S
    for name, share in SAMPLES.items():
        goal = round(rounds * share)
        while not file.exists() or int(file.read_text()) < goal:
            if job.exit_codes() or time.monotonic() > deadline:
                raise NotReachedError(f"no round {goal}", values)
            time.sleep(POLL_INTERVAL_S)
        values |= {f"{name}_host_kb": heap_kb(job.agents["A"].pid), f"{name}_other_kb": heap_kb(job.agents["B"].pid)}
    return values
