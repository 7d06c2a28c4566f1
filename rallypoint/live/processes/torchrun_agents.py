"""A job on the rig whose workers only report their rank, so that a lost peer does not make them fail."""

from __future__ import annotations

import importlib
import json
import os
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from rallypoint.live.processes.rig import ENDPOINT, FORK, PORT, STORE, Rig, wait_until
from rallypoint.live.processes.torchrun_worker import DEVICE, NODE, PLACE

__all__ = ["ENDPOINT", "FORK", "PORT", "TORCHRUN", "WORKER", "Agents", "WorkerStart", "wait_until"]

WORKER = ("-m", "rallypoint.live.processes.torchrun_worker")
TORCHRUN = "torch.distributed.run"


class WorkerStart(NamedTuple):
    """What a worker was given. ``when``: monotonic seconds; ``total``: members of its process group, 0 before it."""

    node: str
    rank: int
    world: int
    address: str
    when: float
    pid: int
    total: int


class Agents(Rig):
    """A job with one worker on each node, which runs ``torchrun_worker.py``.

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
        super().__init__(endpoint, conf)
        self.processes = self.agents
        self._launcher = launcher
        self._main = importlib.import_module(launcher).main if environment is None else self._execute
        self._gloo = gloo
        self._variables = {DEVICE: "cpu" if gloo else "", **(environment or {})}
        self._arguments = [f"--rdzv-backend={backend}", f"--nnodes={nodes}", "--nproc-per-node=1", *options, *worker]
        if own_store:
            self.start_tcpstore()

    def start(self, node: str) -> float:
        """Start an agent, and return the monotonic time."""
        arguments = [*self.node_options(node, uses_tcpstore=self.endpoint == ENDPOINT), *self._arguments]
        self.fork(node, partial(self._main, arguments), {**self._variables, PLACE: str(self.path), NODE: node})
        return time.monotonic()

    def kill(self, node: str) -> float:
        """Kill the agent, whose worker ends with it, and return the monotonic time."""
        self.kill_agent(node)
        return time.monotonic()

    def terminate(self, node: str) -> None:
        """Send SIGTERM to the agent, as a job manager does."""
        self.send_signal(node, signal.SIGTERM)

    def kill_worker(self, node: str) -> float:
        os.kill(self.running_workers(node)[-1], signal.SIGKILL)
        return time.monotonic()

    def pause(self, node: str) -> None:
        """Make the whole node hang."""
        self.signal_node(node, signal.SIGSTOP)

    def resume(self, node: str) -> None:
        self.signal_node(node, signal.SIGCONT)

    def running_workers(self, node: str) -> list[int]:
        running = self.descendants(node)
        return list(dict.fromkeys(start.pid for start in self.told() if start.pid in running))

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
        """Return the exit codes of the agents that have ended."""
        return self.exit_codes()

    def let_go(self, seconds: float = 20) -> dict[str, int]:
        """Let the workers succeed, and return the exit codes of the agents that end within so many seconds."""
        self.touch("go")
        wait_until(lambda: self.agents.keys() - {STORE} <= self.exit_codes().keys(), seconds)
        return self.exit_codes()

    def _execute(self, arguments: Sequence[str]) -> None:
        os.execv(sys.executable, [sys.executable, "-m", self._launcher, *arguments])
