"""Trains a tiny model with Lightning, and resumes from the newest complete checkpoint."""

import argparse
import os
import sys
from pathlib import Path

import lightning
import torch
from lightning.pytorch.utilities.exceptions import SIGTERMException

from rallypoint.checkpoints import find_checkpoint, new_checkpoint, step_of

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--checkpoints", type=Path, default="checkpoints", help="a folder that all nodes share")
parser.add_argument("--steps", type=int, default=2000)
args = parser.parse_args()


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 8)

    def training_step(self, batch, _):
        return torch.nn.functional.mse_loss(self.layer(batch), batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

    def on_train_batch_end(self, *_):
        if self.global_step % 10 == 0 or self.global_step == args.steps:
            with new_checkpoint(args.checkpoints, self.global_step) as checkpoint:
                self.trainer.save_checkpoint(checkpoint / "state.ckpt")


def generate_batches(done):
    """The batch depends only on the step, because Lightning does not restore the position of a plain DataLoader."""
    for step in range(done + 1, args.steps + 1):
        batch = torch.randn(240, 8, generator=torch.Generator().manual_seed(step))
        yield batch[trainer.global_rank :: trainer.world_size]


lightning.seed_everything(0)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),  # A fixed number is an error once the job has changed its size.
    max_steps=args.steps,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
# find_checkpoint needs the process group, which Lightning would set up only in fit. Lightning then uses this one.
torch.distributed.init_process_group("gloo")  # For GPUs, write "cpu:gloo,cuda:nccl".
latest = find_checkpoint(args.checkpoints)
data = generate_batches(step_of(latest) if latest else 0)
try:
    trainer.fit(Model(), data, ckpt_path=latest / "state.ckpt" if latest else None)
except SIGTERMException:
    sys.exit(143)  # Lightning would exit with 0, which says that the training is finished.
torch.distributed.destroy_process_group()
