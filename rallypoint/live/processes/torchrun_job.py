"""A real torchrun job that proves itself: each worker contributes 1 to an all-reduce, and tells the sum."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import closing

from rallypoint.live.processes.torchrun_agents import WORKER, Agents
from rallypoint.live.processes.torchrun_worker import DEVICE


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
) -> str:
    """Two agents with one worker each meet, for ``timeout`` s at most; what is wrong with that, "" if nothing is.

    ``device``: "cpu" (gloo) or "npu" (hccl). An agent that overstays has exit code -1. ``forked`` agents are forks
    of this process and need not import torch; they have its environment, and their workers use the CPU.
    """
    variables, options = None if forked else {**environment, DEVICE: device}, (f"--rdzv-id={run_id}",)
    job = Agents(backend, "2", options=options, gloo=True, endpoint=endpoint, environment=variables, worker=worker)
    with closing(job):
        for node in "AB":
            job.start(node)
        ended = job.let_go(timeout)
        if any(codes := tuple(ended.get(node, -1) for node in "AB")):
            return f"agents ended with exit codes {codes}: " + " | ".join(job.log(node)[-600:] for node in "AB")
        workers = {one.node: one for one in job.told()}.values()
    if (ranks := sorted(one.rank for one in workers)) != [0, 1]:
        return f"ranks {ranks} where 0 to 1 are due"
    wrong = [one for one in workers if (one.world, one.total) != (2, 2)]
    return f"world size or sum is not 2: {wrong}" if wrong else ""
