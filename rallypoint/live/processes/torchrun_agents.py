"""torchrun agents of one run on several hosts, to be started, killed, paused, and asked what their workers were given.

Host N of the cluster is 127.0.0.N. On a TCPStore they need a network of their own (``network.py``), which also ends
what is left; elsewhere ``close`` does.
The agents are unmodified: forks of this process, which has imported torch, that call torchrun's ``main``.
"""

from __future__ import annotations

import importlib
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

from rallypoint.live.processes.fork_server import ENVIRONMENT
from rallypoint.live.processes.torchrun_worker import DEVICE, NODE, PLACE

FORK = get_context("fork")
WORKER = ("-m", "rallypoint.live.processes.torchrun_worker")
TORCHRUN = "torch.distributed.run"
PORT = 29400
ENDPOINT = f"127.0.0.1:{PORT}"


class WorkerStart(NamedTuple):
    """What a worker was given. ``when``: monotonic seconds; ``total``: members of its process group, 0 before it."""

    node: str
    rank: int
    world: int
    address: str
    when: float
    pid: int
    total: int


def wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Return whether the condition comes true within so many seconds."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.02)
    return True


class Agents:
    """One worker each. A node's name begins with the letter of its host: "B" and "B2" are on 127.0.0.2.

    The endpoint is host A, where the first agent keeps the store. ``own_store``: a process of its own keeps it, so that
    no node is more than a node. ``gloo``: the workers form process groups. ``launcher``: a module with the ``main`` of
    torchrun or of a program like it. ``conf``: more for --rdzv-conf. ``endpoint``: another one, such as an etcd.
    ``environment``: the agents are new programs with these variables. ``worker``: torchrun's last arguments.
    """

    def __init__(
        self,
        backend: str,
        nodes: str,
        *,
        options: tuple[str, ...] = (),
        conf: str = "",
        own_store: bool = False,
        gloo: bool = False,
        launcher: str = TORCHRUN,
        endpoint: str = ENDPOINT,
        environment: Mapping[str, str] | None = None,
        worker: Sequence[str] = WORKER,
    ) -> None:
        self.path = Path(tempfile.mkdtemp(prefix="agents-"))
        self.processes: dict[str, Any] = {}
        self._launcher = launcher
        self._environment = environment
        self._main = importlib.import_module(launcher).main if environment is None else self._execute
        self._gloo = gloo
        self._endpoint = endpoint
        self._own_store = own_store
        self._conf = conf
        self._options = [f"--rdzv-backend={backend}", f"--nnodes={nodes}", "--nproc-per-node=1", "--rdzv-id=job"]
        self._options += [f"--rdzv-endpoint={endpoint}", *options]
        self._worker = worker
        if own_store:
            self._fork("store", _keep_store)
            assert wait_until((self.path / "store").exists, 10)

    def start(self, node: str) -> float:
        """An agent; the monotonic time of its start."""
        host = ord(node[0]) - ord("A") + 1
        hosts_store = int(host == 1 and not self._own_store)  # what torchrun finds out by itself on real hosts
        conf = ",".join(filter(None, [f"is_host={hosts_store}" * (self._endpoint == ENDPOINT), self._conf]))
        self._fork(
            node, self._main, [*self._options, f"--local-addr=127.0.0.{host}", f"--rdzv-conf={conf}", *self._worker]
        )
        return time.monotonic()

    def kill(self, node: str) -> float:
        """The node is lost, its agent and worker at once; when."""
        self.processes[node].kill()
        self.processes[node].join()
        return time.monotonic()

    def terminate(self, node: str) -> None:
        """SIGTERM to the agent, as a job manager sends it."""
        self.processes[node].terminate()

    def kill_worker(self, node: str) -> float:
        os.kill(self._pids(node)[1], signal.SIGKILL)
        return time.monotonic()

    def pause(self, node: str) -> None:
        """The whole node hangs."""
        for pid in self._pids(node):
            os.kill(pid, signal.SIGSTOP)

    def resume(self, node: str) -> None:
        for pid in reversed(self._pids(node)):
            os.kill(pid, signal.SIGCONT)

    def told(self, since: float = 0.0) -> list[WorkerStart]:
        """By the workers, in order."""
        file = self.path / "told"
        lines = file.read_text().splitlines() if file.exists() else []
        found = [WorkerStart(**json.loads(line)) for line in lines]
        return [one for one in found if one.when > since]

    def met(self, nodes: str, seconds: float, since: float = 0.0) -> float | None:
        """When the last of these (a letter each) was in one world of just them; None if that did not happen in time."""
        found: list[WorkerStart] = []

        def there() -> bool:
            last = {one.node: one for one in self.told(since)}
            found[:] = [last[node] for node in nodes if node in last]
            ranks, addresses = sorted(one.rank for one in found), {one.address for one in found}
            alike = all(one.world == len(nodes) and one.total in (0, len(nodes)) for one in found)
            whole = not self._gloo or all(one.total for one in found)
            return ranks == list(range(len(nodes))) and len(addresses) == 1 and alike and whole

        return max(one.when for one in found) if wait_until(there, seconds) else None

    def ended(self) -> dict[str, int]:
        """Exit codes of the agents that are no more."""
        return {node: one.exitcode for node, one in self.processes.items() if one.exitcode is not None}

    def let_go(self, seconds: float = 20) -> dict[str, int]:
        """The workers end well; the exit codes of the agents that came to an end."""
        (self.path / "go").touch()
        agents = [one for node, one in self.processes.items() if node != "store"]
        wait_until(lambda: all(one.exitcode is not None for one in agents), seconds)
        return self.ended()

    def log(self, node: str) -> str:
        return (self.path / f"{node}.log").read_text(errors="replace")

    def close(self) -> None:
        """The agents are asked to end, so that they end their workers, and then made to."""
        for process in self.processes.values():
            process.terminate()
        wait_until(lambda: len(self.ended()) == len(self.processes), 10)
        for node in self.processes:
            self.kill(node)
        shutil.rmtree(self.path, ignore_errors=True)

    def _pids(self, node: str) -> list[int]:
        """Of the agent, and of its last worker if it has had one."""
        return [self.processes[node].pid, *[one.pid for one in self.told() if one.node == node][-1:]]

    def _fork(self, node: str, call: Callable[..., object], *arguments: object) -> None:
        process = FORK.Process(target=self._live, args=(node, call, arguments))
        process.start()
        self.processes[node] = process

    # --- in the forks -------------------------------------------------------------------------------------------------

    def _live(self, node: str, call: Callable[..., object], arguments: tuple[object, ...]) -> None:
        log = os.open(self.path / f"{node}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.environ.update({**ENVIRONMENT, DEVICE: "cpu" * self._gloo, **(self._environment or {})})
        os.environ.update({PLACE: str(self.path), NODE: node, "TMPDIR": str(self.path)})  # torchrun leaves a folder
        call(*arguments)

    def _execute(self, arguments: Sequence[str]) -> None:
        os.execv(sys.executable, [sys.executable, "-m", self._launcher, *arguments])


def _keep_store() -> None:
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

    store = TCPStore("127.0.0.1", PORT, is_master=True, multi_tenant=True)
    (Path(os.environ[PLACE]) / "store").touch()
    while store:
        time.sleep(60)
