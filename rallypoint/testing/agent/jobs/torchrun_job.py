"""Starts, signals, watches and reaps the real torchrun agents of one job, and starts its store.

The agents are forks of this process, which must have a single thread. Importing this module does not import torch.
"""

from __future__ import annotations

import gc
import importlib
import json
import logging
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.metadata import entry_points
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import NamedTuple

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.testing.agent.jobs.worker import DEVICE_ERRORS
from rallypoint.testing.processes import tree
from rallypoint.testing.processes.child import FORK, wait_until
from rallypoint.testing.processes.fork_server import ENVIRONMENT
from rallypoint.testing.processes.network import ENDPOINT, PORT

TORCHRUN = "torch.distributed.run"
STORE = "store"
"""The name of the process that ``start_tcpstore`` starts."""
STORE_START_TIMEOUT_S = 60
STOP_TIMEOUT_S = 10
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
        """PyTorch's agent tells no round, but each of its rounds has its own port."""
        return self.environment.get("RALLYPOINT_ROUND", self.environment["MASTER_PORT"])

    @property
    def failures(self) -> int:
        """How many restarts the job has used up. PyTorch's restart count counts only those."""
        return int(self.environment.get("RALLYPOINT_FAILURE_COUNT") or self.environment["TORCHELASTIC_RESTART_COUNT"])

    def number(self, variable: str) -> int:
        return int(self.environment[variable])


