"""The agent's end of the hooks in its workers. ``startup/rallypoint_hook.py`` is the other end."""

from __future__ import annotations

import ast
import math
import os
import secrets
import select
import signal
import socket
import struct
import time
from collections.abc import Callable, Collection
from contextlib import suppress

from rallypoint.impl.agent.workers import procfs, startup
from rallypoint.impl.agent.workers.guard import mark_by_environment, now
from rallypoint.impl.agent.workers.startup.rallypoint_hook import (
    HOOK_VARIABLE,
    STACKS_SIGNAL,
    hooks,
    start,
)
from rallypoint.model.agent.job.limits import Limits
from rallypoint.model.agent.workers.descendants import Program, choose_scripts
from rallypoint.model.agent.workers.status import WorkerStatus, choose_programs, make_status

ANSWER_TIMEOUT_S = 0.1
STACKS_TIMEOUT_S = 0.5
STACKS_PAUSE_S = 0.03  # The stacks have no end mark, so they are complete after such a pause.
MAX_STACKS_LINES = 1000
CREDENTIALS = struct.Struct("iII")


def startup_path() -> str:
    """Return the PYTHONPATH with which Python runs the code of ``startup`` before a script."""
    return os.pathsep.join(filter(None, [os.path.dirname(startup.__file__), os.environ.get("PYTHONPATH")]))


