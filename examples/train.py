"""A DDP training that survives changes of its nodes. Start it with torchrun, and copy what you need.

Whenever a node joins or is lost, torchrun restarts all workers. So the script resumes from a checkpoint, and splits the
same global batch among however many workers there are.
"""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

GLOBAL_BATCH = 240
CHECKPOINT_STEPS = 50


def recency(path: Path) -> tuple[int, int]:
    """Order files by how often the training had resumed, and only then by step, so that a stale worker's never win."""
    words = path.stem.split("-")
    numbers = dict(zip(words[::2], map(int, words[1::2]), strict=True))
    return numbers.get("resumed", 0), numbers.get("step", 0)


def register_start(folder: Path) -> int:
    """Take a number above that of every earlier start, also of one that has not written a checkpoint yet.

    RALLYPOINT_ROUND would not do, because a new launch counts its rounds from 1 again.
    """
    folder.mkdir(parents=True, exist_ok=True)
    earlier = [*folder.glob("resumed-*"), *folder.glob("step-*.pt")]
    resumed = max((recency(path)[0] + 1 for path in earlier), default=0)
    (folder / f"resumed-{resumed}").touch(exist_ok=False)
    return resumed


def save_checkpoint(folder: Path, state: dict) -> None:
    """Write atomically, and under the number of this start, so that a stale worker overwrites nothing."""
    path = folder / f"step-{state['step']:09d}-resumed-{state['resumed']}.pt"
    with path.with_suffix(".tmp").open("wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file.fileno())
    path.with_suffix(".tmp").replace(path)
    for old in sorted(folder.glob("step-*.pt"), key=recency)[:-2]:
        old.unlink(missing_ok=True)


def load_checkpoint(folder: Path) -> dict | None:
    """Let rank 0 choose the latest checkpoint, so that all workers resume from the same one."""
    state = [None]
    if dist.get_rank() == 0 and (latest := max(folder.glob("step-*.pt"), key=recency, default=None)):
        state = [torch.load(latest, map_location="cpu")]
    dist.broadcast_object_list(state)
    return state[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--checkpoints", type=Path, default="checkpoints", help="a folder that all nodes share")
    parser.add_argument("--device", choices=["cpu", "cuda", "npu"], default="cpu")
    parser.add_argument("--steps", type=int, default=2000)
    args = parser.parse_args()

    if args.device != "cpu":
        torch.get_device_module(args.device).set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group({"cpu": "gloo", "cuda": "nccl", "npu": "hccl"}[args.device])
    rank, world_size = dist.get_rank(), dist.get_world_size()

    torch.manual_seed(0)
    truth = torch.randn(16, 1)
    model = nn.Linear(16, 1).to(args.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.5)
    resumed = register_start(args.checkpoints) if rank == 0 else None
    done = 0
    if state := load_checkpoint(args.checkpoints):
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        done = state["step"]
    parallel = nn.parallel.DistributedDataParallel(model)

    for step in range(done + 1, args.steps + 1):
        inputs = torch.randn(GLOBAL_BATCH, 16, generator=torch.Generator().manual_seed(step))[rank::world_size]
        time.sleep(0.02)  # This stands for the work of a real model.
        loss = nn.functional.mse_loss(parallel(inputs.to(args.device)), (inputs @ truth).to(args.device))
        optimizer.zero_grad()
        (loss * (len(inputs) * world_size / GLOBAL_BATCH)).backward()  # DDP averages, and the shares may be unequal.
        optimizer.step()
        if rank == 0 and (step % CHECKPOINT_STEPS == 0 or step == args.steps):
            state = {"step": step, "resumed": resumed, "model": model.state_dict(), "optimizer": optimizer.state_dict()}
            save_checkpoint(args.checkpoints, state)
            print(f"step {step}: loss {loss.item():.3f} on {world_size} workers", flush=True)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