class TorchrunJob:
    """A job whose workers run ``worker.py``. It gets an etcd if its backend needs one, or else host A has the TCPStore.

    ``options`` are for every torchrun, and ``conf`` for its --rdzv-conf. With a ``device``, workers use torch.
    ``endpoint`` names a store that is already running, and ``launcher`` a command that takes torchrun's options.
    A node's name begins with the letter of its host: "B" and "B2" are on 127.0.0.2. A job on ``ENDPOINT`` needs a
    network of its own (``network.isolated``), which also ends its processes.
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
        if not launcher:
            importlib.import_module(TORCHRUN)  # Otherwise each agent would have to.
        self.backend = backend
        self.path = Path(tempfile.mkdtemp(prefix="job-"))
        """The working directory of the agents, which has a log for each."""
        self.endpoint = endpoint or ENDPOINT
        self.agents: dict[str, BaseProcess] = {}
        self.command = [sys.executable, WORKER, device]
        self._options = [f"--rdzv-backend={backend}", f"--nnodes={nodes}", *options]
        self._conf = conf
        self._launcher = launcher
        self._variables: dict[str, str] = {}
        self.touch("events")
        self.has_own_etcd = not endpoint and ("etcd" in backend or backend == "rallypoint")
        if self.has_own_etcd:
            self.etcd = EtcdServer()
            self.etcd.start()
            self.endpoint = self.etcd.get_endpoint()

    def start_tcpstore(self) -> None:
        """Serve ``ENDPOINT`` from a process of its own, so that no node hosts the store."""
        self.fork(STORE, self._serve_tcpstore, {})
        assert wait_until((self.path / STORE).exists, STORE_START_TIMEOUT_S), self.log(STORE)

    def start(self, node: str, *options: str, conf: str = "", prepare: Callable[[], object] | None = None) -> float:
        """Start an agent, and return the monotonic time. ``prepare`` runs in its process before torchrun does."""
        host = ord(node[0]) - ord("A") + 1
        entries = [self._conf, conf]
        if "c10d" in self.backend:  # All hosts share one name, so torchrun cannot find this out.
            entries.insert(0, f"is_host={host == 1 and STORE not in self.agents}")
        place = [f"--rdzv-endpoint={self.endpoint}", f"--local-addr=127.0.0.{host}", "--rdzv-id=job"]
        self.launch(node, [*place, f"--rdzv-conf={','.join(filter(None, entries))}", *options], prepare)
        return time.monotonic()

    def launch(self, node: str, options: Sequence[str], prepare: Callable[[], object] | None) -> None:
        """Start an agent with just these options and the common ones."""
        arguments = [*self._options, *options, *self._last_arguments()]
        self.fork(node, partial(self._run_agent, arguments, prepare), {**self._variables, "JOB_NODE": node})

    def fork(self, node: str, run: Callable[[], object], variables: Mapping[str, str]) -> None:
        """Call ``run`` in a new process, which has these variables and writes to the node's log."""
        self.agents[node] = FORK.Process(target=self._run_in_fork, args=(node, run, variables))
        self.agents[node].start()

    def send_signal(self, node: str, number: int) -> None:
        """Signal the agent alone, if it still runs."""
        if self.agents[node].is_alive() and (pid := self.agents[node].pid):
            os.kill(pid, number)

    def signal_node(self, node: str, number: int) -> None:
        """Signal all processes of the node. The agent is stopped first, so that it starts no more workers."""
        self.send_signal(node, signal.SIGSTOP)
        tree.send_signal([*self.descendants(node), *self.running_workers(node)], number)
        self.send_signal(node, number)

    def kill_agent(self, node: str) -> None:
        """Kill and reap the agent alone."""
        self.agents[node].kill()
        self.agents[node].join()

    def kill(self, node: str) -> float:
        """Kill the node's workers and then its agent, so that the others' collectives fail first. Return the time."""
        self.send_signal(node, signal.SIGSTOP)  # It must not report its workers' end as a failure.
        tree.send_signal(self.running_workers(node), signal.SIGKILL)
        self.kill_agent(node)
        return time.monotonic()

    def descendants(self, node: str) -> list[int]:
        agent = self.agents[node]
        return tree.descendants(agent.pid) if agent.pid and agent.is_alive() else []

    def exit_codes(self) -> dict[str, int]:
        return {node: agent.exitcode for node, agent in self.agents.items() if agent.exitcode is not None}

    def touch(self, name: str) -> None:
        """Create one of the files that the workers obey."""
        (self.path / name).touch()

    def check_devices(self) -> None:
        """Raise UnusableError if a worker could not open its NPU, because the job is not to blame for what follows."""
        file = self.path / DEVICE_ERRORS
        if file.exists() and (lines := file.read_text().split("\n")[:-1]):
            from rallypoint.npu.worker import DeviceError

            is_slow = lines[0].startswith("Timeout (")  # faulthandler has written this.
            raise DeviceError(lines[0], is_slow).explain("a worker cannot open its NPU")

    def log(self, node: str) -> str:
        file = self.path / f"{node}.log"
        return file.read_text(errors="replace") if file.exists() else ""

    def logs(self) -> str:
        """Return the end of every agent's log, without the frames of tracebacks."""
        ends = {node: [line for line in self.log(node).splitlines() if line[:1].strip()][-12:] for node in self.agents}
        return "\n".join(f"{node} | {line}" for node, lines in ends.items() for line in lines)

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

    def close(self) -> None:
        """Ask the agents to end, so that they end their workers, and kill those that do not. Remove the folder."""
        for node in self.agents:
            self.send_signal(node, signal.SIGTERM)
        wait_until(lambda: self.exit_codes().keys() == self.agents.keys(), STOP_TIMEOUT_S)
        for node in self.agents:
            self.kill_agent(node)
        if self.has_own_etcd:
            self.etcd.stop()
        shutil.rmtree(self.path, ignore_errors=True)

    def _run_in_fork(self, node: str, run: Callable[[], object], variables: Mapping[str, str]) -> None:
        gc.freeze()  # A collection of the parent's objects can hold up the heartbeats for seconds.
        log = os.open(self.path / f"{node}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(log, 1)
        os.dup2(log, 2)
        undo_capturing()
        os.environ.update({**ENVIRONMENT, **variables, "TMPDIR": str(self.path)})
        tempfile.tempdir = None  # torchrun leaves a folder there.
        run()

    def _serve_tcpstore(self) -> None:
        from torch.distributed import TCPStore  # type: ignore[attr-defined]

        store = TCPStore("127.0.0.1", PORT, is_master=True, multi_tenant=True)
        self.touch(STORE)
        while store:
            time.sleep(60)

    def _last_arguments(self) -> Sequence[str]:
        return ["--no-python", *self.command]

    def _run_agent(self, arguments: list[str], prepare: Callable[[], object] | None) -> None:
        os.chdir(self.path)
        sys.argv = ["torchrun", *arguments]
        if prepare is not None:
            prepare()
        if self._launcher:
            _run_launcher([*self._launcher, *arguments])
        else:
            importlib.import_module(TORCHRUN).main(arguments)


def undo_capturing() -> None:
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


def is_worker(pid: int) -> bool:
    with suppress(OSError):
        return WORKER.encode() in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False
