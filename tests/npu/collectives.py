"""Runs each collective on three ranks, also when a peer fails."""

from __future__ import annotations

import json
import os
import signal
import tempfile
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from rallypoint.npu.cann import DRIVER
from rallypoint.npu.worker import select_device

RANKS = 3
LARGE = 300_000  # So many elements do not fit into the shared memory at once.
Op = dist.ReduceOp


def numbers(rank: int, device: str, dtype: torch.dtype = torch.int64, count: int = 4) -> torch.Tensor:
    return (torch.arange(count) % 100 + 10 * rank).to(dtype).to(device)


def all_reduces(rank: int, device: str) -> Any:
    made = []
    for dtype in (torch.int32, torch.int64, torch.float32, torch.float16, torch.uint8):
        for op in (Op.SUM, Op.MAX, Op.MIN):
            made.append(numbers(rank, device, dtype))
            dist.all_reduce(made[-1], op)
    made.append(numbers(rank, device, torch.float32))
    dist.all_reduce(made[-1], Op.PRODUCT)
    return made


def all_gathers(rank: int, device: str) -> Any:
    made = [torch.zeros(4, dtype=torch.int64).to(device) for _ in range(RANKS)]
    dist.all_gather(made, numbers(rank, device))
    return made


def large_gathers(rank: int, device: str) -> Any:
    made = [torch.zeros(LARGE, dtype=torch.int64).to(device) for _ in range(RANKS)]
    dist.all_gather(made, numbers(rank, device, count=LARGE))
    return [one.cpu()[::9999].contiguous() for one in made]


def broadcasts(rank: int, device: str) -> Any:
    made = []
    for root in range(RANKS):
        made.append(numbers(rank, device))
        dist.broadcast(made[-1], root)
    return made


def reduces(rank: int, device: str) -> Any:
    made = numbers(rank, device)
    dist.reduce(made, 1)
    return [made] if rank == 1 else []


def scatters(rank: int, device: str) -> Any:
    made = torch.zeros(4, dtype=torch.int64).to(device)
    dist.scatter(made, [numbers(10 * r, device) for r in range(RANKS)] if rank == 0 else None, 0)
    return [made]


def parts(rank: int, device: str) -> list[torch.Tensor]:
    """Return the tensor that this rank sends to each rank."""
    return [numbers(10 * rank + other, device) for other in range(RANKS)]


def all_to_alls(rank: int, device: str) -> Any:
    """Exchange equal parts of one tensor. gloo lacks this collective, so its result is computed locally."""
    if device == "cpu":
        return [torch.cat([parts(other, device)[rank] for other in range(RANKS)])]
    made = torch.zeros(4 * RANKS, dtype=torch.int64).to(device)
    dist.all_to_all_single(made, torch.cat(parts(rank, device)))
    return [made]


def reduce_scatters(rank: int, device: str) -> Any:
    """Some versions of gloo lack this collective, so its sum and maximum are computed locally."""
    if device == "cpu":
        mine = torch.stack([parts(other, device)[rank] for other in range(RANKS)])
        return [mine.sum(0), mine.max(0).values, mine.sum(0)]
    made = [torch.zeros(4, dtype=torch.int64).to(device) for _ in range(3)]
    dist.reduce_scatter(made[0], parts(rank, device))
    dist.reduce_scatter(made[1], parts(rank, device), Op.MAX)
    dist.reduce_scatter_tensor(made[2], torch.cat(parts(rank, device)))
    return made


def messages(rank: int, device: str) -> Any:
    made = numbers(rank, device, count=LARGE)
    if rank == 0:
        dist.send(made, 2)
    elif rank == 2:
        dist.recv(made, 0)
    return [made.cpu()[::9999].contiguous()]


def objects(rank: int, device: str) -> Any:
    made: list[Any] = [None] * RANKS
    dist.all_gather_object(made, {"rank": rank})
    dist.barrier()
    return [torch.tensor([one["rank"] for one in made])]


