"""Measures the time and the memory that the copy of a state takes, beside a plain broadcast of the same bytes.

    torchrun --nproc-per-node=2 --rdzv-backend=rallypoint-c10d --rdzv-endpoint=localhost:29400 \
        benchmarks/handover.py GIGABYTES

The ranks begin with different weights, so ``rounds`` copies those of rank 0. Its time includes the start of the process
group and a checksum of the whole state. A quarter of the state is one tensor.
"""

import os
import re
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from rallypoint.worker import rounds

SMALL_TENSORS = 96


def read_mib(field: str) -> int:
    return int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) >> 10


def begin() -> tuple[float, int]:
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    return time.monotonic(), read_mib("VmRSS")


def report(name: str, began: float, before_mib: int) -> float:
    """Print and return the time from the later rank's start to the later rank's end."""
    most = torch.tensor([began, time.monotonic(), read_mib("VmHWM") - before_mib], dtype=torch.float64)
    dist.all_reduce(most, dist.ReduceOp.MAX)
    began, ended, peak_mib = most.tolist()
    if dist.get_rank() == 0:
        print(f"{name}: {ended - began:.2f} s, at most {peak_mib:.0f} MiB beyond the state")
    return ended - began


quarter = int(float(sys.argv[1]) * 1e9) // torch.float32.itemsize // 4
sizes = [quarter, *[3 * quarter // SMALL_TENSORS] * SMALL_TENSORS]
model = torch.nn.ParameterList(torch.full((size,), 1.0 + int(os.environ["RANK"])) for size in sizes)
start = begin()
for round in rounds({"model": model}, backend="gloo"):
    with round:
        ours_s = report("rounds", *start)
        assert all(weight.max() == 1 for weight in model)
        start = begin()
        for weight in model:
            dist.broadcast(weight.detach(), 0)
        ratio = ours_s / report("broadcast", *start)
        if round.rank == 0:
            print(f"ratio: {ratio:.2f}")
