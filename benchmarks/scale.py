"""The rendezvous of many nodes, each a process with a handler but no agent. Call it in an isolated network.

Only PyTorch's handler interface is used, so every backend is treated alike.
"""

from __future__ import annotations

import mmap
import os
import random
import resource
import tempfile
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from launchers import Launcher
from results import NotReachedError, Values

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.testing.processes.network import ENDPOINT

POLL_INTERVAL_S = 1.0
START_TIMEOUT_S = 90
TIMEOUT_S = 30
CLIENT_NICENESS = 5  # On a cluster, the store does not queue for a core behind its clients.
STAGES = ("ready", "joined", "failed")


class Nodes:
    """``size`` nodes that are ready to join."""

    def __init__(self, launcher: Launcher, size: int) -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        self._launcher, self._size = launcher, size
        self._timeout = TIMEOUT_S * max(1, size / 256)
        self._log = Path(tempfile.mkdtemp()) / "log"
        self._times = {stage: _shared_numbers(size) for stage in STAGES}
        self._ranks = _shared_numbers(size)
        self._endpoint = ENDPOINT
        if "etcd" in launcher.backend:
            self._etcd = EtcdServer()
            self._etcd.start()
            self._endpoint = self._etcd.get_endpoint()
        self._gate, self._gate_opener = os.pipe()
        for numbers in (range(1), range(1, size)):  # The store's host comes first.
            self._start(numbers)

    def join(self) -> float:
        """Let all nodes call ``next_rendezvous`` at once, and return the seconds until the last call has returned."""
        started = time.monotonic()
        os.write(self._gate_opener, bytes(self._size))
        seconds = self._wait_for("joined", range(self._size), started)
        if sorted(self._ranks) != list(range(self._size)):
            raise NotReachedError("wrong ranks")
        return seconds

    def _wait_for(self, stage: str, numbers: Sequence[int], since: float) -> float:
        """Return how long after ``since`` the last of these nodes has reached the stage."""
        times, timeout = self._times[stage], START_TIMEOUT_S if stage == "ready" else self._timeout
        while not all(times[number] for number in numbers):
            if any(self._times["failed"]):
                print(self._log.read_text(errors="replace")[-1000:], flush=True)
                raise NotReachedError("a node fails")
            if time.monotonic() > since + timeout:
                raise NotReachedError(f"not in {timeout:g} s")
            time.sleep(0.05)
        return max(times[number] for number in numbers) - since

    def _start(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            if os.fork() == 0:
                self._run_node(number)
        self._wait_for("ready", numbers, time.monotonic())

    def _run_node(self, number: int) -> NoReturn:
        try:
            log = os.open(self._log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            os.dup2(log, 1)
            os.dup2(log, 2)
            os.nice(CLIENT_NICENESS if number or "etcd" in self._launcher.backend else 0)
            self._take_part(number)
        except BaseException:
            traceback.print_exc()
            self._times["failed"][number] = time.monotonic()
        finally:
            os._exit(1)

    def _take_part(self, number: int) -> None:
        handler = self._launcher.create_handler(self._endpoint, self._size, number)
        self._times["ready"][number] = time.monotonic()
        os.read(self._gate, 1)
        info = handler.next_rendezvous()
        self._ranks[number], self._times["joined"][number] = info.rank, time.monotonic()
        time.sleep(POLL_INTERVAL_S * random.random())
        while True:
            handler.num_nodes_waiting()
            time.sleep(POLL_INTERVAL_S)


def _shared_numbers(count: int) -> memoryview:
    return memoryview(mmap.mmap(-1, 8 * count)).cast("d")


def join(launcher: Launcher, size: int) -> Values:
    return {"rendezvous_s": Nodes(launcher, size).join()}
