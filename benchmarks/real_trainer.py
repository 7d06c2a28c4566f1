"""The training of ``real_training.py`` with Hugging Face's Trainer, in the forms "plain" and "rounds"."""

import os
import sys
import time

import torch
from transformers import GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

from rallypoint.checkpoints import prepare_trainer
from rallypoint.worker import rounds, trainer_state

NAME, CHECKPOINT_STEPS, FORM = sys.argv[1], int(sys.argv[2]), sys.argv[3]

model = GPT2LMHeadModel.from_pretrained(NAME)
tokens = torch.randint(model.config.vocab_size, (1000, 32), generator=torch.Generator().manual_seed(0))
data = [{"input_ids": row, "labels": row} for row in tokens]


class StepNotes(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        with open("steps", "a") as file:
            done, rank = state.global_step, args.process_index
            file.write(f"{os.environ['JOB_NODE']} {os.getpid()} {time.monotonic()} {done} {rank}\n")


def build_trainer():
    arguments = TrainingArguments(
        "checkpoints",
        save_steps=CHECKPOINT_STEPS,
        save_total_limit=1,
        per_device_train_batch_size=1,
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to=[],
    )
    return Trainer(model, arguments, train_dataset=data, callbacks=[StepNotes()])


if FORM == "plain":
    trainer = build_trainer()
    trainer.train(resume_from_checkpoint=prepare_trainer(trainer))
else:
    for round in rounds(trainer_state(model), backend="gloo"):
        with round:
            round.train(build_trainer())
