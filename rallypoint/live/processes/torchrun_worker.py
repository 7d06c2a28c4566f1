"""The worker of ``torchrun_agents.py``: tells what it was given, and works until it is let go.

If it is given a device, it forms a process group first, and tells the sum of the ones that all members contributed.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import time
from pathlib import Path

PLACE, NODE, DEVICE = "RALLYPOINT_PLACE", "RALLYPOINT_NODE", "RALLYPOINT_DEVICE"


def end_with_parent() -> None:
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG


def main() -> None:
    agent = os.getppid()
    end_with_parent()  # a node is lost as a whole
    place, node = Path(os.environ[PLACE]), os.environ[NODE]

    def tell(total: int) -> None:
        met = {"node": node, "rank": int(os.environ["RANK"]), "world": int(os.environ["WORLD_SIZE"])}
        address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
        line = {**met, "address": address, "when": time.monotonic(), "pid": os.getpid(), "total": total}
        with (place / "told").open("a") as file:
            file.write(json.dumps(line) + "\n")

    tell(0)
    if device := os.environ.get(DEVICE):
        import torch
        import torch.distributed as dist

        if device == "npu":
            from rallypoint.npu.worker import select_device

            select_device(int(os.environ["RANK"]))  # Each agent of this machine has a worker of local rank 0.
        dist.init_process_group({"cpu": "gloo", "npu": "hccl"}[device])
        total = torch.ones(1, device=device)
        dist.all_reduce(total)
        tell(int(total.item()))
    while not (place / "go").exists() and os.getppid() == agent:
        time.sleep(0.05)
    if device:
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