class HookedFunction:
    """A worker's function, which starts the hook first. Such a worker gets its environment only once it runs."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self.__qualname__ = getattr(function, "__qualname__", repr(function))

    def __call__(self, *args: object) -> object:
        mark_by_environment(os.getpid(), os.environ)
        start()
        try:
            return self._function(*args)
        except Exception as error:  # PyTorch catches it, so Python does not record it as it does for a script.
            for hook in hooks:
                hook.function_error = error
            raise


class _Connection:
    """The connection to the hook of one Python process."""

    def __init__(self, sock: socket.socket, pid: int) -> None:
        self.socket = sock
        self.pid = pid
        lineage = procfs.list_lineage(pid)
        self.session = lineage[0].session if lineage else None
        self.wrappers = {process.pid for process in lineage[1:]}
        self.local_rank: int | None = None
        self.status = WorkerStatus()
        self.stacks: list[str] = []
        self.is_open = True
        self.owes_answer = False
        self.had_group_at = self._asked_at = -math.inf
        self._unanswered_since = math.inf
        self._unread = b""

    def ask(self) -> None:
        self._asked_at = now()
        with suppress(OSError):
            self.socket.send(b"?", socket.MSG_NOSIGNAL)
            self.owes_answer = True
            self._unanswered_since = min(self._unanswered_since, time.monotonic())

    def note_silence(self) -> None:
        self.status = self.status._replace(owes_answer=self.owes_answer)
        if self.is_open and time.monotonic() > self._unanswered_since + Limits.stall_s:
            self.status = self.status._replace(is_silent=True)

    def receive(self) -> None:
        data = b""
        with suppress(OSError):
            data = self.socket.recv(1 << 18)
        if not data:
            self.close()
        *lines, self._unread = (self._unread + data).split(b"\n")
        for line in lines:
            with suppress(ValueError, SyntaxError, TypeError):
                self._read_line(line.decode(errors="replace"))

    def close(self) -> None:
        self.socket.close()
        self.is_open = self.owes_answer = False
        self.status = self.status._replace(is_exiting=True)

    def _read_line(self, line: str) -> None:
        if self.local_rank is None:
            self.local_rank = int(line)
        elif line.startswith("{"):
            self.owes_answer, self._unanswered_since = False, math.inf
            if not self.status.is_exiting:
                self.status = make_status(**ast.literal_eval(line))
                self.had_group_at = self._asked_at if self.status.collectives else self.had_group_at
        elif line == "None":
            self.owes_answer, self.status = False, self.status._replace(is_unreadable=True)
        elif line.startswith("!"):
            self.status = self.status._replace(**ast.literal_eval(line[1:]))
        elif len(self.stacks) < MAX_STACKS_LINES:
            self.stacks.append(line)


class WorkerHooks:
    """Listens for the hooks of one round's workers. A worker that is no Python program has none."""

    def __init__(self) -> None:
        self.worker_sessions: Collection[int] = ()
        self._address = f"rallypoint-{secrets.token_hex(16)}"
        self._connections: list[_Connection] = []
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.setblocking(False)
        self._listener.bind(f"\0{self._address}")
        self._listener.listen(socket.SOMAXCONN)

    def environment(self, local_rank: int) -> dict[str, str]:
        return {HOOK_VARIABLE: f"{self._address} {local_rank}"}

    def read_status(self) -> dict[int, WorkerStatus]:
        """Ask all workers, and return their status by local rank. One that does not answer keeps its last status."""
        self.receive()
        asked = [each for each in self._connections if each.is_open and not each.owes_answer]
        asked = [each for each in asked if not each.status.is_exiting]
        for connection in asked:
            connection.ask()
        self._receive_until(lambda: not any(each.owes_answer for each in asked), ANSWER_TIMEOUT_S)
        for connection in self._connections:
            connection.note_silence()
        return {local_rank: connection.status for local_rank, connection in self._by_local_rank().items()}

    def pids(self) -> set[int]:
        """Return the id of each worker's last Python process, even if that has ended."""
        return {connection.pid for connection in self._by_local_rank().values()}

    def list_programs(self) -> list[Program]:
        attached = (None, *self.worker_sessions)  # A short program can end before its session is read.
        known = (each for each in self._connections if each.local_rank is not None)
        return [Program(it.pid, it.local_rank, it.status, it.session not in attached, it.had_group_at) for it in known]

    def list_scripts(self) -> set[int]:
        """Return the running programs that may be training scripts."""
        return {each.pid for each in self._choose_scripts() if each.is_open}

    def list_wrappers(self) -> set[int]:
        """Return the processes that have started such a program. They may start another."""
        return {pid for each in self._choose_scripts() for pid in each.wrappers}

    def read_stacks(self, local_ranks: Collection[int]) -> dict[int, str]:
        """Return the stacks of all threads of these workers, as far as they tell them."""
        self.receive()
        asked = {rank: each for rank, each in self._by_local_rank().items() if rank in local_ranks and each.is_open}
        for connection in asked.values():
            with suppress(OSError):
                os.kill(connection.pid, STACKS_SIGNAL)
                os.kill(connection.pid, signal.SIGCONT)
        deadline = time.monotonic() + STACKS_TIMEOUT_S
        self._receive_until(lambda: all(each.stacks for each in asked.values()), STACKS_TIMEOUT_S)
        while self.receive(STACKS_PAUSE_S) and time.monotonic() < deadline:
            pass
        return {rank: "\n".join(connection.stacks) for rank, connection in asked.items() if connection.stacks}

    def pid_of(self, local_rank: int) -> int | None:
        """Return the id of the worker's Python process while it lives. A wrapper script may have started it."""
        self.receive()
        connection = self._by_local_rank().get(local_rank)
        return connection.pid if connection is not None and connection.is_open else None

    def descriptors(self) -> list[int]:
        """Return descriptors that become readable when a worker says something, such as that it is exiting."""
        return [each.socket.fileno() for each in self._connections if each.is_open]

    def receive(self, timeout: float = 0.0) -> bool:
        """Take in what has arrived, and return whether there was anything."""
        has_received = False
        for _ in range(3):  # A new hook's connection, its data and its end arrive in three steps.
            living = {each.socket.fileno(): each for each in self._connections if each.is_open}
            poller = select.poll()
            for descriptor in (self._listener.fileno(), *living):
                poller.register(descriptor, select.POLLIN)
            if not (ready := poller.poll(0 if has_received else 1000 * timeout)):
                break
            has_received = True
            for descriptor, _ in ready:
                if descriptor in living:
                    living[descriptor].receive()
                else:
                    self._accept()
        return has_received

    def close(self) -> None:
        self._listener.close()
        for connection in self._connections:
            connection.close()

    def _receive_until(self, is_done: Callable[[], bool], timeout: float) -> None:
        deadline = time.monotonic() + timeout
        while not is_done() and (left := deadline - time.monotonic()) > 0:
            self.receive(left)

    def _accept(self) -> None:
        ended_scripts = {each.local_rank: each for each in self._choose_scripts() if not each.is_open}
        latest = [*self._by_local_rank().values(), *ended_scripts.values()]
        self._connections = [each for each in self._connections if each.is_open or each in latest]
        with suppress(OSError):
            while True:
                sock, _ = self._listener.accept()
                pid, user, _ = CREDENTIALS.unpack(
                    sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
                )
                if user == os.geteuid() and pid > 0:
                    sock.setblocking(False)
                    self._connections.append(_Connection(sock, pid))
                else:
                    sock.close()

    def _choose_scripts(self) -> list[_Connection]:
        scripts = choose_scripts(self.list_programs())
        return [each for each in self._connections if each.pid in scripts]

    def _by_local_rank(self) -> dict[int, _Connection]:
        return choose_programs(self._connections)
