"""An FSDP2 training whose workers keep their process when a node is lost or joins.

Start it with torchrun and --rdzv-conf=keep_workers=true. A lost node takes its shard with it, so each round builds the
model anew and loads the newest checkpoint.
"""

import argparse
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

from rallypoint.checkpoints import find_checkpoint, new_checkpoint, step_of
from rallypoint.worker import rounds

SAMPLES, GLOBAL_BATCH, CHECKPOINT_STEPS = 2400, 240, 20

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--checkpoints", type=Path, default="checkpoints", help="a folder that all nodes share")
parser.add_argument("--steps", type=int, default=2000)
args = parser.parse_args()

# This part runs once in each process, on a standby before it has a rank.
inputs = torch.randn(SAMPLES, 16, generator=torch.Generator().manual_seed(0))
dataset = TensorDataset(inputs, inputs.sin())


def batches(first_step, rank, world_size):
    """Yield this rank's indexes for each step. They follow from the step alone, so no position has to be kept."""
    for step in range(first_step, args.steps):
        epoch, batch = divmod(step, SAMPLES // GLOBAL_BATCH)
        order = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(epoch))
        yield order.split(GLOBAL_BATCH)[batch][rank::world_size].tolist()


def train(round):
    """The model belongs to the round's process group, so it is a local variable, which ends with the round."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16))
    fully_shard(model, mesh=init_device_mesh("cpu", (round.world_size,)))
    optimizer = torch.optim.AdamW(model.parameters())

    def collect_state():
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    if checkpoint := find_checkpoint(args.checkpoints):
        dcp.load(state := collect_state(), checkpoint_id=checkpoint)
        with round.commit(step=step_of(checkpoint)):
            set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    loader = DataLoader(dataset, batch_sampler=batches(round.step, round.rank, round.world_size), num_workers=1)
    for _, (features, targets) in zip(round.steps(args.steps), loader, strict=False):
        loss = nn.functional.mse_loss(model(features), targets)
        (loss * (len(features) * round.world_size / GLOBAL_BATCH)).backward()  # The shares may be unequal.
        with round.commit():
            optimizer.step()
        optimizer.zero_grad()
        if round.step % CHECKPOINT_STEPS == 0 or round.step == args.steps:
            with new_checkpoint(args.checkpoints, round.step) as checkpoint:
                dcp.save(collect_state(), checkpoint_id=checkpoint)


for round in rounds(backend="gloo"):
    with round:  # A lost peer ends this block, and not the process.
        train(round)
