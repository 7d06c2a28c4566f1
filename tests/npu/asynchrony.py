"""Finds out what rank 0 sees when rank 1 or its device is late."""

import json
import os
import resource
import signal
import tempfile
import time
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist
from misuses import FORK, WAIT_S, Case, all_reduce, forked
from stalling import stall_device

from rallypoint.npu.cann import WATCHDOG_VARIABLES

TIMED_OUT = "ACL stream synchronize failed, error code:507048"
WATCHDOG = {**dict.fromkeys(WATCHDOG_VARIABLES), "TORCH_HCCL_TRACE_BUFFER_SIZE": "16"}


def run_pair(first, second, **variables):
    """Return the result of rank 0, or the signal that has ended it. Both ranks get the same event."""
    event = FORK.Event()

    def run(rank, call, file):
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        all_reduce(rank, rank, 2, file)
        return call(event)

    with (
        tempfile.TemporaryDirectory() as folder,
        forked(partial(run, 0, first, f"{folder}/store"), **variables) as result,
        forked(partial(run, 1, second, f"{folder}/store"), **variables),
    ):
        return result()


def enqueue_steps():
    total = torch.ones(1, device="npu")
    for _ in range(5):
        dist.all_reduce(total)
        total += 1
    return total


def read_recorder():
    import torch_npu

    trace = json.loads(torch_npu._C._distributed_c10d._dump_hccl_trace_json(includeCollectives=False))
    (status,) = trace["pg_status"].values()
    return int(status["last_enqueued_collective"]), int(status["last_completed_collective"])


def run_ahead(event):
    total = enqueue_steps()
    is_idle = torch.npu.current_stream().query()
    while read_recorder()[1] < 1:
        time.sleep(0.05)
    enqueued, completed = read_recorder()
    event.set()
    return f"idle: {is_idle}, completed {completed} of {enqueued}, the sum is {total.item():g}"


def follow(event):
    event.wait(WAIT_S)
    return enqueue_steps().item()


def use_another_stream(event):
    enqueue_steps()
    with torch.npu.stream(torch.npu.Stream()):
        return f"the sum is {torch.ones(3, device='npu').sum().item():g}"


def stay_away(event):
    event.set()


def stall(event):
    stall_device(WAIT_S)
    enqueue_steps()
    event.set()


def time_out(event):
    event.wait()
    os.environ["HCCL_EXEC_TIMEOUT"] = "2"
    return enqueue_steps().cpu()


def time_out_unseen(event):
    os.environ["HCCL_EXEC_TIMEOUT"] = "2"
    enqueue_steps()
    signal.pause()


def outlast_the_group_timeout(event):
    dist.group.WORLD._get_backend(torch.device("npu"))._set_default_timeout(timedelta(seconds=1))
    return enqueue_steps().cpu()


CASES = {
    "a rank runs ahead": Case(
        partial(run_pair, run_ahead, follow, **WATCHDOG), "False, completed 1 of 6, the sum is 63"
    ),
    "another stream goes on": Case(partial(run_pair, use_another_stream, stay_away), "the sum is 3"),
    "the peer stays away": Case(partial(run_pair, time_out, stay_away), TIMED_OUT),
    "the peer's device stalls": Case(partial(run_pair, time_out, stall), TIMED_OUT),
    "the watchdog finds an error": Case(partial(run_pair, time_out_unseen, stay_away, **WATCHDOG), "exit code -6"),
    "the watchdog times out": Case(partial(run_pair, outlast_the_group_timeout, stay_away, **WATCHDOG), "exit code -6"),
}
