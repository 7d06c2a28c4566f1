"""The worker with which ``gpu.py`` times a step. It trains in bfloat16, and waits for the GPU only between its turns.

Arguments: MODEL FORM. The form "plain" is an ordinary loop, and "rounds" is the same in ``rounds``.
A turn begins when the file ``turn`` exists. The worker ends it by putting the seconds for a step into ``seconds``.
"""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import torch
import torch.distributed as dist

from rallypoint.worker import rounds

WARM_UP_STEPS, TIMED_STEPS = 4, 32
Loss = Callable[[torch.nn.Module], torch.Tensor]


def build_gpt2() -> tuple[torch.nn.Module, Loss]:
    from transformers import GPT2Config, GPT2LMHeadModel

    tokens = torch.randint(GPT2Config().vocab_size, (8, 1024))
    return GPT2LMHeadModel(GPT2Config()), lambda model: model(input_ids=tokens, labels=tokens).loss


def build_resnet50() -> tuple[torch.nn.Module, Loss]:
    from torchvision.models import resnet50

    images, labels = torch.randn(128, 3, 224, 224).to(memory_format=torch.channels_last), torch.randint(1000, (128,))
    model = resnet50().to(memory_format=torch.channels_last)
    return model, lambda model: torch.nn.functional.cross_entropy(model(images), labels)


def read_clock() -> float:
    torch.cuda.synchronize()
    return time.monotonic()


def train(steps: Iterable[int], commit: Callable[[], AbstractContextManager[object]]) -> None:
    parallel = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
    for step in steps:
        place = step % (WARM_UP_STEPS + TIMED_STEPS)
        while place == 0 and not Path("turn").exists():
            time.sleep(0.01)
        with torch.autocast("cuda", torch.bfloat16):
            loss = compute_loss(parallel)
        loss.backward()
        with commit():
            optimizer.step()
        optimizer.zero_grad()
        if place == WARM_UP_STEPS - 1:
            began = read_clock()
        elif place == WARM_UP_STEPS + TIMED_STEPS - 1:
            Path("turn").write_text(str((read_clock() - began) / TIMED_STEPS))
            Path("turn").rename("seconds")


with torch.device("cuda"):
    model, compute_loss = {"GPT-2": build_gpt2, "ResNet-50": build_resnet50}[sys.argv[1]]()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)
if sys.argv[2] == "plain":
    dist.init_process_group("nccl")
    train(itertools.count(), nullcontext)
else:
    for round in rounds({"model": model, "optimizer": optimizer}, backend="nccl"):
        with round:
            train(round.steps(sys.maxsize), round.commit)
