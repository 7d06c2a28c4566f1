"""A worker that records its environment and communicates until the file ``finish`` exists. It fails if a peer dies.

Without a device it talks over plain sockets and imports no torch, so that it starts in milliseconds. In the first
collective, rank 0 sends a random token, by which a test can tell groups apart. SIGUSR1 makes this worker fail, the file
``fail-NODE`` one worker of that node, and ``saving-NODE`` keeps its workers busy after the last collective.

With JOB_IDLE it only waits for that file, and so outlives its peers. Other launchers run this script, too,
so it needs nothing of rallypoint except on NPUs.
"""

from __future__ import annotations

import ctypes
import faulthandler
import fcntl
import gc
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import NoReturn

PR_SET_PDEATHSIG = 1
STEP_S = 0.05
TOKEN_BYTES = 3  # A float32 holds such a number exactly.
DEVICE_ERRORS = "device-errors"
RECORDED = ("JOB_", "RANK", "WORLD_SIZE", "LOCAL_", "GROUP_", "ROLE_", "MASTER_", "TORCHELASTIC_", "RALLYPOINT_")


def record(event: str, file_name: str = "events") -> None:
    environment = {name: value for name, value in os.environ.items() if name.startswith(RECORDED)}
    with open(file_name, "a") as file:
        file.write(json.dumps([event, time.monotonic(), os.getpid(), environment]) + "\n")


def collective_timeout_s() -> float | None:
    return float(os.environ.get("JOB_COLLECTIVE_TIMEOUT_S", "0")) or None


def socket_group(rank: int, world: int) -> Callable[[int], int]:
    """Connect all ranks to rank 0, and return a collective that gives everyone the number of rank 0."""
    address = f"group-{os.environ['MASTER_ADDR']}-{os.environ['MASTER_PORT']}"
    with open(f"{address}.lock", "w") as lock:
        is_root = rank == 0 and _try_lock(lock.fileno())  # A second rank 0 joins the group, where a test can see it.
        peers = _accept(address, world - 1) if is_root else [_connect(address)]
    for peer in peers:
        peer.settimeout(collective_timeout_s())

    def broadcast(number: int) -> int:
        for peer in peers:
            peer.sendall(number.to_bytes(TOKEN_BYTES, "big"))
        replies = [peer.recv(TOKEN_BYTES) for peer in peers]
        if not all(replies):
            raise ConnectionError("a peer has died")
        return number if is_root else int.from_bytes(replies[0], "big")

    return broadcast


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _accept(address: str, count: int) -> list[socket.socket]:
    with suppress(FileNotFoundError):
        os.remove(address)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen(count)
        return [listener.accept()[0] for _ in range(count)]


def _connect(address: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    while connection.connect_ex(address):
        time.sleep(STEP_S / 5)
    return connection


def open_npu(rank: int) -> None:
    """Open the device. If that fails or takes too long, leave the reason in ``DEVICE_ERRORS`` for the test."""
    from rallypoint.npu.pool import release_time, start_timeout
    from rallypoint.npu.worker import DeviceError, prepare, select_device

    prepare("npu")
    with open(DEVICE_ERRORS, "a") as file:
        # A timer in Python would never fire, because torch_npu keeps the GIL while it opens a device.
        faulthandler.dump_traceback_later(start_timeout() + release_time(), file=file)
        try:
            select_device(rank)
        except DeviceError as error:
            print(error, file=file)
            raise
        finally:
            faulthandler.cancel_dump_traceback_later()


def torch_group(rank: int, device: str) -> Callable[[int], int]:
    """Form a group with gloo or hccl, and return a collective that gives everyone the sum of all numbers."""
    gc.disable()  # Collecting among torch's objects, now and at the exit, would take a quarter of a short job's time.
    import torch
    import torch.distributed as dist

    gc.freeze()
    gc.enable()
    if device == "npu":
        open_npu(rank)
    timeout = timedelta(seconds=seconds) if (seconds := collective_timeout_s()) else None
    dist.init_process_group({"cpu": "gloo", "npu": "hccl"}[device], timeout=timeout)

    def all_reduce(number: int) -> int:
        total = torch.tensor([float(number)], device=device)
        dist.all_reduce(total)
        return int(total.item())

    return all_reduce


def delay(variable: str) -> None:
    time.sleep(float(os.environ.get(variable, "0")))


def fail(*signal_arguments: object) -> NoReturn:
    record("failed", "failures")
    os._exit(3)


def stop_slowly(*signal_arguments: object) -> None:
    delay("JOB_STOP_S")
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)


def train(node: str, rank: int, device: str) -> None:
    collective = torch_group(rank, device) if device else socket_group(rank, int(os.environ["WORLD_SIZE"]))

    def broadcast(number: int) -> int:
        return collective(number if rank == 0 else 0)

    token = broadcast(int.from_bytes(os.urandom(TOKEN_BYTES), "big"))
    os.environ["JOB_TOKEN"] = f"{token:06x}"
    record("connected")
    while not broadcast(int(os.path.exists("finish"))):
        with suppress(FileNotFoundError):
            os.remove(f"fail-{node}")
            fail()
        time.sleep(STEP_S)


def idle(device: str) -> None:
    agent = os.getppid()
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # A node is lost as a whole.
    record("started")
    if device:
        all_reduce = torch_group(int(os.environ["RANK"]), device)
        os.environ["JOB_TOTAL"] = str(all_reduce(1))
        record("connected")
    while not os.path.exists("finish") and os.getppid() == agent:
        time.sleep(STEP_S)
    if device:
        import torch.distributed as dist

        dist.barrier()
        dist.destroy_process_group()


def main(device: str = "") -> None:
    if "JOB_IDLE" in os.environ:
        idle(os.environ["JOB_DEVICE"])
        return
    node = os.environ["JOB_NODE"]
    signal.signal(signal.SIGUSR1, fail)
    if "JOB_STOP_S" in os.environ:
        signal.signal(signal.SIGTERM, stop_slowly)
    record("started")
    delay("JOB_START_S")
    try:
        train(node, int(os.environ["RANK"]), device)
    except (OSError, RuntimeError):
        while "JOB_COLLECTIVES_HANG" in os.environ:
            signal.pause()
        time.sleep(2 * STEP_S)  # A real worker also needs a moment to raise and to exit.
        record("lost peer", "failures")
        raise
    delay("JOB_FINISH_S")
    while os.path.exists(f"saving-{node}"):
        time.sleep(STEP_S)
    record("finished")
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:2])
