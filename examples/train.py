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

from rallypoint.checkpoints import find_checkpoint, new_checkpoint

GLOBAL_BATCH = 240
CHECKPOINT_STEPS = 50


def find_older_file(folder: Path) -> Path | None:
    """Return the newest `step-*.pt` file, for a folder that has only such files. Your script does not need this."""

    def recency(path: Path) -> list[int]:
        words = path.stem.split("-")
        numbers = dict(zip(words[::2], words[1::2], strict=True))
        return [int(numbers.get(word, 0)) for word in ("resumed", "step", "round")]

    names = [path.name for path in sorted(folder.glob("step-*.pt"), key=recency)][-1:] or [None]
    dist.broadcast_object_list(names)
    return folder / names[0] if names[0] else None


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
    done = 0
    checkpoint = find_checkpoint(args.checkpoints)
    if file := checkpoint / "state.pt" if checkpoint else find_older_file(args.checkpoints):
        state = torch.load(file, map_location="cpu")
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
        if step % CHECKPOINT_STEPS == 0 or step == args.steps:
            with new_checkpoint(args.checkpoints, step) as checkpoint:  # Every rank enters this block.
                if rank == 0:
                    state = {"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}
                    torch.save(state, checkpoint / "state.pt")
            if rank == 0:
                print(f"step {step}: loss {loss.item():.3f} on {world_size} workers", flush=True)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
