"""The rig for real torchrun agents: it starts, signals, watches and reaps the agents of one job, and starts its store.

It knows nothing of what the workers do. ``jobs.cluster.Cluster`` adds workers that train together, and
``torchrun_agents.Agents`` adds workers that only report their rank. The agents are forks of this process, which must
have a single thread. This module does not import torch.
"""

from __future__ import annotations

import gc
import logging
import os
import shutil
import signal
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from multiprocessing import get_context
from multiprocessing.process import BaseProcess
from pathlib import Path

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.live.processes import tree
from rallypoint.live.processes.fork_server import ENVIRONMENT

FORK = get_context("fork")
PORT = 29400
ENDPOINT = f"127.0.0.1:{PORT}"
STORE = "store"
"""The name of the process that ``start_tcpstore`` starts."""
STORE_START_TIMEOUT_S = 60
STOP_TIMEOUT_S = 10


def wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Return whether the condition comes true within so many seconds."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.02)
    return True


class Rig(ABC):
    """A node's name begins with the letter of its host: "B" and "B2" are on 127.0.0.2.

    ``path`` is the job's folder, which has a log for each agent. ``conf`` is for the --rdzv-conf of every node. A job
    on ``ENDPOINT`` needs a network of its own (``network.isolated``), which also ends its processes.
    """

    def __init__(self, endpoint: str, conf: str) -> None:
        self.path = Path(tempfile.mkdtemp(prefix="job-"))
        self.endpoint = endpoint
        self.agents: dict[str, BaseProcess] = {}
        self.has_own_etcd = False
        self._conf = conf

    @abstractmethod
    def running_workers(self, node: str) -> list[int]:
        """Return the process ids of the node's workers, in the order of their starts."""

    def start_etcd(self) -> None:
        """Give the job an etcd of its own as its endpoint."""
        self.etcd = EtcdServer()
        self.etcd.start()
        self.endpoint, self.has_own_etcd = self.etcd.get_endpoint(), True

    def start_tcpstore(self) -> None:
        """Serve ``ENDPOINT`` from a process of its own, so that no node hosts the store."""
        self.fork(STORE, self._serve_tcpstore, {})
        assert wait_until((self.path / STORE).exists, STORE_START_TIMEOUT_S), self.log(STORE)

    def node_options(self, node: str, conf: str = "", *, uses_tcpstore: bool) -> list[str]:
        """Return the options of torchrun that place this node in the job."""
        host = ord(node[0]) - ord("A") + 1
        entries = [self._conf, conf]
        if uses_tcpstore:  # All hosts share one name, so torchrun cannot find this out.
            entries.insert(0, f"is_host={host == 1 and STORE not in self.agents}")
        place = [f"--rdzv-endpoint={self.endpoint}", f"--local-addr=127.0.0.{host}", "--rdzv-id=job"]
        return [*place, f"--rdzv-conf={','.join(filter(None, entries))}"]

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

    def descendants(self, node: str) -> list[int]:
        agent = self.agents[node]
        return tree.descendants(agent.pid) if agent.pid and agent.is_alive() else []

    def exit_codes(self) -> dict[str, int]:
        return {node: agent.exitcode for node, agent in self.agents.items() if agent.exitcode is not None}

    def touch(self, name: str) -> None:
        """Create one of the files that the workers obey."""
        (self.path / name).touch()

    def log(self, node: str) -> str:
        file = self.path / f"{node}.log"
        return file.read_text(errors="replace") if file.exists() else ""

    def logs(self) -> str:
        """Return the end of every agent's log, without the frames of tracebacks."""
        ends = {node: [line for line in self.log(node).splitlines() if line[:1].strip()][-12:] for node in self.agents}
        return "\n".join(f"{node} | {line}" for node, lines in ends.items() for line in lines)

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
        _undo_capturing()
        os.environ.update({**ENVIRONMENT, **variables, "TMPDIR": str(self.path)})
        tempfile.tempdir = None  # torchrun leaves a folder there.
        run()

    def _serve_tcpstore(self) -> None:
        from torch.distributed import TCPStore  # type: ignore[attr-defined]

        store = TCPStore("127.0.0.1", PORT, is_master=True, multi_tenant=True)
        self.touch(STORE)
        while store:
            time.sleep(60)


def _undo_capturing() -> None:
    """A test runner's streams and handlers would swallow the agent's log."""
    sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__
    for name in ("", "rallypoint"):
        logging.getLogger(name).handlers.clear()
    for logger in logging.root.manager.loggerDict.values():
        for handler in getattr(logger, "handlers", ()):
            if type(handler) is logging.StreamHandler:
                handler.stream = sys.stderr
