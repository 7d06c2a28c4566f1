"""The worker of ``overhead.py``. It trains on the core that its argument names, and counts its steps in a file.

It has as many process groups as a job with several kinds of parallelism. Its activation is large, so that the peak
memory shows it if one outlives its step.
"""

from __future__ import annotations

import mmap
import os
import signal
import sys
from itertools import count
from pathlib import Path

import torch
import torch.distributed as dist

GROUPS = 8
WARM_UP_STEPS = 20
ACTIVATION_BYTES = 16 << 20
LAYERS = 20


def train_one_step(weights: torch.Tensor, batch: torch.Tensor) -> None:
    activation = torch.zeros(ACTIVATION_BYTES, dtype=torch.uint8)
    output = batch
    for _ in range(LAYERS):
        output = torch.tanh(output @ weights)
    [gradient] = torch.autograd.grad(output.square().mean() + activation[0], weights)
    dist.all_reduce(gradient)
    weights.data -= 1e-6 * gradient


def main() -> None:
    dist.init_process_group("gloo")
    for _ in range(GROUPS - 1):
        dist.new_group()
    torch.manual_seed(0)
    weights, batch = torch.nn.init.orthogonal_(torch.empty(128, 128)).requires_grad_(), torch.randn(128, 128)
    for _ in range(WARM_UP_STEPS):
        train_one_step(weights, batch)
    for thread in Path("/proc/self/task").iterdir():
        os.sched_setaffinity(int(thread.name), {int(sys.argv[1])})
    Path("steps").write_bytes(bytes(8))
    with Path("steps").open("r+b") as file:
        steps = mmap.mmap(file.fileno(), 8)
    Path("pid.part").write_text(str(os.getpid()))
    Path("pid.part").rename("pid")
    signal.raise_signal(signal.SIGSTOP)
    for step in count(1):
        train_one_step(weights, batch)
        steps[:] = step.to_bytes(8, "little")


if __name__ == "__main__":
    main()
