"""A job on the rig whose workers train together and record what happens to them."""

from __future__ import annotations

import importlib
import json
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.metadata import entry_points
from pathlib import Path
from typing import NamedTuple

from torch.distributed import run as torchrun
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.rendezvous import rendezvous_handler_registry
from torch.distributed.launcher import api as launcher

from rallypoint.live.processes import tree
from rallypoint.live.processes.rig import ENDPOINT, Rig

C10D = "rallypoint-c10d"
BACKENDS = (C10D, "rallypoint-etcd3", "rallypoint-etcd", "rallypoint-etcd-v2")
WORKER = str(Path(__file__).with_name("worker.py"))


class WorkerEvent(NamedTuple):
    """A worker has "started", "connected" to all its peers, or "finished". ``when`` is in monotonic seconds."""

    kind: str
    when: float
    pid: int
    environment: Mapping[str, str]

    @property
    def node(self) -> str:
        return self.environment["JOB_NODE"]

    @property
    def round(self) -> str:
        """Earlier releases tell no round, but each of their rounds has its own port."""
        return self.environment.get("RALLYPOINT_ROUND", self.environment["MASTER_PORT"])

    @property
    def failures(self) -> int:
        """How many restarts the job has used up. In earlier releases, the restart count counted only those."""
        return int(self.environment.get("RALLYPOINT_FAILURE_COUNT") or self.environment["TORCHELASTIC_RESTART_COUNT"])

    def number(self, variable: str) -> int:
        return int(self.environment[variable])


class Cluster(Rig):
    """A job whose workers run ``worker.py``. It gets an etcd if its backend needs one, or else host A has the TCPStore.

    ``options`` are for every torchrun, and ``conf`` for its --rdzv-conf. With a ``device``, workers use torch.
    ``endpoint`` names a store that is already running, and ``launcher`` a command that takes torchrun's options.
    """

    def __init__(
        self,
        backend: str,
        nodes: str,
        *options: str,
        conf: str = "",
        device: str = "",
        endpoint: str = "",
        launcher: Sequence[str] = (),
    ) -> None:
        super().__init__(endpoint or ENDPOINT, conf)
        self.touch("events")
        self.backend = backend
        self._launcher = launcher
        if not endpoint and ("etcd" in backend or backend == "rallypoint"):
            self.start_etcd()
        self._options = [f"--rdzv-backend={backend}", f"--nnodes={nodes}", *options]
        self.command = [sys.executable, WORKER, device]

    def start(self, node: str, *options: str, conf: str = "", prepare: Callable[[], object] | None = None) -> None:
        """Start an agent on loopback. ``prepare`` runs in its process before torchrun does."""
        self.launch(node, [*self.node_options(node, conf, uses_tcpstore="c10d" in self.backend), *options], prepare)

    def launch(self, node: str, options: Sequence[str], prepare: Callable[[], object] | None) -> None:
        """Start an agent with just these options and the common ones."""
        arguments = [*self._options, *options, "--no-python", *self.command]
        self.fork(node, partial(self._run_agent, arguments, prepare), {"JOB_NODE": node})

    def kill(self, node: str) -> None:
        """Kill the node's workers and then its agent, so that the others' collectives fail first."""
        self.send_signal(node, signal.SIGSTOP)  # It must not report its workers' end as a failure.
        tree.send_signal(self.running_workers(node), signal.SIGKILL)
        self.kill_agent(node)

    def events(self, kind: str = "") -> list[WorkerEvent]:
        lines = (self.path / "events").read_text().split("\n")[:-1]
        return [event for event in (WorkerEvent(*json.loads(line)) for line in lines) if kind in ("", event.kind)]

    def running_workers(self, node: str) -> list[int]:
        return [event.pid for event in self.events("started") if event.node == node and is_worker(event.pid)]

    def training_nodes(self) -> list[str]:
        """Return the nodes of the latest round by rank, if all its workers are connected and running."""
        events = self.events("connected")
        workers = [event for event in events if event.round == events[-1].round and is_worker(event.pid)]
        if not workers or len(workers) != workers[0].number("WORLD_SIZE"):
            return []
        return list(dict.fromkeys(event.node for event in sorted(workers, key=lambda event: event.number("RANK"))))

    def _run_agent(self, arguments: list[str], prepare: Callable[[], object] | None) -> None:
        os.chdir(self.path)
        sys.argv = ["torchrun", *arguments]
        if prepare is not None:
            prepare()
        if self._launcher:
            _run_launcher([*self._launcher, *arguments])
        else:
            torchrun.main(arguments)


def _run_launcher(command: list[str]) -> None:
    """A script of this Python environment runs in this process, which saves it the import of torch."""
    for script in entry_points(group="console_scripts", name=command[0]):
        sys.argv = command
        sys.exit(script.load()())
    os.execvp(command[0], command)


def use_release(folder: str, backend: str) -> None:
    """In an agent's fork, replace rallypoint by the earlier release whose package is in ``folder``."""
    sys.meta_path[:] = [finder for finder in sys.meta_path if finder.__module__ != "rallypoint.moved"]
    for name in [name for name in sys.modules if name.partition(".")[0] == "rallypoint"]:
        del sys.modules[name]
    if vars(launcher)["LocalElasticAgent"].__module__.startswith("rallypoint."):  # The parent has created a handler.
        vars(launcher)["LocalElasticAgent"] = LocalElasticAgent
    sys.path.insert(0, folder)
    entry_point = getattr(importlib.import_module("rallypoint.impl.torchrun"), backend.replace("-", "_"))
    vars(rendezvous_handler_registry)["_registry"][backend] = entry_point()


def is_worker(pid: int) -> bool:
    with suppress(OSError):
        return WORKER.encode() in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False
