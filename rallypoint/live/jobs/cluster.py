"""Real torchrun agents of one job, as forks of this process. Use it inside ``network.isolated``, which ends them."""

from __future__ import annotations

import importlib
import json
import logging
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.metadata import entry_points
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import NamedTuple

from torch.distributed import run as torchrun
from torch.distributed.elastic.rendezvous import rendezvous_handler_registry

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.live.processes.fork_server import ENVIRONMENT
from rallypoint.live.processes.torchrun_agents import ENDPOINT, FORK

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


class Cluster:
    """A node's name begins with the letter of its host: "B" and "B2" are on 127.0.0.2. Host A has the TCPStore.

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
        self.path = Path(tempfile.mkdtemp(prefix="job-"))
        (self.path / "events").touch()
        self.agents: dict[str, BaseProcess] = {}
        self.backend, self.endpoint = backend, endpoint or ENDPOINT
        self._launcher = launcher
        self.has_own_etcd = not endpoint and ("etcd" in backend or backend == "rallypoint")
        if self.has_own_etcd:
            self.etcd = EtcdServer()
            self.etcd.start()
            self.endpoint = self.etcd.get_endpoint()
        self._conf = conf
        self._options = [f"--rdzv-backend={backend}", f"--nnodes={nodes}", *options]
        self.command = [sys.executable, WORKER, device] if device else [sys.executable, "-IS", WORKER, ""]

    def start(self, node: str, *options: str, conf: str = "", prepare: Callable[[], object] | None = None) -> None:
        """Start an agent on loopback. ``prepare`` runs in its process before torchrun does."""
        host = ord(node[0]) - ord("A") + 1
        conf = ",".join(filter(None, [f"is_host={host == 1}" * ("c10d" in self.backend), self._conf, conf]))
        where = [f"--rdzv-endpoint={self.endpoint}", f"--local-addr=127.0.0.{host}", "--rdzv-id=job"]
        self.launch(node, [*where, f"--rdzv-conf={conf}", *options], prepare)

    def launch(self, node: str, options: Sequence[str], prepare: Callable[[], object] | None) -> None:
        """Start an agent with just these options and the common ones."""
        arguments = [*self._options, *options, "--no-python", *self.command]
        self.agents[node] = FORK.Process(target=self._run_agent, args=(node, arguments, prepare))
        self.agents[node].start()

    def send_signal(self, node: str, number: int) -> None:
        """Signal the agent alone, if it still runs."""
        if self.agents[node].is_alive() and (pid := self.agents[node].pid):
            os.kill(pid, number)

    def kill(self, node: str) -> None:
        """Kill the node's workers and then its agent, so that the others' collectives fail first."""
        for pid in self.running_workers(node):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.agents[node].kill()
        self.agents[node].join()

    def touch(self, name: str) -> None:
        """Create one of the files that ``worker.py`` obeys."""
        (self.path / name).touch()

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

    def exit_codes(self) -> dict[str, int]:
        return {node: agent.exitcode for node, agent in self.agents.items() if agent.exitcode is not None}

    def log(self, node: str) -> str:
        file = self.path / f"{node}.log"
        return file.read_text(errors="replace") if file.exists() else ""

    def logs(self) -> str:
        """Return the end of every agent's log, without the frames of tracebacks."""
        ends = {node: [line for line in self.log(node).splitlines() if line[:1].strip()][-12:] for node in self.agents}
        return "\n".join(f"{node} | {line}" for node, lines in ends.items() for line in lines)

    def _run_agent(self, node: str, arguments: list[str], prepare: Callable[[], object] | None) -> None:
        os.chdir(self.path)
        log = os.open(f"{node}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(log, 1)
        os.dup2(log, 2)
        _undo_capturing()
        sys.argv = ["torchrun", *arguments]
        os.environ.update({**ENVIRONMENT, "JOB_NODE": node, "TMPDIR": str(self.path)})
        tempfile.tempdir = None  # torchrun leaves a folder there.
        if prepare is not None:
            prepare()
        if self._launcher:
            _run_launcher([*self._launcher, *arguments])
        else:
            torchrun.main(arguments)


def _undo_capturing() -> None:
    """A test runner's streams and handlers would swallow the agent's log."""
    sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__
    for name in ("", "rallypoint"):
        logging.getLogger(name).handlers.clear()
    for logger in logging.root.manager.loggerDict.values():
        for handler in getattr(logger, "handlers", ()):
            if type(handler) is logging.StreamHandler:
                handler.stream = sys.stderr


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
    sys.path.insert(0, folder)
    entry_point = getattr(importlib.import_module("rallypoint.impl.torchrun"), backend.replace("-", "_"))
    vars(rendezvous_handler_registry)["_registry"][backend] = entry_point()


def is_worker(pid: int) -> bool:
    with suppress(OSError):
        return WORKER.encode() in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False
