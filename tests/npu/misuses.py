"""Does what real devices refuse, with and without the remedy."""

import multiprocessing
import os
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist

from rallypoint.npu.pool import LOCKS, RELEASE
from rallypoint.npu.worker import select_device

HOST_PORTS, NPU_PORTS = "HCCL_HOST_SOCKET_PORT_RANGE", "HCCL_NPU_SOCKET_PORT_RANGE"
VISIBLE = "ASCEND_RT_VISIBLE_DEVICES"
FORK = multiprocessing.get_context("fork")
WAIT_S = 60


class Case(NamedTuple):
    run: Callable[[], str]
    expected: str


def set_variables(variables):
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


@contextmanager
def forked(call, **variables):
    """Yield a function that waits for the result of the call, or its error. The process lives until the block ends."""
    ours, theirs = FORK.Pipe()

    def main():
        set_variables(variables)
        try:
            theirs.send(str(call()))
        except RuntimeError as error:
            theirs.send(str(error))
        time.sleep(WAIT_S)

    def read_result():
        if ours in wait([ours, process.sentinel], WAIT_S):
            return ours.recv()
        process.join(5)
        return f"no answer, exit code {process.exitcode}"

    process = FORK.Process(target=main)
    process.start()
    try:
        yield read_result
    finally:
        process.kill()
        process.join()


def alone(call, **variables):
    with forked(call, **variables) as result:
        return result()


def all_reduce(device, rank, world, file):
    torch.npu.set_device(device)
    dist.init_process_group("hccl", f"file://{file}", rank=rank, world_size=world)
    total = torch.ones(1).to("npu")
    dist.all_reduce(total)
    return f"the sum is {total.item():g}"


