"""Forms one plain hccl group before a test uses the NPUs, so that a problem of the devices is not taken for a bug.

Its workers are forks like those of the test. But they have fixed ranks and a file as their store, so neither etcd nor a
rendezvous takes part.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection, wait
from pathlib import Path
from tempfile import TemporaryDirectory

from torch._C._distributed_c10d import FileStore

from rallypoint.npu.pool import start_timeout
from rallypoint.npu.worker import DeviceError, Given, prove
from rallypoint.testing.handlers.process import gather_timeout
from rallypoint.testing.processes.fork_server import ForkServer

FAILURE = "the NPUs cannot form a plain hccl group, so no rendezvous has been tested"


def form_first_group(fork_server: ForkServer, devices: int) -> float:
    """Let a worker on each device gather all ranks, and return how many seconds that took. Raises UnusableError."""
    began_at = time.monotonic()
    with TemporaryDirectory(prefix="rallypoint-group-") as folder, ExitStack() as workers:
        pipes = []
        for rank in range(devices):
            pid, pipe = fork_server.start(_run_worker, (str(Path(folder, "store")), rank, devices))
            workers.callback(fork_server.end, pid)
            pipes.append(workers.enter_context(pipe))
        try:
            _await_results(pipes, gather_timeout("npu") + start_timeout())
        except DeviceError as error:
            raise error.explain(FAILURE) from None
    return time.monotonic() - began_at


def _await_results(pipes: list[Connection], timeout_s: float) -> None:
    """Raise DeviceError for the first worker that fails, because the others would only wait for it."""
    deadline, pending = time.monotonic() + timeout_s, list(pipes)
    expected = [Given(0, rank, len(pipes)) for rank in range(len(pipes))]
    while pending:
        if not (ready := wait(pending, deadline - time.monotonic())):
            raise DeviceError(f"a worker has not ended within {timeout_s:g} s", is_slow=True)
        pipe = next(each for each in pending if each in ready)
        pending.remove(pipe)
        result: object = DeviceError("the process of a worker has died")
        with suppress(EOFError, OSError):
            result = pipe.recv()
        if result != expected:
            raise result if isinstance(result, DeviceError) else DeviceError(f"a worker has got {result}")


def _run_worker(place: tuple[str, int, int], pipe: Connection) -> None:
    file, rank, world = place
    try:
        pipe.send(prove("npu", FileStore(file, world), rank, world, 0, gather_timeout("npu")))
    except RuntimeError as error:
        pipe.send(error if isinstance(error, DeviceError) else DeviceError(str(error), is_slow=True))