COLLECTIVES: dict[str, Callable[[int, str], Any]] = {
    "all_reduce": all_reduces,
    "all_gather": all_gathers,
    "all_gather, large": large_gathers,
    "broadcast": broadcasts,
    "reduce": reduces,
    "scatter": scatters,
    "reduce_scatter": reduce_scatters,
    "all_to_all": all_to_alls,
    "send, recv": messages,
    "all_gather_object, barrier": objects,
}


def all_collectives(rank: int, device: str) -> dict[str, list[str]]:
    return {
        name: [f"{one.dtype} {one.tolist()}" for one in collective(rank, device)]
        for name, collective in COLLECTIVES.items()
    }


def gathered(rank: int) -> list[int]:
    """All-gather each rank's numbers, and return their sums."""
    return [int(one.cpu().sum()) for one in all_gathers(rank, "npu")]


def begin(rank: int) -> None:
    """Wait for all ranks, however late they are. After that, each collective has one second."""
    gathered(rank)
    os.environ["HCCL_EXEC_TIMEOUT"] = "1"


def killed(rank: int, _: str) -> Any:
    """On the emulation, the others must notice the death, because their time limit would outlast the test."""
    if not DRIVER.exists():
        os.environ["HCCL_EXEC_TIMEOUT"] = "7200"
    gathered(rank)
    if rank == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    return gathered(rank)


def refusing(rank: int, _: str) -> Any:
    """One rank calls something that is not emulated, so its data never reaches the others."""
    begin(rank)
    made = numbers(rank, "npu")
    if rank == 2:
        made = (made.float().exp() * 0 + 1).to(torch.int64)
    dist.all_reduce(made)
    return made.cpu().tolist()


def unequal(rank: int, _: str) -> Any:
    """An exchange of unequal parts is not emulated."""
    begin(rank)
    made = torch.zeros(RANKS * (rank + 1), dtype=torch.int64).to("npu")
    sent = numbers(rank, "npu", count=sum(range(1, RANKS + 1)))
    dist.all_to_all_single(made, sent, [rank + 1] * RANKS, list(range(1, RANKS + 1)))
    return made.cpu().tolist()


def alike(rank: int, _: str) -> Any:
    """Two different collectives do not match, even if they have the same size."""
    begin(rank)
    made = numbers(rank, "npu")
    if rank:
        dist.all_reduce(made)
    else:
        dist.reduce(made, 0)
    return made.cpu().tolist()


def different(rank: int, _: str) -> Any:
    begin(rank)
    return gathered(rank) if rank else all_reduces(rank, "npu")[0].cpu().tolist()


def stopped(rank: int, _: str) -> Any:
    """A peer that is only suspended makes the others wait for HCCL's time limit."""
    begin(rank)
    if rank == 2:
        signal.alarm(4)
        signal.pause()
    return gathered(rank)


TROUBLE: dict[str, Callable[[int, str], Any]] = {
    "a rank is killed": killed,
    "a rank's operator is refused": refusing,
    "unequal parts": unequal,
    "ranks differ": different,
    "ranks differ in nothing but the collective": alike,
    "a rank stands still": stopped,
}


def rank_main(what: Callable[[int, str], Any], backend: str, rank: int, meeting: str) -> Any:
    if backend == "hccl":
        select_device(rank)
    dist.init_process_group(backend, f"file://{meeting}", timedelta(seconds=60), RANKS, rank)
    try:
        return what(rank, "npu" if backend == "hccl" else "cpu")
    except RuntimeError as error:
        return {"error": str(error).splitlines()[0]}


def run_ranks(what: Callable[[int, str], Any], backend: str) -> list[Any]:
    """Run each rank in a fork, and return their results. That of a killed rank is None."""
    children = []
    with tempfile.TemporaryDirectory() as place:
        for rank in range(RANKS):
            reading, writing = os.pipe()
            pid = os.fork()
            if pid == 0:
                with os.fdopen(writing, "w") as pipe:
                    json.dump(rank_main(what, backend, rank, os.path.join(place, "meeting")), pipe)
                os._exit(0)
            os.close(writing)
            children.append((pid, reading))
        found = []
        for pid, reading in children:
            with os.fdopen(reading) as pipe:
                found.append(json.loads(pipe.read() or "null"))
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    return found
