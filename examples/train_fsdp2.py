"""Trains a tiny sharded model with FSDP2, and resumes from the newest complete checkpoint."""

import argparse
from pathlib import Path

import torch
import torch._dynamo  # The optimizer imports it anyway. In this place, preload=true can do that in advance.
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from rallypoint.checkpoints import find_checkpoint, new_checkpoint, step_of

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--checkpoints", type=Path, default="checkpoints", help="a folder that all nodes share")
parser.add_argument("--steps", type=int, default=2000)
args = parser.parse_args()

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.AdamW(model.parameters())


def collect_state():
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


done = 0
if checkpoint := find_checkpoint(args.checkpoints):
    state = collect_state()
    dcp.load(state, checkpoint_id=checkpoint)
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    done = step_of(checkpoint)

for step in range(done + 1, args.steps + 1):
    batch = torch.randn(240, 8, generator=torch.Generator().manual_seed(step))
    inputs = batch[dist.get_rank() :: dist.get_world_size()]
    torch.nn.functional.mse_loss(model(inputs), inputs).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 10 == 0 or step == args.steps:
        with new_checkpoint(args.checkpoints, step) as checkpoint:
            dcp.save(collect_state(), checkpoint_id=checkpoint)
dist.barrier()
dist.destroy_process_group()
