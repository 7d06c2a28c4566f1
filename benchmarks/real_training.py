"""Trains a language model with DDP and AdamW, for ``time_lost.py``. It notes each step in the file ``steps``.

Arguments: MODEL CHECKPOINT-STEPS FORM. The form "plain" is an ordinary loop, and "rounds" is the same in ``rounds``.
That form also notes in the file ``commits`` how long each step has waited for its commit.
The form "torchft" makes each node a replica of torchft. A node joins once the file ``join-NODE`` exists.
The form "rounds-without-ddp" averages its gradients as "torchft" does.
All forms note in the file ``attempts`` when each computation of gradients has begun and ended.
"""

import os
import sys
import time
from datetime import timedelta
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
    seed = 2 * step + int(os.environ["RANK"])
    tokens = torch.randint(model.config.vocab_size, (1, 32), generator=torch.Generator().manual_seed(seed))
    began = time.monotonic()
    try:
        optimizer.zero_grad()
        parallel(input_ids=tokens, labels=tokens).loss.backward()
    finally:
        with open("attempts", "a") as file:
            file.write(f"{step} {began} {time.monotonic()}\n")


def average_gradients():
    for weight, work in [(weight, dist.all_reduce(weight.grad, async_op=True)) for weight in model.parameters()]:
        work.wait()
        weight.grad /= dist.get_world_size()


def finish_step(done):
    with open("steps", "a") as file:
        file.write(f"{os.environ['JOB_NODE']} {os.getpid()} {time.monotonic()} {done} {os.environ['RANK']}\n")
    if done % CHECKPOINT_STEPS == 0:
        if os.environ["RANK"] == "0":
            torch.save({"step": done, **{name: each.state_dict() for name, each in state.items()}}, "new.pt")
            Path("new.pt").replace(CHECKPOINT)
        if dist.is_initialized():
            dist.barrier()


def train_with_torchft():
    """Each step waits for two healthy replicas, so that it has the same batch as in the other forms."""
    import torchft
    from torchft.checkpointing.pg_transport import PGTransport

    Path(f"ready-{os.environ['JOB_NODE']}").touch()
    while not Path(f"join-{os.environ['JOB_NODE']}").exists():
        time.sleep(0.02)
    store, group = dist.TCPStore("127.0.0.1", 0, is_master=True), torchft.ProcessGroupGloo()
    manager = torchft.Manager(
        group,
        load_state_dict=lambda saved: [each.load_state_dict(saved[name]) for name, each in state.items()],
        state_dict=lambda: {name: each.state_dict() for name, each in state.items()},
        min_replica_size=2,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        hostname="127.0.0.1",
        checkpoint_transport=PGTransport(group, timedelta(seconds=60), torch.device("cpu")),
    )
    while True:
        manager.start_quorum()
        compute_gradients(model, manager.current_step())
        # With the DistributedDataParallel of torchft 0.2.0, a lost peer ends the survivor with an AssertionError.
        for work in [manager.allreduce(weight.grad) for weight in model.parameters()]:
            work.wait()
        if manager.should_commit():
            optimizer.step()
            finish_step(manager.current_step())


if FORM == "torchft":
    train_with_torchft()
elif FORM == "plain":
    dist.init_process_group("gloo")
    first_step = load()
    parallel = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
    for step in range(first_step, sys.maxsize):
        compute_gradients(parallel, step)
        optimizer.step()
        finish_step(step + 1)
else:
    has_ddp = FORM == "rounds"
    for round in rounds(state, backend="gloo"):
        with round:
            parallel = torch.nn.parallel.DistributedDataParallel(model, init_sync=False) if has_ddp else model
            for step in round.steps(sys.maxsize):
                compute_gradients(parallel, step)
                if not has_ddp:
                    average_gradients()
                began = time.monotonic()
                with round.commit():
                    waited_s = time.monotonic() - began
                    optimizer.step()
                with open("commits", "a") as file:
                    file.write(f"{waited_s}\n")
                finish_step(step + 1)
