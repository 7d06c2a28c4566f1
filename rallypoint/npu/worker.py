"""A worker's proof of its group: it gathers what every member was given, on its device.

May live here: the group and its collective, on a CPU (gloo) and on an NPU (hccl). Must not live here: judgement, and
which NPU it is (``cann.py``). torch_npu is imported only for a proof on an NPU.
"""

from __future__ import annotations

import ctypes
import datetime
import os
import signal
import sys
import time
import warnings
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore, Store

from rallypoint.npu.pool import release_time

DEATH_SIGNAL = 1  # prctl's option PR_SET_PDEATHSIG


class Given(NamedTuple):
    """What the rendezvous gave to one member."""

    version: int
    rank: int
    world: int


def prepare(device: str) -> None:
    """Import what a proof on this device needs, once for a process and its forks."""
    if device == "npu":
        import torch_npu  # noqa: F401


def select_device(rank: int) -> None:
    """Open the NPU of this rank, in a process whose environment is that of a lease (``pool.lease_devices``).

    Raises RuntimeError if the job has leased too few devices.
    """
    import torch_npu

    if rank >= (count := torch_npu.npu.device_count()):
        raise RuntimeError(f"rank {rank} has no NPU of its own: the job has {count}")
    # The device's last process may just have been killed, in another job or node, of which our agent knows nothing.
    free_at = time.monotonic() + release_time()
    torch_npu.npu.set_device(rank)
    time.sleep(max(0.0, free_at - time.monotonic()))


def prove(device: str, store: Store, rank: int, world: int, version: int, timeout: float) -> list[Given]:
    """All-gather (version, rank, world size) over the members of a version; what each of them gave, by rank.

    ``device``: "cpu" or "npu"; on NPUs rank r uses the r-th device of the job's lease. ``store``: the one that
    the rendezvous returned; for NPUs it must serve in a fork, as ours does. ``timeout``: seconds for all of it.
    On an NPU a fork of this process does it, as torchrun's agent leaves devices to its workers: a device on which a
    collective failed is of no more use to its process, and HCCL's own time limits are minutes.
    Raises RuntimeError (torch's own errors are), LookupError or ValueError when it fails, as when a member ended.
    """
    if device == "cpu":
        return _gathered(_gloo, store, Given(version, rank, world), timeout)
    prepare(device)
    return _in_fork(lambda: _gathered(_hccl, store, Given(version, rank, world), timeout), timeout)


Form = Callable[[Store, Given, datetime.timedelta], "tuple[Any, torch.device]"]


def _gathered(form: Form, store: Store, mine: Given, timeout: float) -> list[Given]:
    # Not by init_process_group: it names groups by a count of the process, which a group that broke leaves behind, so
    # that this process and a fresh one would never meet in the next.
    group, place = form(PrefixStore("group", store), mine, datetime.timedelta(seconds=timeout))
    given = torch.tensor(mine).to(place)
    rows = [torch.zeros_like(given) for _ in range(mine.world)]
    group.allgather([rows], [given]).wait()
    return [Given(*row.cpu().tolist()) for row in rows]


def _gloo(store: Store, mine: Given, timeout: datetime.timedelta) -> tuple[Any, torch.device]:
    return dist.ProcessGroupGloo(store, mine.rank, mine.world, timeout), torch.device("cpu")


def _hccl(store: Store, mine: Given, timeout: datetime.timedelta) -> tuple[Any, torch.device]:
    import torch_npu

    select_device(mine.rank)
    kind = torch_npu._C._distributed_c10d.ProcessGroupHCCL
    options = kind.Options()
    options._timeout = timeout
    options.global_ranks_in_group = list(range(mine.world))
    options.group_id = f"version {mine.version}"
    # HCCL is asked only once all members are there.
    store.set(f"here/{mine.rank}", "yes")
    store.wait([f"here/{rank}" for rank in range(mine.world)], timeout)
    return kind(store, mine.rank, mine.world, options), torch.device("npu", mine.rank)


def _in_fork(call: Callable[[], list[Given]], timeout: float) -> list[Given]:
    """What the call returns, made in a child that is ended after ``timeout`` seconds. Raises RuntimeError."""
    reading, writing = Pipe(duplex=False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the child uses nothing that another thread may hold
        pid = os.fork()
    if pid == 0:
        _child(call, writing)
    writing.close()
    try:
        result: list[Given] | str = reading.recv() if reading.poll(timeout) else f"no proof within {timeout} s"
    except EOFError:
        result = "the process that uses the device has ended"
    finally:
        reading.close()
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    if isinstance(result, str):
        raise RuntimeError(result)
    return result


def _child(call: Callable[[], list[Given]], writing: Connection) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(DEATH_SIGNAL, signal.SIGKILL)
    try:
        writing.send(call())
    except BaseException as error:
        writing.send(f"{type(error).__name__}: {error}")
    finally:
        os._exit(0)
