"""Jobs whose workers only report their rank and then wait, so that a lost peer does not make them fail."""

from __future__ import annotations

import os
import signal
import string
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import NamedTuple

from rallypoint.testing.agent.jobs import torchrun_job
from rallypoint.testing.agent.jobs.torchrun_job import STORE, TORCHRUN, TorchrunJob
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import ENDPOINT

WORKER = (torchrun_job.WORKER,)


class WorkerStart(NamedTuple):
    """What a worker was given. ``total`` is the sum of its all-reduce of ones, or 0 before that."""

    node: str
    rank: int
    world: int
    address: str
    when: float
    pid: int
    total: int


class Agents(TorchrunJob):
    """A job with one idle worker on each node.

    Args:
        own_store: Whether the TCPStore has a process of its own. Otherwise host A serves it.
        gloo: Whether the workers form a process group.
        launcher: A module that takes torchrun's options.
        environment: If it is given, the agents are new programs with these further variables.
        worker: The last arguments of torchrun.
    """

    def __init__(
        self,
        backend: str,
        nodes: str,
        *,
        options: tuple[str, ...] = (),
        conf: str = "",
        own_store: bool = False,
        gloo: bool = False,
        launcher: str = TORCHRUN,
        endpoint: str = ENDPOINT,
        environment: Mapping[str, str] | None = None,
        worker: Sequence[str] = WORKER,
    ) -> None:
        is_forked = environment is None and launcher == TORCHRUN
        command = () if is_forked else (sys.executable, "-m", launcher)
        super().__init__(backend, nodes, "--nproc-per-node=1", conf=conf, endpoint=endpoint, launcher=command)
        self.command = [*options, *worker]
        self._gloo = gloo
        self._variables = {"JOB_IDLE": "1", "JOB_DEVICE": "cpu" if gloo else "", **(environment or {})}
        if own_store:
            self.start_tcpstore()

    def terminate(self, node: str) -> None:
        """Send SIGTERM to the agent, as a job manager does."""
        self.send_signal(node, signal.SIGTERM)

    def kill_worker(self, node: str) -> float:
        os.kill(self.running_workers(node)[-1], signal.SIGKILL)
        return time.monotonic()

    def pause(self, node: str) -> None:
        """Make the whole node hang."""
        self.signal_node(node, signal.SIGSTOP)

    def resume(self, node: str) -> None:
        self.signal_node(node, signal.SIGCONT)

    def running_workers(self, node: str) -> list[int]:
        """A worker may be a warm interpreter or another script, so its command line does not identify it."""
        running = self.descendants(node)
        return list(dict.fromkeys(start.pid for start in self.told() if start.pid in running))

    def told(self, since: float = 0.0) -> list[WorkerStart]:
        """Return what the workers have reported after this monotonic time."""
        starts = []
        for event in self.events():
            if event.when > since:
                rank, world = event.number("RANK"), event.number("WORLD_SIZE")
                address = "{MASTER_ADDR}:{MASTER_PORT}".format_map(event.environment)
                total = int(event.environment.get("JOB_TOTAL", 0))
                starts.append(WorkerStart(event.node, rank, world, address, event.when, event.pid, total))
        return starts

    def met(self, nodes: str, seconds: float, since: float = 0.0) -> float | None:
        """Wait until just these nodes are in one world. Return when the last one got there, or None on a timeout."""
        starts: list[WorkerStart] = []

        def have_met() -> bool:
            latest = {start.node: start for start in self.told(since)}
            starts[:] = [latest[node] for node in nodes if node in latest]
            totals = {len(nodes)} if self._gloo else {0, len(nodes)}
            return (
                sorted(start.rank for start in starts) == list(range(len(nodes)))
                and len({start.address for start in starts}) == 1
                and all(start.world == len(nodes) and start.total in totals for start in starts)
            )

        return max(start.when for start in starts) if wait_until(have_met, seconds) else None

    def ended(self) -> dict[str, int]:
        """Return the exit codes of the agents that have ended."""
        return self.exit_codes()

    def let_go(self, seconds: float = 20) -> dict[str, int]:
        """Let the workers succeed, and return the exit codes of the agents that end within so many seconds."""
        self.touch("finish")
        wait_until(lambda: self.agents.keys() - {STORE} <= self.exit_codes().keys(), seconds)
        return self.exit_codes()

    def _last_arguments(self) -> Sequence[str]:
        return self.command


def run_job(
    backend: str,
    endpoint: str,
    run_id: str,
    *,
    timeout: float = 60,
    device: str = "cpu",
    environment: Mapping[str, str] = os.environ,
    worker: Sequence[str] = WORKER,
    forked: bool = False,
    nodes: int = 2,
) -> str:
    """Run a job whose workers each contribute 1 to an all-reduce. Return what went wrong, or "" if nothing did.

    ``device`` is "cpu" (gloo) or "npu" (hccl), for which ``environment`` is that of a lease of ``nodes`` devices.
    An agent that overstays has exit code -1. ``forked`` agents are forks of this process and need not import torch;
    they have its environment, and their workers use the CPU.
    """
    variables = None if forked else {**environment, "JOB_DEVICE": device}
    options = (f"--rdzv-id={run_id}",)
    names = string.ascii_uppercase[:nodes]
    job = Agents(
        backend, str(nodes), options=options, gloo=True, endpoint=endpoint, environment=variables, worker=worker
    )
    with closing(job):
        for node in names:
            job.start(node)
        ended = job.let_go(timeout)
        if any(codes := tuple(ended.get(node, -1) for node in names)):
            job.check_devices()
            return f"agents ended with exit codes {codes}: " + " | ".join(job.log(node)[-600:] for node in names)
        workers = {one.node: one for one in job.told()}.values()
    if (ranks := sorted(one.rank for one in workers)) != list(range(nodes)):
        return f"ranks {ranks} where 0 to {nodes - 1} are due"
    wrong = [one for one in workers if (one.world, one.total) != (nodes, nodes)]
    return f"world size or sum is not {nodes}: {wrong}" if wrong else ""
