"""Measurements on many nodes, each a process with a rendezvous handler but no agent. Call them in an isolated network.

Only PyTorch's handler interface is used, so every backend is treated alike.
"""

from __future__ import annotations

import mmap
import os
import random
import resource
import signal
import tempfile
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from launchers import Launcher
from machine import idle_traffic
from results import NotReachedError, Values

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.live.processes.network import ENDPOINT

POLL_INTERVAL_S = 1.0
START_TIMEOUT_S = 90
TIMEOUT_S = 30
CLIENT_NICENESS = 5  # On a cluster, the store does not queue for a core behind its clients.
SETTLE_S_PER_NODE = 0.01
STAGES = ("ready", "joined", "found the standby", "called back", "joined again", "failed")


class Nodes:
    """``size`` nodes that are ready to join. With ``rejoin``, a node that is called back joins the next round."""

    def __init__(self, launcher: Launcher, size: int, *, rejoin: bool = False) -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        self._launcher, self._size, self._rejoin = launcher, size, rejoin
        self._timeout = TIMEOUT_S * max(1, size / 256)
        self._log = Path(tempfile.mkdtemp()) / "log"
        self._times = {stage: _shared_numbers(size + 1) for stage in STAGES}
        self._ranks = _shared_numbers(size + 1)
        self._pids: list[int] = []
        self._endpoint = ENDPOINT
        if "etcd" in launcher.backend:
            self._etcd = EtcdServer()
            self._etcd.start()
            self._endpoint = self._etcd.get_endpoint()
        self._gate, self._gate_opener = os.pipe()
        self.values: Values = {}
        for numbers in (range(1), range(1, size)):  # The store's host comes first.
            self._start(numbers)

    def join(self) -> None:
        """Let all nodes call ``next_rendezvous`` at once."""
        started = time.monotonic()
        os.write(self._gate_opener, bytes(self._size + 1))
        seconds = self._wait_for("joined", range(self._size), started)
        self._check_ranks(range(self._size))
        self.values["rendezvous_s"] = seconds

    def stay_idle(self) -> None:
        time.sleep(POLL_INTERVAL_S + random.random())
        traffic = idle_traffic(self._size)
        self._check_nobody_is_called_back()
        self.values["idle_kb_s"] = traffic

    def replace_node(self) -> None:
        """Kill a node while a standby waits, and wait for the next round. This needs rallypoint's handlers."""
        self._start([self._size])
        self._wait_for("found the standby", [0], time.monotonic())
        time.sleep(SETTLE_S_PER_NODE * self._size + random.random())  # The other nodes hear of it, too.
        others, event = self._kill_node()
        members = [*others, self._size]
        recovered = self._wait_for("joined again", members, event)
        self._check_ranks(members)
        noticed = min(self._times["called back"][number] for number in others) - event
        self.values |= {"first_noticed_s": noticed, "rejoin_s": recovered - noticed, "recovered_s": recovered}

    def _kill_node(self) -> tuple[list[int], float]:
        self._check_nobody_is_called_back()
        victim = random.randrange(1, self._size)
        os.kill(self._pids[victim], signal.SIGKILL)
        return [other for other in range(self._size) if other != victim], time.monotonic()

    def _check_nobody_is_called_back(self) -> None:
        if any(self._times["called back"]) or any(self._times["failed"]):
            self._give_up("healthy nodes restart")

    def _give_up(self, problem: str) -> NoReturn:
        print(self._log.read_text(errors="replace")[-1000:], flush=True)
        raise NotReachedError(problem, self.values)

    def _check_ranks(self, members: Sequence[int]) -> None:
        if sorted(self._ranks[number] for number in members) != list(range(self._size)):
            raise NotReachedError("wrong ranks", self.values)

    def _wait_for(self, stage: str, numbers: Sequence[int], since: float) -> float:
        """Return how long after ``since`` the last of these nodes has reached the stage."""
        times, timeout = self._times[stage], START_TIMEOUT_S if stage == "ready" else self._timeout
        while not all(times[number] for number in numbers):
            if any(self._times["failed"]):
                self._give_up("a node fails")
            if time.monotonic() > since + timeout:
                raise NotReachedError(f"not in {timeout:g} s", self.values)
            time.sleep(0.05)
        return max(times[number] for number in numbers) - since

    def _start(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._pids.append(os.fork() or self._run_node(number))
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
        stage = "joined" if number < self._size else "joined again"
        while True:
            info = handler.next_rendezvous()
            self._ranks[number], self._times[stage][number] = info.rank, time.monotonic()
            time.sleep(POLL_INTERVAL_S * random.random())
            while not handler.num_nodes_waiting():
                is_looking = number == 0 and self._times["ready"][-1] and not self._times["found the standby"][0]
                if is_looking and len(handler.rendezvous.living_nodes()) > self._size:
                    self._times["found the standby"][0] = time.monotonic()
                time.sleep(POLL_INTERVAL_S)
            self._times["called back"][number] = self._times["called back"][number] or time.monotonic()
            while not self._rejoin:
                time.sleep(POLL_INTERVAL_S)
                handler.num_nodes_waiting()
            stage = "joined again"


def _shared_numbers(count: int) -> memoryview:
    return memoryview(mmap.mmap(-1, 8 * count)).cast("d")


def join(launcher: Launcher, size: int) -> Values:
    nodes = Nodes(launcher, size)
    nodes.join()
    return nodes.values


def join_and_idle(launcher: Launcher, size: int) -> Values:
    nodes = Nodes(launcher, size)
    nodes.join()
    nodes.stay_idle()
    return nodes.values


def join_and_recover(launcher: Launcher, size: int) -> Values:
    nodes = Nodes(launcher, size, rejoin=True)
    nodes.join()
    nodes.replace_node()
    return nodes.values
