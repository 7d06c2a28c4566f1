"""A real torchrun job that proves itself: each worker contributes 1 to an all-reduce, and tells the sum."""

from __future__ import annotations

import os
import string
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
    nodes: int = 2,
) -> str:
    """Agents with one worker each meet, for ``timeout`` s at most; what is wrong with that, "" if nothing is.

    ``device``: "cpu" (gloo) or "npu" (hccl), for which ``environment`` is that of a lease of ``nodes`` devices.
    An agent that overstays has exit code -1. ``forked`` agents are forks of this process and need not import torch;
    they have its environment, and their workers use the CPU.
    """
    variables, options = None if forked else {**environment, DEVICE: device}, (f"--rdzv-id={run_id}",)
    names = string.ascii_uppercase[:nodes]
    job = Agents(
        backend, str(nodes), options=options, gloo=True, endpoint=endpoint, environment=variables, worker=worker
    )
    with closing(job):
        for node in names:
            job.start(node)
        ended = job.let_go(timeout)
        if any(codes := tuple(ended.get(node, -1) for node in names)):
            return f"agents ended with exit codes {codes}: " + " | ".join(job.log(node)[-600:] for node in names)
        workers = {one.node: one for one in job.told()}.values()
    if (ranks := sorted(one.rank for one in workers)) != list(range(nodes)):
        return f"ranks {ranks} where 0 to {nodes - 1} are due"
    wrong = [one for one in workers if (one.world, one.total) != (nodes, nodes)]
    return f"world size or sum is not {nodes}: {wrong}" if wrong else ""
