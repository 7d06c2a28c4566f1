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
from enum import Enum
from functools import partial
from multiprocessing.connection import Connection, Pipe
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore, Store

from rallypoint.model.errors import UnusableError
from rallypoint.npu.pool import FIRST_PORTS, RELEASE, TIMEOUT, VISIBLE, release_time

DEATH_SIGNAL = 1  # This is prctl's option PR_SET_PDEATHSIG.
STORE_ERRORS = ("LookupError", "DistStoreError", "DistNetworkError", "Rendezvous", "Etcd")
"""The names of a store's errors begin with one of these."""


class Given(NamedTuple):
    """What the rendezvous gave to one member."""

    version: int
    rank: int
    world: int


class Phase(Enum):
    """What a worker on an NPU is doing. It uses its device in the first and the last phase."""

    OPENING = "opening its device"
    WAITING = "waiting in the store for the other ranks"
    GATHERING = "gathering by hccl"


class DeviceError(RuntimeError):
    """CANN has failed, or has not answered in time."""

    def __init__(self, cause: str, is_slow: bool = False) -> None:
        super().__init__(" ".join(cause.split()))
        self.is_slow = is_slow

    def explain(self, what: str) -> UnusableError:
        """Return the error for the user, with the remedy."""
        if self.is_slow:
            todo = f"if `npu-smi info` shows healthy and idle devices, allow them more seconds in {TIMEOUT}"
        elif "EJ0001" in str(self):
            todo = f"end other jobs on these devices, or allow a device more seconds to become free in {RELEASE}"
        elif "EI0019" in str(self):
            todo = f"end other jobs on these devices, or name free ports in {' and '.join(FIRST_PORTS)}"
        else:
            todo = f"see `npu-smi info` and CANN's log in ~/ascend/log, and list only healthy, idle NPUs in {VISIBLE}"
        return UnusableError(what, str(self), todo)


def prepare(device: str) -> None:
    """Import what this kind of device needs, so that forks of this process need not."""
    if device == "npu":
        import torch_npu  # noqa: F401


def select_device(rank: int, idle_s: float = 0.0) -> None:
    """Open the NPU of this rank, in a process whose environment is that of a lease (``pool.lease_devices``).

    ``idle_s`` says for how long the device is known to have had no process.
    Raises RuntimeError if the job has leased too few devices, and DeviceError if CANN cannot open this one.
    """
    import torch_npu

    if rank >= (count := torch_npu.npu.device_count()):
        raise RuntimeError(f"rank {rank} has no NPU of its own: the job has {count}")
    # The device's last process may just have been killed, in another job or node, of which our agent knows nothing.
    free_at = time.monotonic() + release_time() - idle_s
    try:
        torch_npu.npu.set_device(rank)
    except RuntimeError as error:
        raise DeviceError(str(error)) from error
    time.sleep(max(0.0, free_at - time.monotonic()))


def prove(
    device: str, store: Store, rank: int, world: int, version: int, timeout: float, idle_s: float = 0.0
) -> list[Given]:
    """All-gather the version, rank and world size of each member, and return them in rank order.

    ``device`` is "cpu" or "npu". On NPUs, rank r uses device r of the job's lease, and ``store`` must work in a fork,
    as ours does. The whole call has ``timeout`` seconds. ``idle_s`` is that of ``select_device``.

    On an NPU, a fork does the work, because a failed collective makes a device useless to its process, and HCCL's own
    time limits are minutes. Raises RuntimeError, LookupError or ValueError on a failure, such as a member's death.
    That is a DeviceError if it has happened within CANN.
    """
    if device == "cpu":
        return _gathered(_gloo, store, Given(version, rank, world), timeout)
    prepare(device)
    mine = Given(version, rank, world)
    return _in_fork(lambda begin: _gathered(partial(_hccl, begin, idle_s), store, mine, timeout), rank, timeout)


Form = Callable[[Store, Given, datetime.timedelta], "tuple[Any, torch.device]"]
Begin = Callable[[Phase], object]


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


def _hccl(
    begin: Begin, idle_s: float, store: Store, mine: Given, timeout: datetime.timedelta
) -> tuple[Any, torch.device]:
    import torch_npu

    select_device(mine.rank, idle_s)
    kind = torch_npu._C._distributed_c10d.ProcessGroupHCCL
    options = kind.Options()
    options._timeout = timeout
    options.global_ranks_in_group = list(range(mine.world))
    options.group_id = f"version {mine.version}"
    # HCCL is called only when all members have arrived.
    begin(Phase.WAITING)
    store.set(f"here/{mine.rank}", "yes")
    store.wait([f"here/{rank}" for rank in range(mine.world)], timeout)
    begin(Phase.GATHERING)
    return kind(store, mine.rank, mine.world, options), torch.device("npu", mine.rank)


def _in_fork(call: Callable[[Begin], list[Given]], rank: int, timeout: float) -> list[Given]:
    """Return the result of the call in a child, which is killed after ``timeout`` seconds. Raises RuntimeError."""
    reading, writing = Pipe(duplex=False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # The child takes no lock of another thread.
        pid = os.fork()
    if pid == 0:
        _child(call, writing)
    writing.close()
    try:
        return _await_result(reading, rank, timeout)
    finally:
        reading.close()
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def _await_result(reading: Connection, rank: int, timeout: float) -> list[Given]:
    """Follow the child's phases. An error is blamed on the current one, and a timeout on the longest one."""
    phase, began_at = Phase.OPENING, time.monotonic()
    deadline, seconds = began_at + timeout, {}
    while reading.poll(max(0.0, deadline - time.monotonic())):
        try:
            message = reading.recv()
        except EOFError:
            message = "its process has ended"
        if isinstance(message, list):
            return message
        if isinstance(message, Phase):
            seconds[phase] = time.monotonic() - began_at
            phase, began_at = message, time.monotonic()
            continue
        # HCCL uses the store, too. An error of the store keeps its own type, whereas CANN's are RuntimeErrors.
        is_of_store = phase is Phase.WAITING or (phase is Phase.GATHERING and message.startswith(STORE_ERRORS))
        raise (RuntimeError if is_of_store else DeviceError)(f"rank {rank} has failed in {phase.value}: {message}")
    seconds[phase] = time.monotonic() - began_at
    longest = max(seconds, key=seconds.__getitem__)
    cause = f"rank {rank} has spent {seconds[longest]:.0f} s of its {timeout:g} s on {longest.value}, and is not done"
    raise RuntimeError(cause) if longest is Phase.WAITING else DeviceError(cause, is_slow=True)


def _child(call: Callable[[Begin], list[Given]], writing: Connection) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(DEATH_SIGNAL, signal.SIGKILL)
    try:
        writing.send(call(writing.send))
    except BaseException as error:
        writing.send(f"{type(error).__name__}: {error}")
    finally:
        os._exit(0)
