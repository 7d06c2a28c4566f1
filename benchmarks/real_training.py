"""Trains a language model with DDP and AdamW, for ``time_lost.py``. It notes each step in the file ``steps``.

Arguments: MODEL CHECKPOINT-STEPS FORM. The form "plain" is an ordinary loop, and "rounds" is the same in ``rounds``.
That form also notes in the file ``commits`` how long each step has waited for its commit.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import GPT2LMHeadModel

from rallypoint.worker import rounds

NAME, CHECKPOINT_STEPS, FORM = sys.argv[1], int(sys.argv[2]), sys.argv[3]
CHECKPOINT = Path("checkpoint.pt")

model = GPT2LMHeadModel.from_pretrained(NAME)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
state = {"model": model, "optimizer": optimizer}


def load():
    if not CHECKPOINT.exists():
        return 0
    saved = torch.load(CHECKPOINT)
    for name, each in state.items():
        each.load_state_dict(saved[name])
    return saved["step"]


def compute_gradients(parallel, step):
    seed = step * dist.get_world_size() + dist.get_rank()
    tokens = torch.randint(model.config.vocab_size, (1, 32), generator=torch.Generator().manual_seed(seed))
    optimizer.zero_grad()
    parallel(input_ids=tokens, labels=tokens).loss.backward()


def finish_step(done):
    with open("steps", "a") as file:
        file.write(f"{os.environ['JOB_NODE']} {os.getpid()} {time.monotonic()} {done}\n")
    if done % CHECKPOINT_STEPS == 0:
        if dist.get_rank() == 0:
            torch.save({"step": done, **{name: each.state_dict() for name, each in state.items()}}, "new.pt")
            Path("new.pt").replace(CHECKPOINT)
        dist.barrier()


if FORM == "plain":
    dist.init_process_group("gloo")
    first_step = load()
    parallel = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
    for step in range(first_step, sys.maxsize):
        compute_gradients(parallel, step)
        optimizer.step()
        finish_step(step + 1)
else:
    for round in rounds(state, backend="gloo"):
        with round:
            parallel = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
            for step in round.steps(sys.maxsize):
                compute_gradients(parallel, step)
                began = time.monotonic()
                with round.commit():
                    waited_s = time.monotonic() - began
                    optimizer.step()
                with open("commits", "a") as file:
                    file.write(f"{waited_s}\n")
                finish_step(step + 1)
