"""The system calls with which an agent and its guard find, signal and await processes, and the pipes between them.

Each machine has a table of the processes that its agents have started. A process stays there until it is reaped.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

from rallypoint.impl.agent.workers.guard import RLIMIT_LOCKS
from rallypoint.testing.simulation.kernel import PROCESSOR, Process, WaitQueue, current_process, current_task
from rallypoint.testing.simulation.network import NetworkProcess, os_error
from rallypoint.testing.simulation.polling import Descriptor, Readable, wait_for_input
from rallypoint.testing.simulation.stdlib import OPEN_FILES

INIT_PID = 1
NO_LIMIT = -1
BOOTED_FOR_S = 1000.0


class Launcher(NetworkProcess):
    """A process that starts others. ``table`` is that of its machine."""

    table: dict[int, Child]
    is_subreaper = False
    suspended_s = 0.0
    """For how long its machine has been suspended. Only CLOCK_BOOTTIME counts that."""


class Child:
    """An entry in the table of processes. It leads a session of its own."""

    def __init__(self, launcher: Launcher, environment: dict[str, str], pid: int = 0) -> None:
        self.launcher = launcher
        self.environment = environment
        self.pid = pid or next(launcher.world.pids)
        self.exit_code: int | None = None
        self.lock_limit = NO_LIMIT, NO_LIMIT
        self.is_astray = False
        """Whether it is an orphan that its launcher has not adopted."""
        self.on_exit: list[Callable[[], object]] = []
        launcher.table[self.pid] = self

    @property
    def parent(self) -> int:
        return INIT_PID if self.is_astray or self.launcher.is_dead else self.launcher.pid

    def send_signal(self, number: int) -> None:
        self.exit(-number)

    def exit(self, exit_code: int) -> None:
        if self.exit_code is None and not self.launcher.world.is_closed:
            self.exit_code = exit_code
            if self.parent == INIT_PID:
                self.reap()
            for callback in self.on_exit:
                callback()

    def reap(self) -> None:
        self.launcher.table.pop(self.pid, None)


class Script(NetworkProcess):
    """A child that runs Python code. Its ``entry`` is in the table."""

    def __init__(self, launcher: Launcher, name: str) -> None:
        super().__init__(launcher.network, f"{launcher.name} {name}", launcher.address)
        self.launcher = launcher
        self.descriptors: dict[int, Any] = {}
        self.entry = Child(launcher, {}, self.pid)
        self.entry.on_exit.append(lambda: self.exit(self.entry.exit_code or 0))
        self.on_death.append(lambda: self.entry.exit(self.exit_code or 0))


def current_launcher() -> Launcher:
    """Return the running process, or the one that has started it."""
    process = (PROCESSOR.task or current_task()).process
    launcher = process.launcher if isinstance(process, Script) else process
    assert isinstance(launcher, Launcher)
    return launcher


def find_process(pid: int) -> Child:
    if (child := current_launcher().table.get(pid)) is None:
        raise os_error(errno.ESRCH)
    return child


class Pipe:
    """The end from which ``reader`` reads. ``writer`` is the other end. The buffer has no limit."""

    def __init__(self, reader: Process, writer: Process) -> None:
        self.buffer = b""
        self.readers = WaitQueue()
        self.is_blocking = True
        self.is_closed = False
        self.writer = PipeWriter(self)
        reader.files[self] = writer.files[self.writer] = None

    def fileno(self) -> Descriptor:
        return Descriptor(self)

    def is_readable(self) -> bool:
        return bool(self.buffer) or self.writer.is_closed

    def read(self, limit: int) -> bytes:
        if not self.readers.wait_until(self.is_readable, None if self.is_blocking else 0):
            raise os_error(errno.EAGAIN)
        data, self.buffer = self.buffer[:limit], self.buffer[limit:]
        return data

    def close(self) -> None:
        self.is_closed = True


class PipeWriter:
    def __init__(self, pipe: Pipe) -> None:
        self._pipe = pipe
        self.is_closed = False

    def write(self, data: bytes) -> int:
        if self.is_closed:
            raise ValueError("write to closed file")
        if self._pipe.is_closed:
            raise os_error(errno.EPIPE)
        self._pipe.buffer += data
        self._pipe.readers.wake_all()
        return len(data)

    def close(self) -> None:
        self.is_closed = True
        self._pipe.readers.wake_all()


class ProcessDescriptor:
    """What ``os.pidfd_open`` opens. It becomes readable when the process has ended."""

    def __init__(self, pid: int) -> None:
        self._child = find_process(pid)
        self._descriptor = Descriptor(self, pid)
        self.readers = WaitQueue()
        self._child.on_exit.append(self.readers.wake_all)

    def fileno(self) -> Descriptor:
        return self._descriptor

    def is_readable(self) -> bool:
        return self._child.exit_code is not None

    def close(self) -> None:
        pass


def find_file(descriptor: int) -> Any:
    if isinstance(descriptor, Descriptor):
        return descriptor.file
    process = current_process()
    assert isinstance(process, Script)
    return process.descriptors[descriptor]


def select(readable: Sequence[int], _: object, __: object, timeout: float) -> tuple[list[int], list[int], list[int]]:
    if timeout < 0:
        raise ValueError("timeout must be non-negative")
    files: list[Readable] = [find_file(descriptor) for descriptor in readable]
    if timeout:
        wait_for_input(files, timeout, WaitQueue(), bool)
    else:
        current_task().allow_preemption()
    return [descriptor for descriptor, file in zip(readable, files, strict=True) if file.is_readable()], [], []


def clock_gettime(clock: int) -> float:
    """Unlike ``time.monotonic`` in the simulation, an agent and its guard read the same value."""
    launcher = current_launcher()
    current_task().allow_preemption()
    return BOOTED_FOR_S + launcher.world.now + (launcher.suspended_s if clock == time.CLOCK_BOOTTIME else 0)


def getppid() -> int:
    process = current_process()
    return process.entry.parent if isinstance(process, Script) else INIT_PID


def kill(pid: int, number: int) -> None:
    if not current_process().is_dead:  # The threads of a killed process still unwind.
        find_process(pid).send_signal(number)


def waitid(kind: int, pid: int, options: int) -> SimpleNamespace | None:
    """Only the form that neither blocks nor reaps."""
    assert options == os.WEXITED | os.WNOHANG | os.WNOWAIT
    launcher = current_launcher()
    candidates = launcher.table.values() if kind == os.P_ALL else [launcher.table.get(pid)]
    if not (children := [child for child in candidates if child is not None and child.parent == launcher.pid]):
        raise os_error(errno.ECHILD)
    for child in children:
        if (code := child.exit_code) is not None:
            return SimpleNamespace(si_code=os.CLD_EXITED if code >= 0 else os.CLD_KILLED, si_status=abs(code))
    return None


def waitpid(pid: int, options: int) -> None:
    """Only the form that does not block."""
    if waitid(os.P_PID, pid, os.WEXITED | options | os.WNOWAIT) is not None:
        find_process(pid).reap()


def getrlimit(resource: int) -> tuple[int, int]:
    return (NO_LIMIT, NO_LIMIT) if resource == RLIMIT_LOCKS else (OPEN_FILES, OPEN_FILES)


def prlimit(pid: int, resource: int, limits: tuple[int, int] | None = None) -> tuple[int, int]:
    assert resource == RLIMIT_LOCKS
    child = find_process(pid)
    before, child.lock_limit = child.lock_limit, limits or child.lock_limit
    return before


def readlink(path: str) -> str:
    raise os_error(errno.ENOENT)


OS_CALLS: dict[str, Callable[..., object]] = {
    "close": lambda descriptor: find_file(descriptor).close(),
    "getpgid": lambda pid: find_process(pid).pid,
    "getppid": getppid,
    "kill": kill,
    "killpg": kill,
    "pidfd_open": lambda pid: ProcessDescriptor(pid).fileno(),
    "read": lambda descriptor, limit: find_file(descriptor).read(limit),
    "readlink": readlink,
    "set_blocking": lambda descriptor, flag: setattr(find_file(descriptor), "is_blocking", flag),
    "waitid": waitid,
    "waitpid": waitpid,
    "write": lambda descriptor, data: find_file(descriptor).write(data),
}
