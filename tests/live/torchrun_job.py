"""A real torchrun job that proves itself: each worker contributes 1 to an all-reduce, and tells the sum."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass

from rallypoint.live import torchrun_worker
from rallypoint.live.torchrun_agents import WORKER as WORKER  # noqa: PLC0414
from rallypoint.live.torchrun_agents import Agents, Told

RESULTS, main = torchrun_worker.PLACE, torchrun_worker.main


@dataclass(frozen=True, slots=True)
class JobResult:
    """``codes``: the agents' exit codes, -1 for one that overstayed; ``log``: the end of their output."""

    workers: tuple[Told, ...]
    codes: tuple[int, ...]
    log: str

    def complaint(self, agents: int) -> str:
        """What is wrong with a job of ``agents`` agents with one worker each, "" if nothing is."""
        if any(self.codes):
            return f"agents ended with exit codes {self.codes}: {self.log}"
        ranks = sorted(worker.rank for worker in self.workers)
        if ranks != list(range(agents)):
            return f"ranks {ranks} where 0 to {agents - 1} are due"
        wrong = [worker for worker in self.workers if worker.world != agents or worker.total != agents]
        return f"world size or sum is not {agents}: {wrong}" if wrong else ""


def run_job(
    backend: str,
    endpoint: str,
    run_id: str,
    *,
    timeout: float = 60,
    device: str = "cpu",
    environment: Mapping[str, str] = os.environ,
    worker: Sequence[str] = WORKER,
) -> JobResult:
    """Two agents with one worker each meet, for ``timeout`` s at most. ``device``: "cpu" (gloo) or "npu" (hccl)."""
    environment, options = {**environment, torchrun_worker.DEVICE: device}, (f"--rdzv-id={run_id}",)
    with closing(
        Agents(backend, "2", options=options, endpoint=endpoint, environment=environment, worker=worker)
    ) as job:
        for node in "AB":
            job.start(node)
        codes = job.let_go(timeout)
        return JobResult(
            tuple({one.node: one for one in job.told()}.values()),
            tuple(codes.get(node, -1) for node in job.processes),
            " | ".join(job.log(node)[-600:] for node in job.processes),
        )
