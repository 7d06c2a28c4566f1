"""Trains a tiny GPT-2 with Hugging Face's Trainer. With keep_workers=on, a fault costs only the interrupted step."""

import argparse
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

from rallypoint.worker import rounds, trainer_state

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--checkpoints", type=Path, default="checkpoints", help="a folder that all nodes share")
parser.add_argument("--steps", type=int, default=2000)
args = parser.parse_args()

set_seed(0)
config = GPT2Config(vocab_size=64, n_positions=8, n_embd=16, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (256, 8))]
model = GPT2LMHeadModel(config)

for round in rounds(trainer_state(model), backend="gloo"):
    with round:
        arguments = TrainingArguments(
            args.checkpoints,
            max_steps=args.steps,
            eval_strategy="steps",
            eval_steps=10,
            load_best_model_at_end=True,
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
        trainer = Trainer(model, arguments, train_dataset=data[32:], eval_dataset=data[:32])
        round.train(trainer)
        trainer.save_model(args.checkpoints / "best")
