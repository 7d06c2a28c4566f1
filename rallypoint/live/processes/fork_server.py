"""Worker processes that need not import torch: each is a fork of one process that has.

The nursery process has no thread, so that a fork of it is safe; it reaps its children, and ends them when its creator
is gone. multiprocessing's forkserver is not used: it is one for the whole program, cannot be stopped, and imports the
main program again in each child.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping
from importlib import import_module
from multiprocessing import get_context
from multiprocessing.connection import Connection, Pipe
from multiprocessing.reduction import recv_handle, send_handle
from typing import Any

from rallypoint.live.processes.imports import lasting_objects
from rallypoint.model.errors import UnusableError

READY = 120.0  # seconds for importing torch
PROMPT = 20.0  # seconds for a fork, and for the end
PRELOADED = ("rallypoint.impl.dynamic_rendezvous", "rallypoint.live.machine.worker")  # They import torch.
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

    ``device``: what the workers prove their groups on, "cpu" or "npu"; ``environment``: theirs.
    """

    def __init__(self, device: str = "cpu", environment: Mapping[str, str] = os.environ) -> None:
        self.device = device
        self._log = tempfile.TemporaryFile()  # noqa: SIM115  (closed by ``close``)
        self._control, theirs = Pipe()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, str(theirs.fileno()), device],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=self._log,
                stderr=self._log,
                env={**environment, **ENVIRONMENT},
                # When a shell ends, the system sends SIGHUP to its jobs in which a process is stopped.
                start_new_session=True,
            )
        try:
            self.threads = self._answer(READY, "the nodes' process did not start")
        except BaseException:
            self._process.kill()  # it has no workers yet
            self.close()
            raise

    def start(self, main: Callable[[Any, Connection], None], job: Any) -> tuple[int, Connection]:
        """Start a process that calls ``main(job, pipe)``; its id, and the other end of that pipe."""
        ours, theirs = Pipe()
        with theirs:
            self._control.send((main, job))
            send_handle(self._control, theirs.fileno(), self._process.pid)
            return self._answer(PROMPT, "a node was not started"), ours

    def end(self, pid: int) -> int:
        """SIGKILL, if it still lives; its exit code (-9: killed)."""
        self._control.send(pid)
        return self._answer(PROMPT, "a node did not end")

    def _answer(self, seconds: float, what: str) -> int:
        if not self._control.poll(seconds):
            raise UnusableError(what, f"{seconds} s", "see its output: " + self.tail())
        try:
            return int(self._control.recv())
        except (EOFError, ConnectionError):
            raise UnusableError("the nodes' process has ended", self.tail(), "see its output") from None

    def tail(self) -> str:
        """The end of what all workers have printed."""
        self._log.seek(0, os.SEEK_END)
        self._log.seek(max(0, self._log.tell() - 2000))
        return self._log.read().decode(errors="replace").strip()

    def close(self) -> None:
        """End the nursery and every worker that is left."""
        self._control.close()
        try:
            self._process.wait(PROMPT)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._log.close()


# --- in the nursery process ---------------------------------------------------------------------------------------


def _threads() -> int:
    with contextlib.suppress(OSError):
        return len(os.listdir("/proc/self/task"))
    return threading.active_count()


def _child(control: Connection, main: Callable[[Any, Connection], None], job: Any, pipe: Connection) -> None:
    control.close()
    main(job, pipe)


def serve(control: Connection, device: str) -> None:
    """Fork and reap until the creator closes its end; then kill and reap what is left."""
    with lasting_objects():
        for module in PRELOADED:
            import_module(module)
        from rallypoint.npu.worker import prepare

    prepare(device)
    children: dict[int | None, Any] = {}
    try:
        control.send(_threads())
        while True:
            order = control.recv()
            if isinstance(order, int):
                control.send(_end(children.pop(order)) if order in children else 0)
                continue
            with Connection(recv_handle(control)) as pipe:
                child = get_context("fork").Process(target=_child, args=(control, *order, pipe))
                child.start()
            children[child.pid] = child
            control.send(child.pid)
    except (EOFError, ConnectionError):
        return
    finally:
        for child in children.values():
            _end(child)


def _end(child: Any) -> int:
    child.kill()
    child.join()
    return int(child.exitcode)


if __name__ == "__main__":
    serve(Connection(int(sys.argv[1])), sys.argv[2])