def groups(*layouts, **variables):
    """Form one group after the other, each on the listed devices. Return the results of the last, while all live."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        for number, devices in enumerate(layouts):
            file = f"{folder}/{number}"
            calls = [partial(all_reduce, device, rank, len(devices), file) for rank, device in enumerate(devices)]
            results = [stack.enter_context(forked(call, **variables)) for call in calls]
            found = " | ".join(result() for result in results)
    return found


def beside_another_root(**variables):
    """Hold the host port that the root of another group on the same device holds while that group forms."""
    port = 60000 + int(os.environ[VISIBLE].split(",")[0])
    with socket.socket(socket.AF_UNIX) as other_root:
        other_root.bind(f"\0rallypoint-hccl-port-{port}".ljust(108, "\0"))
        return groups([0], **variables)


def after_another_process(release_s, device=0, exits_cleanly=False, waits=False):
    """Form a group right after a process that had one on device 0 has ended."""

    def first(file):
        all_reduce(0, 0, 1, file)
        if exits_cleanly:
            sys.modules["torch_npu"]._C._npu_shutdown(True)  # A fork of multiprocessing runs no exit handlers.

    def second(file):
        if waits:
            select_device(device)
        return all_reduce(device, 0, 1, file)

    with tempfile.TemporaryDirectory() as folder:
        variables = {LOCKS: folder, RELEASE: release_s}
        assert alone(partial(first, f"{folder}/first"), **variables) == "None"
        return alone(partial(second, f"{folder}/second"), **variables)


def form_group_again(*, frees_name):
    """The first group is still referred to. Like torch_npu before 2.10, its shutdown leaves the communicator alone."""
    dist.ProcessGroup.shutdown = lambda _: None
    with tempfile.TemporaryDirectory() as folder:
        all_reduce(0, 0, 1, f"{folder}/first")
        backend = dist.group.WORLD._get_backend(torch.device("npu"))
        dist.destroy_process_group()
        if frees_name:
            backend.abort_hccl_comm("a test")
        return all_reduce(0, 0, 1, f"{folder}/second")


def fork_after_use():
    tensor = torch.ones(1).to("npu")
    reading, writing = FORK.Pipe()
    if os.fork() == 0:  # torch_npu notices only the forks of multiprocessing by itself.
        try:
            writing.send(f"the fork has read {tensor.cpu().item()}")
        except RuntimeError as error:
            writing.send(str(error))
        finally:
            os._exit(0)
    return reading.recv() if reading.poll(WAIT_S / 2) else "no answer"


def start_is_slow():
    started = time.monotonic()
    torch.npu.set_device(0)
    return f"at least 5 s: {time.monotonic() - started >= 5}"


def is_sigterm_caught():
    torch.ones(1).to("npu")
    caught = int(Path("/proc/self/status").read_text().partition("SigCgt:")[2].split()[0], 16)
    return f"SIGTERM is caught: {bool(caught >> signal.SIGTERM - 1 & 1)}"


def end_by_sigterm():
    torch.ones(1).to("npu")
    signal.raise_signal(signal.SIGTERM)


def count_devices(listed):
    return alone(lambda: f"{torch.npu.device_count()} devices", RALLYPOINT_EMULATED_NPUS="8", **{VISIBLE: listed})


CASES = {
    "two ranks on one device": Case(partial(groups, [0, 1, 0]), "ranks 0 and 2 of one group are both on device"),
    "two groups on other devices": Case(partial(groups, [0, 1], [2, 3], **{NPU_PORTS: None}), "the sum is 2"),
    "a shared device": Case(partial(groups, [0, 1], [1, 2], **{NPU_PORTS: None}), "port 16666 is in use"),
    "a shared device with too few ports": Case(partial(groups, [0, 1], [0, 1], **{NPU_PORTS: "7000"}), "every port"),
    "a shared device with the lease's ports": Case(partial(groups, [0, 1], [1, 2]), "the sum is 2 | the sum is 2"),
    "a shared device with any port": Case(partial(groups, [0, 1], [0, 1], **{NPU_PORTS: "auto"}), "the sum is 2"),
    "a taken name": Case(partial(alone, partial(form_group_again, frees_name=False)), "group_name_0 is taken"),
    "a freed name": Case(partial(alone, partial(form_group_again, frees_name=True)), "the sum is 1"),
    "a bad range": Case(partial(groups, [0], **{HOST_PORTS: "9-1"}), "no list of ports"),
    "a taken host port": Case(partial(beside_another_root, **{HOST_PORTS: None}), f"{HOST_PORTS} is not set"),
    "a taken host port with the lease's ports": Case(beside_another_root, "the sum is 1"),
    "a missing interface": Case(partial(groups, [0], HCCL_SOCKET_IFNAME="=l"), "no network interface fits"),
    "a missing address": Case(partial(groups, [0], HCCL_IF_IP="192.0.2.1"), "no network interface has the address"),
    "an address before a name": Case(partial(groups, [0], HCCL_IF_IP="127.0.0.1", HCCL_SOCKET_IFNAME="=l"), "sum is 1"),
    "right after a kill": Case(partial(after_another_process, None), "EJ0001"),
    "after a kill and a wait": Case(partial(after_another_process, "2", waits=True), "the sum is 1"),
    "after a kill on another device": Case(partial(after_another_process, None, device=1), "the sum is 1"),
    "after a clean exit": Case(partial(after_another_process, None, exits_cleanly=True), "the sum is 1"),
    "a fork after use": Case(partial(alone, fork_after_use, TASK_QUEUE_ENABLE="0"), "had already used CANN"),
    "a slow start": Case(partial(alone, start_is_slow, RALLYPOINT_EMULATED_START=None), "at least 5 s: True"),
    "a native handler": Case(partial(alone, is_sigterm_caught), "caught: True"),
    "no native handler": Case(partial(alone, is_sigterm_caught, ASCEND_COREDUMP_SIGNAL="none"), "caught: False"),
    "a signal that is passed on": Case(partial(alone, end_by_sigterm), "exit code -15"),
    "a list up to a missing device": Case(partial(count_devices, "1,3,8,4"), "2 devices"),
    "a list up to a space": Case(partial(count_devices, "1, 2,3"), "1 devices"),
    "a list that descends": Case(partial(count_devices, "3,1"), "0 devices"),
}
