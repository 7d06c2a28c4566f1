"""Node processes that need not import torch, because each is a fork of one process that has.

That process has a single thread, so it is safe to fork. multiprocessing's forkserver does not fit: there is one for the
whole program, it cannot be stopped, and it imports the main program again in each child.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection, Pipe
from multiprocessing.process import BaseProcess
from multiprocessing.reduction import recv_handle, send_handle
from typing import Any

from rallypoint.model.errors import UnusableError
from rallypoint.testing.processes.child import FORK, ChildError, fork, spawn
from rallypoint.testing.processes.imports import lasting_objects

IMPORT_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 20.0
PRELOADED = ("rallypoint.impl.dynamic_rendezvous", "rallypoint.impl.etcd_rendezvous")
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",
    "TORCH_CPP_LOG_LEVEL": "FATAL",
    "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo",
}


class ForkServer:
    """Forks and reaps node processes until it is closed. ``threads`` counts the threads of its own process.

    The nodes get this ``environment``, and form their groups on this ``device``, which is "cpu" or "npu".
    The server also imports the ``modules``, which each node would otherwise have to.
    """

    def __init__(
        self, device: str = "cpu", environment: Mapping[str, str] = os.environ, modules: Sequence[str] = ()
    ) -> None:
        self.device = device
        main = partial(serve, device=device, modules=modules)
        if device == "cpu" and environment == os.environ and _count_threads() == 1:  # This saves an import of torch.
            self._child = fork(main, grace_s=STOP_TIMEOUT_S, capture=True)
        else:
            self._child = spawn(main, STOP_TIMEOUT_S, {**environment, **ENVIRONMENT}, capture=True)
        try:
            self.threads = self._receive(IMPORT_TIMEOUT_S, "the nodes' process did not start")
        except BaseException:
            self._child.kill()  # It has no nodes yet.
            self.close()
            raise

    def start(self, main: Callable[[Any, Connection], None], job: Any) -> tuple[int, Connection]:
        """Start a process that calls ``main(job, pipe)``. Return its id, and the other end of that pipe."""
        ours, theirs = Pipe()
        with theirs:
            self._child.send((main, job))
            send_handle(self._child.pipe, theirs.fileno(), self._child.pid)
            return self._receive(IMPORT_TIMEOUT_S, "a node was not started"), ours

    def end(self, pid: int) -> int:
        """Kill the node if it still runs, and return its exit code."""
        self._child.send(pid)
        return self._receive(STOP_TIMEOUT_S, "a node did not end")

    def tail(self) -> str:
        """Return the end of what all nodes have printed."""
        return self._child.tail()

    def close(self) -> None:
        """End the server and every node that is left."""
        self._child.close()

    def _receive(self, timeout_s: float, failure: str) -> int:
        try:
            return int(self._child.receive(timeout_s))
        except ChildError as error:
            raise UnusableError(failure, str(error), f"see its output: {self.tail()}") from None


def serve(control: Connection, device: str, modules: Sequence[str]) -> None:
    """Fork and reap until the end of the pipe raises EOFError. Then kill and reap the nodes that are left."""
    os.environ.update(ENVIRONMENT)
    with lasting_objects():
        for module in (*PRELOADED, *modules):
            import_module(module)
        from rallypoint.npu.worker import prepare

    prepare(device)
    nodes: dict[int | None, BaseProcess] = {}
    try:
        control.send(_count_threads())
        while True:
            request = control.recv()
            if isinstance(request, int):
                control.send(_kill(nodes.pop(request)) if request in nodes else 0)
                continue
            with Connection(recv_handle(control)) as pipe:
                node = FORK.Process(target=_run_node, args=(control, *request, pipe))
                node.start()
            nodes[node.pid] = node
            control.send(node.pid)
    finally:
        for process in nodes.values():
            _kill(process)


def _count_threads() -> int:
    with suppress(OSError):
        return len(os.listdir("/proc/self/task"))
    return threading.active_count()


def _run_node(control: Connection, main: Callable[[Any, Connection], None], job: Any, pipe: Connection) -> None:
    control.close()
    main(job, pipe)


def _kill(node: BaseProcess) -> int | None:
    node.kill()
    node.join()
    return node.exitcode
