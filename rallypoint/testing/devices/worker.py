"""All-gathers each worker's round, rank and world size on its device, and tells a device's failure from others."""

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
from torch.distributed.distributed_c10d import PrefixStore, Store

from rallypoint.testing.devices.kinds import DeviceError, DeviceKind, kind_of

DEATH_SIGNAL = 1  # This is prctl's option PR_SET_PDEATHSIG.
STORE_ERRORS = ("LookupError", "DistStoreError", "DistNetworkError", "Rendezvous", "Etcd")
"""The names of a store's errors begin with one of these."""


class Given(NamedTuple):
    """What the rendezvous gave to one member."""

    version: int
    rank: int
    world: int


class Phase(Enum):
    """What a worker on an accelerator is doing. It uses its device in the first and the last phase."""

    OPENING = "opening its device"
    WAITING = "waiting in the store for the other ranks"
    GATHERING = "gathering on its device"


Report = Callable[[Phase | list[Given]], object]
"""Tells the parent which phase begins, or the result."""


def prove(
    device: str, store: Store, rank: int, world: int, version: int, timeout: float, idle_s: float = 0.0
) -> list[Given]:
    """All-gather the version, rank and world size of each member, and return them in rank order.

    The whole call has ``timeout`` seconds. ``idle_s`` is that of ``DeviceKind.select``.

    On an accelerator, a fork does the work, because a failed collective makes a device useless to its process, and the
    set-up of a group can wait for minutes or forever. So ``store`` must work in a fork, as ours does.
    Raises RuntimeError, LookupError or ValueError on a failure, such as a member's death. That is a DeviceError if it
    has happened within the device's libraries.
    """
    kind, mine, limit = kind_of(device), Given(version, rank, world), datetime.timedelta(seconds=timeout)
    store = PrefixStore("group", store)
    if not kind.is_accelerator:
        return _gather(_create_group(kind, store, mine, limit), kind.select(rank), mine)
    kind.prepare()
    return _in_fork(partial(_gather_in_phases, kind, store, mine, limit, idle_s), rank, timeout)


def _create_group(kind: DeviceKind, store: Store, mine: Given, timeout: datetime.timedelta) -> Any:
    # init_process_group names groups by a counter of the process. After a broken group, this process and a new one
    # would count differently, and never find each other.
    return kind.create_group(store, mine.rank, mine.world, f"version {mine.version}", timeout)


def _gather(group: Any, place: str, mine: Given) -> list[Given]:
    given = torch.tensor(mine).to(place)
    rows = [torch.zeros_like(given) for _ in range(mine.world)]
    group.allgather([rows], [given]).wait()
    return [Given(*row.cpu().tolist()) for row in rows]


def _gather_in_phases(
    kind: DeviceKind, store: Store, mine: Given, timeout: datetime.timedelta, idle_s: float, report: Report
) -> None:
    def await_all(point: str) -> None:
        report(Phase.WAITING)
        store.set(f"{point}/{mine.rank}", "yes")
        store.wait([f"{point}/{rank}" for rank in range(mine.world)], timeout)

    place = kind.select(mine.rank, idle_s)
    await_all("here")  # The collective library is called only when all members have arrived.
    report(Phase.GATHERING)
    group = _create_group(kind, store, mine, timeout)
    rows = _gather(group, place, mine)
    await_all("done")  # This rank can have its result while a thread of its process still sends to the others.
    report(rows)  # Nobody waits for the group to be freed.


def _in_fork(call: Callable[[Report], None], rank: int, timeout: float) -> list[Given]:
    """Return what the call reports from a child, which is killed after ``timeout`` seconds. Raises RuntimeError."""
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
    deadline, seconds = began_at + timeout, dict.fromkeys(Phase, 0.0)
    while reading.poll(max(0.0, deadline - time.monotonic())):
        try:
            message = reading.recv()
        except EOFError:
            message = "its process has ended"
        if isinstance(message, list):
            return message
        if isinstance(message, Phase):
            seconds[phase] += time.monotonic() - began_at
            phase, began_at = message, time.monotonic()
            continue
        # The collective library uses the store, too. HCCL keeps the type of the store's error, and NCCL quotes it.
        names_store = message.startswith(STORE_ERRORS) or "store->get(" in message
        is_of_store = phase is Phase.WAITING or (phase is Phase.GATHERING and names_store)
        raise (RuntimeError if is_of_store else DeviceError)(f"rank {rank} has failed in {phase.value}: {message}")
    seconds[phase] += time.monotonic() - began_at
    longest = max(seconds, key=seconds.__getitem__)
    cause = f"rank {rank} has spent {seconds[longest]:.0f} s of its {timeout:g} s on {longest.value}, and is not done"
    raise RuntimeError(cause) if longest is Phase.WAITING else DeviceError(cause, is_slow=True)


def _child(call: Callable[[Report], None], writing: Connection) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(DEATH_SIGNAL, signal.SIGKILL)
    try:
        call(writing.send)
    except BaseException as error:
        writing.send(f"{type(error).__name__}: {error}")
    finally:
        os._exit(0)
