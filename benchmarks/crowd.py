"""Workers that meet at one place: each in a process of its own, or all as threads of one.

May live here: how workers are started, told to meet, and ended. Must not live here: their etcd (``meter.py``), and what
is measured of them (``rendezvous.py``). Every process ends by itself after a while, whatever happens to the one that
started it.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import importlib
import inspect
import logging
import os
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Any, TypeVar

os.environ.setdefault("TORCH_DEVICE_BACKEND_AUTOLOAD", "0")
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "FATAL")

# All that a worker needs is imported here, once, so that none of it is measured.
import rallypoint.impl.dynamic_rendezvous  # noqa: F401
import torch.distributed.elastic.rendezvous.c10d_rendezvous_backend
import torch.distributed.elastic.rendezvous.etcd_rendezvous
import torch.distributed.elastic.rendezvous.etcd_rendezvous_backend  # noqa: F401
from floor import Bare
from results import FT_LAUNCHER, ON_TCPSTORE
from torch.distributed.elastic.rendezvous import RendezvousParameters, rendezvous_handler_registry

LIMIT = 40  # seconds that a process lives at most, and one more for each worker: some backends can wait for ever
FT_PACKAGE = "nvidia_resiliency_ext.fault_tolerance"
FORK = get_context("fork")
Result = TypeVar("Result")


class FailedError(Exception):
    """Workers did not meet, or met wrongly: there is nothing to time."""


def available(backend: str) -> bool:
    """Does this installation have it?"""
    return _ft_rendezvous() is not None if backend == FT_LAUNCHER else backend in rendezvous_handler_registry._registry


@functools.cache
def _ft_rendezvous() -> Any:
    """ft_launcher's own copy of torch's rendezvous package, in which ``c10d`` is its handler; None: not installed."""
    logging.basicConfig()  # else it has everything logged
    try:
        importlib.import_module(f"{FT_PACKAGE}.launcher")._register_ft_rdzv_handler()
        return importlib.import_module(f"{FT_PACKAGE}._torch_elastic_compat.rendezvous")
    except ImportError:
        return None


@dataclass(frozen=True, slots=True)
class Place:
    """Where workers of one backend meet. ``fewest`` and ``most``: min and max of a run; ``last_call`` in seconds.

    ``bare``: they only send as many requests (``floor.py``).
    """

    backend: str
    endpoint: str
    fewest: int
    most: int
    last_call: int = 30
    bare: bool = False

    def handler(self, number: int, run_id: str = "bench") -> Any:
        """A new worker; ``number`` 0 hosts the store of c10d."""
        if self.bare:
            return Bare(self.backend, self.endpoint, number, self.most)
        options: dict[str, Any] = {"last_call_timeout": self.last_call, "local_addr": "localhost"}
        if self.backend in ON_TCPSTORE:
            options["is_host"] = str(number == 0)
        run = (self.endpoint, run_id, self.fewest, self.most)
        if self.backend == FT_LAUNCHER:
            theirs = _ft_rendezvous()
            return theirs.rendezvous_handler_registry.create_handler(
                theirs.RendezvousParameters("c10d", *run, **options)
            )
        return rendezvous_handler_registry.create_handler(RendezvousParameters(self.backend, *run, **options))


@dataclass(frozen=True, slots=True)
class Met:
    """What one worker has seen: monotonic seconds of its start and return, its rank, the world size."""

    started: float
    returned: float
    rank: int
    world: int


@dataclass(frozen=True, slots=True)
class Meeting:
    """One rendezvous: when the first worker started, when the last one returned, CPU seconds of all workers."""

    started: float
    returned: float
    cpu: float

    @property
    def seconds(self) -> float:
        return self.returned - self.started


def _meet(call: Callable[[Any], tuple[int, int]], handlers: list[Any]) -> list[Met | str]:
    """All of them at once; in a thread each if there are several. What went wrong is told as text."""
    found: list[Met | str] = ["did not return"] * len(handlers)
    gate = threading.Event()

    def one(number: int) -> None:
        gate.wait()
        started = time.monotonic()
        try:
            rank, world = call(handlers[number])
            found[number] = Met(started, time.monotonic(), rank, world)
        except Exception as error:
            found[number] = f"{type(error).__name__}: {error}"

    if len(handlers) == 1:
        gate.set()
        one(0)
        return found
    threads = [threading.Thread(target=one, args=(number,), daemon=True) for number in range(len(handlers))]
    for thread in threads:
        thread.start()
    gate.set()
    for thread in threads:
        thread.join()
    return found


def _whole(handler: Any) -> tuple[int, int]:
    info = handler.next_rendezvous()
    return info[1:] if isinstance(info, tuple) else (info.rank, info.world_size)  # ft_launcher's is a tuple


def _barrier(handler: Any) -> tuple[int, int]:
    _, rank, world = handler._rdzv_impl.rendezvous_barrier()
    return rank, world


def _when_told(handler: Any) -> tuple[int, int]:
    while handler.num_nodes_waiting() == 0:
        time.sleep(0.1)  # torchrun's default
    return _whole(handler)


CALLS = {"next_rendezvous": _whole, "rendezvous_barrier": _barrier, "when told": _when_told}
"""What a worker can be told to do: meet; the same without the address of rank 0; meet when the backend says so, as a
healthy agent does."""


def _quiet(limit: int) -> None:
    """A process that is measured ends in time and prints nothing; its errors are told as results."""
    signal.alarm(limit)
    logging.disable()
    threading.excepthook = lambda _: None  # upstream's thread for the run's directory dies at once (defect L-A)


def _live(orders: Connection, place: Place, numbers: range) -> None:
    """A process of workers: makes them, then does what it is told until it is told to end."""
    _quiet(LIMIT + place.most)
    with contextlib.suppress(EOFError, OSError, KeyboardInterrupt):
        try:
            handlers = [place.handler(number) for number in numbers]
        except Exception as error:
            orders.send(f"{type(error).__name__}: {error}")
            return
        orders.send("ready")
        earlier = []
        while True:
            if (order := orders.recv()) not in CALLS:
                earlier.extend(handlers)  # one may keep the store
                for handler in () if place.bare else handlers:
                    handler._rdzv_impl._driver.release()  # no heartbeats in the old run
                handlers = [place.handler(number, order) for number in numbers]
                orders.send("ready")
                continue
            call = CALLS[order]
            before = time.process_time()
            found = _meet(call, handlers)
            orders.send((found, time.process_time() - before))
    os._exit(0)  # as a crash does: nothing is left to measure


class Crowd:
    """``count`` workers of one place, ready to meet. ``threads``: all of them in one process."""

    def __init__(self, place: Place, count: int, *, threads: bool = False) -> None:
        inspect.stack()  # torch's handler calls it; the first call looks at every module
        gc.freeze()  # else a collection in a fork copies all of torch
        self._place = place
        self._processes: list[tuple[Any, Connection]] = []
        groups = [range(count)] if threads else [range(number, number + 1) for number in range(count)]
        try:
            self._start(groups[:1])  # the host of c10d's store comes first
            self._start(groups[1:])
        except BaseException:
            self.close()
            raise

    def _start(self, groups: list[range]) -> None:
        before = len(self._processes)
        for numbers in groups:
            ours, theirs = FORK.Pipe()
            process = FORK.Process(target=_live, args=(theirs, self._place, numbers), daemon=True)
            process.start()
            theirs.close()
            self._processes.append((process, ours))
        for _, orders in self._processes[before:]:
            if (said := self._answer(orders)) != "ready":
                raise FailedError(f"{self._place.backend}: no worker: {said}")

    def meet(self, call: str = "next_rendezvous", newest: str = "") -> Meeting:
        """All of them at once; the newest process may be told something else.

        Raises FailedError unless each worker has a rank of its own in one world.
        """
        for _, orders in self._processes[:-1]:
            orders.send(call)
        self._processes[-1][1].send(newest or call)
        answers = [self._answer(orders) for _, orders in self._processes]
        found = [one for answer, _ in answers for one in answer]
        wrong = [one for one in found if not isinstance(one, Met)]
        if wrong:
            raise FailedError(f"{self._place.backend}: {len(wrong)} of {len(found)} workers failed: {wrong[0]}")
        if sorted(one.rank for one in found) != list(range(len(found))) or {one.world for one in found} != {len(found)}:
            raise FailedError(f"{self._place.backend}: {len(found)} workers met wrongly")
        started, returned = min(one.started for one in found), max(one.returned for one in found)
        return Meeting(started, returned, sum(cpu for _, cpu in answers))

    def move_to(self, run_id: str) -> None:
        """Each process makes new workers, for another run."""
        for _, orders in self._processes:
            orders.send(run_id)
        for _, orders in self._processes:
            self._answer(orders)

    def _answer(self, orders: Connection) -> Any:
        return _received(orders, LIMIT + self._place.most)

    def replace_last(self) -> float:
        """The worker that came last crashes; a new one is ready. When the crash was, in monotonic seconds."""
        process, orders = self._processes.pop()
        process.kill()
        crashed = time.monotonic()
        process.join()
        orders.close()
        number = len(self._processes)
        self._start([range(number, number + 1)])
        return crashed

    def close(self) -> None:
        for process, _ in self._processes:
            process.kill()
        for process, orders in self._processes:
            process.join()
            orders.close()
        self._processes = []

    def __enter__(self) -> Crowd:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _received(orders: Connection, limit: int) -> Any:
    """The next answer. Raises FailedError when none can come any more."""
    try:
        if orders.poll(limit):
            return orders.recv()
    except EOFError:
        pass
    raise FailedError(f"no answer within {limit} s")


def apart(call: Callable[..., Result], *arguments: object) -> Result:
    """The result of a call in a process of its own, so that its threads and memory are gone afterwards."""

    limit = 200

    def run() -> None:
        _quiet(limit)
        try:
            theirs.send((True, call(*arguments)))
        except Exception as error:
            theirs.send((False, f"{type(error).__name__}: {error}"))
        os._exit(0)

    ours, theirs = FORK.Pipe()
    process = FORK.Process(target=run, daemon=True)
    process.start()
    theirs.close()
    try:
        done, result = _received(ours, limit)
    finally:
        process.kill()
        process.join()
        ours.close()
    if not done:
        raise FailedError(result)
    return result  # type: ignore[no-any-return]
