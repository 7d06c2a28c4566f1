"""Trains a tiny model with accelerate, and resumes from the newest complete checkpoint."""

import argparse
from pathlib import Path

import torch
import torch._dynamo  # The optimizer imports it anyway. In this place, preload=true can do that in advance.
from accelerate import Accelerator

from rallypoint.checkpoints import find_checkpoint, new_checkpoint, step_of

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--checkpoints", type=Path, default="checkpoints", help="a folder that all nodes share")
parser.add_argument("--steps", type=int, default=2000)
args = parser.parse_args()

accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
done = 0
if checkpoint := find_checkpoint(args.checkpoints):
    accelerator.load_state(checkpoint, map_location="cpu")
    done = step_of(checkpoint)

for step in range(done + 1, args.steps + 1):
    batch = torch.randn(240, 8, generator=torch.Generator().manual_seed(step))
    inputs = batch[accelerator.process_index :: accelerator.num_processes].to(accelerator.device)
    accelerator.backward(torch.nn.functional.mse_loss(model(inputs), inputs))
    optimizer.step()
    optimizer.zero_grad()
    if step % 10 == 0 or step == args.steps:
        with new_checkpoint(args.checkpoints, step) as checkpoint:
            accelerator.save_state(checkpoint)
accelerator.wait_for_everyone()
accelerator.end_training()
