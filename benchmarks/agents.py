"""A job with the real agents of one launcher, and its idle traffic. Use it in an isolated network."""

from __future__ import annotations

import os
import string
import time
from contextlib import suppress

from launchers import Launcher
from machine import idle_traffic, process_tree
from results import Values

from rallypoint.testing.agent.jobs.torchrun_job import TorchrunJob

START_TIMEOUT_S = 90
RECOVERY_TIMEOUT_S = 60
POLL_INTERVAL_S = 0.1
SETTLE_S = 1.0  # The last requests of the start are no idle traffic.


class Job(TorchrunJob):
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


def idle_agents(launcher: Launcher, size: int) -> Values:
    """Nothing happens. The workers talk over Unix sockets, so all traffic on loopback is the agents'."""
    job, deadline = Job(launcher, str(size)), time.monotonic() + START_TIMEOUT_S
    job.add(string.ascii_uppercase[:size])
    while len(job.training_nodes()) < size:
        if job.exit_codes() or time.monotonic() > deadline:
            raise RuntimeError(f"the job did not start:\n{job.logs()}")
        time.sleep(POLL_INTERVAL_S)
    time.sleep(SETTLE_S)
    return {"idle_kb_s": idle_traffic(size)}
