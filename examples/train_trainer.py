"""Trains a tiny GPT-2 with Hugging Face's Trainer, and resumes from the newest complete checkpoint."""

import argparse
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

from rallypoint.checkpoints import prepare_trainer

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--checkpoints", type=Path, default="checkpoints", help="a folder that all nodes share")
parser.add_argument("--steps", type=int, default=2000)
args = parser.parse_args()

set_seed(0)
config = GPT2Config(vocab_size=64, n_positions=8, n_embd=16, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (256, 8))]
arguments = TrainingArguments(
    args.checkpoints,
    max_steps=args.steps,
    save_steps=10,
    save_total_limit=2,
    per_device_train_batch_size=2,
    learning_rate=1e-3,
    use_cpu=True,
    ddp_backend="gloo",
    ddp_find_unused_parameters=False,
    disable_tqdm=True,
    report_to=[],
)
trainer = Trainer(GPT2LMHeadModel(config), arguments, train_dataset=data)
trainer.train(resume_from_checkpoint=prepare_trainer(trainer))
torch.distributed.barrier()
torch.distributed.destroy_process_group()
