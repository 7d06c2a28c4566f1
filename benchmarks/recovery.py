"""Measurements on whole jobs, with real agents and one worker on each node. Call them in an isolated network.

The workers communicate and fail when a peer dies, but import no torch.
"""

from __future__ import annotations

import os
import random
import signal
import string
import time
from contextlib import suppress

from launchers import Launcher
from machine import idle_traffic, process_tree
from results import NotReachedError, Values

from rallypoint.live.jobs.cluster import Cluster

START_TIMEOUT_S = 90
RECOVERY_TIMEOUT_S = 60
STABLE_S = 0.5  # A round that ends sooner does not count as a recovery.
POLL_INTERVAL_S = 0.1


class Job(Cluster):
    """A cluster of one launcher's agents."""

    def __init__(self, launcher: Launcher, nodes: str, max_restarts: int = 3) -> None:
        options = (f"--max-restarts={max_restarts}", *launcher.options)
        super().__init__(launcher.backend, nodes, *options, conf=launcher.conf)
        self.launcher = launcher

    def add(self, nodes: str) -> None:
        for node in nodes:
            self.start(node, prepare=self.launcher.prepare_agent)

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


def replace_node(launcher: Launcher, size: int) -> Values:
    """All processes of one node are killed while a standby waits."""
    *others, victim, standby = string.ascii_uppercase[: size + 1]
    job = _running_job(launcher, str(size), "".join([*others, victim]), standby)
    event = time.monotonic()
    job.signal_node(victim, signal.SIGKILL)
    return {"seconds": job.wait_for_round("".join([*others, standby]), event, RECOVERY_TIMEOUT_S)}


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
