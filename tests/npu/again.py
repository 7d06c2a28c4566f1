"""A worker for torchrun. Rank 1 of the first round is killed, and the next round finishes the job."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from rallypoint.testing.agent.jobs import worker


def main() -> None:
    import torch
    import torch.distributed as dist

    from rallypoint.npu.worker import select_device

    killed = Path("killed")
    if killed.exists():
        return worker.main()
    rank = int(os.environ["RANK"])
    select_device(rank)
    dist.init_process_group("hccl")
    dist.all_reduce(torch.ones(1, device="npu"))
    if rank == 1:
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()
    raise AssertionError("a barrier without rank 1")


if __name__ == "__main__":
    main()
