"""A DDP training whose workers keep their process and their state when a node is lost or joins.

Start it with torchrun and --rdzv-conf=keep_workers=true. A new worker gets the state from a peer, so the checkpoints
are only for the case that all workers are lost at once.
"""

import argparse
import os
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from rallypoint.checkpoints import find_checkpoint, new_checkpoint, step_of
from rallypoint.worker import rounds

SAMPLES, GLOBAL_BATCH, CHECKPOINT_STEPS = 2400, 240, 500

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--checkpoints", type=Path, default="checkpoints", help="a folder that all nodes share")
parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
parser.add_argument("--steps", type=int, default=2000)
args = parser.parse_args()

# This part runs once in each process, on a standby before it has a rank.
if args.device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.manual_seed(0)
inputs = torch.randn(SAMPLES, 16)
dataset = TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))
model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 1)).to(args.device)
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)
state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}


def batches(first_step, rank, world_size):
    """Yield this rank's indexes for each step. They follow from the step alone, so no position has to be kept."""
    for step in range(first_step, args.steps):
        epoch, batch = divmod(step, SAMPLES // GLOBAL_BATCH)
        order = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(epoch))
        yield order.split(GLOBAL_BATCH)[batch][rank::world_size].tolist()


def save(round):
    """It is called after each step, and again if a fault interrupts it."""
    if round.step % CHECKPOINT_STEPS == 0 or round.step == args.steps:
        with new_checkpoint(args.checkpoints, round.step) as checkpoint:
            if round.rank == 0:
                torch.save({name: each.state_dict() for name, each in state.items()}, checkpoint / "state.pt")


for round in rounds(state, backend="nccl" if args.device == "cuda" else "gloo"):
    with round:  # A lost peer ends this block, and not the process.
        checkpoint = find_checkpoint(args.checkpoints)
        if checkpoint and step_of(checkpoint) > round.step:
            saved = torch.load(checkpoint / "state.pt", map_location="cpu")
            with round.commit(step=step_of(checkpoint)):
                for name, each in state.items():
                    each.load_state_dict(saved.pop(name))
        parallel = nn.parallel.DistributedDataParallel(model, init_sync=False)
        loader = DataLoader(dataset, batch_sampler=batches(round.step, round.rank, round.world_size), num_workers=1)
        for step, (features, targets) in zip(round.steps(args.steps, after_step=save), loader, strict=False):
            loss = nn.functional.mse_loss(parallel(features.to(args.device)), targets.to(args.device))
            (loss * (len(features) * round.world_size / GLOBAL_BATCH)).backward()  # The shares may be unequal.
            with round.commit():
                optimizer.step()
                scheduler.step()
            optimizer.zero_grad()
            if round.rank == 0 and step % 50 == 0:
                print(f"step {step}: loss {loss.item():.3f} on {round.world_size} workers", flush=True)
