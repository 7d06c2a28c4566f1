"""All-gathers each worker's round, rank and world size on its device, with gloo on a CPU and hccl on an NPU.

torch_npu is imported only for workers on NPUs.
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

DEATH_SIGNAL = 1  # This is prctl's option PR_SET_PDEATHSIG.


class Given(NamedTuple):
    """What the rendezvous gave to one member."""

    version: int
    rank: int
    world: int


def prepare(device: str) -> None:
    """Import what this kind of device needs, so that forks of this process need not."""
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
    """All-gather the version, rank and world size of each member, and return them in rank order.

    ``device`` is "cpu" or "npu". On NPUs, rank r uses device r of the job's lease, and ``store`` must work in a fork,
    as ours does. The whole call has ``timeout`` seconds.

    On an NPU, a fork does the work, because a failed collective makes a device useless to its process, and HCCL's own
    time limits are minutes. Raises RuntimeError, LookupError or ValueError on a failure, such as a member's death.
    """
    if device == "cpu":
        return _gathered(_gloo, store, Given(version, rank, world), timeout)
    prepare(device)
    return _in_fork(lambda: _gathered(_hccl, store, Given(version, rank, world), timeout), timeout)


Form = Callable[[Store, Given, datetime.timedelta], "tuple[Any, torch.device]"]


def _gathered(form: Form, store: Store, mine: Given, timeout: float) -> list[Given]:
    # init_process_group names groups by a counter of the process. After a broken group, this process and a new one
    # would count differently, and never find each other.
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
    # HCCL is called only when all members have arrived.
    store.set(f"here/{mine.rank}", "yes")
    store.wait([f"here/{rank}" for rank in range(mine.world)], timeout)
    return kind(store, mine.rank, mine.world, options), torch.device("npu", mine.rank)


def _in_fork(call: Callable[[], list[Given]], timeout: float) -> list[Given]:
    """Return the result of the call in a child, which is killed after ``timeout`` seconds. Raises RuntimeError."""
    reading, writing = Pipe(duplex=False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # The child takes no lock of another thread.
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
