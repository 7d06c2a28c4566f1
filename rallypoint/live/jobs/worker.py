"""A worker that records its environment and communicates until the file ``finish`` exists. It fails if a peer dies.

Without a device it talks over plain sockets and imports no torch, so that it starts in milliseconds. The file
``fail-NODE`` makes one worker of that node fail, and ``saving-NODE`` keeps its workers busy after the last collective.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress

STEP_S = 0.05
RECORDED = ("JOB_NODE", "RANK", "WORLD_SIZE", "GROUP_", "ROLE_", "MASTER_", "TORCHELASTIC_RESTART", "RALLYPOINT_ROUND")


def record(event: str) -> None:
    environment = {name: value for name, value in os.environ.items() if name.startswith(RECORDED)}
    with open("events", "a") as file:
        file.write(json.dumps([event, time.monotonic(), os.getpid(), environment]) + "\n")


def socket_group(rank: int, world: int) -> Callable[[bool], bool]:
    """Connect all ranks to rank 0, and return a collective that gives everyone the flag of rank 0."""
    address = f"group-{os.environ['MASTER_PORT']}"
    own = socket.socket(socket.AF_UNIX)
    if rank == 0:
        with suppress(FileNotFoundError):
            os.remove(address)
        own.bind(address)
        own.listen(world)
    while rank and own.connect_ex(address):
        time.sleep(STEP_S / 5)
    peers = [own] if rank else [own.accept()[0] for _ in range(world - 1)]

    def broadcast(flag: bool) -> bool:
        for peer in peers:
            peer.sendall(bytes([flag]))
        replies = [peer.recv(1) for peer in peers]
        if not all(replies):
            raise ConnectionError("a peer has died")
        return bool(replies[0][0]) if rank else flag

    return broadcast


def torch_group(rank: int, device: str) -> Callable[[bool], bool]:
    """Do the same with gloo, or with hccl."""
    import torch
    import torch.distributed as dist

    if device == "npu":
        import torch_npu

        torch_npu.npu.set_device(rank % torch_npu.npu.device_count())
    dist.init_process_group({"cpu": "gloo", "npu": "hccl"}[device])

    def broadcast(flag: bool) -> bool:
        total = torch.tensor([float(flag and rank == 0)], device=device)
        dist.all_reduce(total)
        return bool(total.item())

    return broadcast


def main(device: str = "") -> None:
    node, rank = os.environ["JOB_NODE"], int(os.environ["RANK"])
    record("started")
    try:
        broadcast = torch_group(rank, device) if device else socket_group(rank, int(os.environ["WORLD_SIZE"]))
        broadcast(False)
        record("connected")
        while not broadcast(os.path.exists("finish")):
            with suppress(FileNotFoundError):
                os.remove(f"fail-{node}")
                os._exit(3)
            time.sleep(STEP_S)
    except OSError:
        time.sleep(2 * STEP_S)  # A real worker also needs a moment to raise and to exit.
        raise
    while os.path.exists(f"saving-{node}"):
        time.sleep(STEP_S)
    record("finished")
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:2])
