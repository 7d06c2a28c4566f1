"""Measures what ``rounds`` adds to a step of distilgpt2: the savepoints, the fingerprints and the vote.

    PYTHONPATH=.venv/frameworks torchrun --standalone benchmarks/state_checks.py

The step is that of real_training.py. With one worker, the vote waits for no peer, and the step reduces no gradients.
"""

import statistics
import time

import torch
from transformers import GPT2LMHeadModel

from rallypoint.worker import rounds

WARM_UP, STEPS = 2, 32

model = GPT2LMHeadModel.from_pretrained("distilbert/distilgpt2")
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 1000)
tokens = torch.randint(model.config.vocab_size, (1, 32))
starts, works = [], []

for round in rounds({"model": model, "optimizer": optimizer, "scheduler": scheduler}, backend="gloo"):
    with round:
        for _ in round.steps(WARM_UP + STEPS + 1):
            starts.append(time.perf_counter())
            optimizer.zero_grad()
            model(input_ids=tokens, labels=tokens).loss.backward()
            computed = time.perf_counter()
            with round.commit():
                voted = time.perf_counter()
                optimizer.step()
                scheduler.step()
                works.append(computed - starts[-1] + time.perf_counter() - voted)

work_s = statistics.mean(works[WARM_UP:-1])
added_s = (starts[-1] - starts[WARM_UP]) / STEPS - work_s
print(f"a step takes {1000 * work_s:.0f} ms, and rounds adds {1000 * added_s:.1f} ms or {added_s / work_s:.2%}")
print(f"the first step of a round takes {1000 * (starts[1] - starts[0] - works[0]):.0f} ms more")
