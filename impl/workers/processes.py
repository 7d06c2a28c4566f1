"""The processes of one round's workers, as the operating system shows them. ``workers.py`` decides what to do."""

from __future__ import annotations

import fcntl
import json
import logging
import math
import os
import secrets
import select
import signal
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO

from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from rallypoint.impl.workers import guard
from rallypoint.impl.workers.guard import GUARD_VARIABLE, ProcessFamily
from rallypoint.impl.workers.hooks import WorkerHooks, WorkerStatus

logger = logging.getLogger(__name__)

_agent_pipes: weakref.WeakSet[IO[bytes]] = weakref.WeakSet()
"""The pipes whose end tells of the agent's death."""


def _close_agent_pipes() -> None:
    """A forked worker must not keep them open."""
    for pipe in list(_agent_pipes):
        pipe.close()


os.register_at_fork(after_in_child=_close_agent_pipes)


class Guard:
    """The agent's end of its guard process (``guard.py``), which says ``word`` on ``listener`` if the agent dies."""

    def __init__(self, listener: socket.socket | None = None, word: str = "") -> None:
        self._listener = listener
        self._word = word
        self._orders: dict[str, bytes] = {}
        self._output = b""
        self._process = self._start()
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._keeper = threading.Thread(target=self._keep_alive, name="rallypoint-guard", daemon=True)
        self._keeper.start()

    def tell(self, command: str, *values: object) -> None:
        """Give an order, and remember it for a guard that may have to replace this one."""
        with self._lock:
            if command == "round":
                self._orders.clear()
            self._orders[command] = " ".join(map(str, (command, *values))).encode() + b"\n"
            self._write(self._orders[command])

    def has_expired(self, token: int) -> bool:
        with self._lock:
            self._read()
            return b"%d\n" % token in self._output

    def close(self) -> None:
        self._closed.set()
        self._keeper.join()
        self._end()

    def _keep_alive(self) -> None:
        """Replace a dead guard. That takes a thread, because the agent can wait for its store for minutes."""
        while not self._closed.wait(guard.CHECK_INTERVAL_S):
            if self._process is not None and (exit_code := self._process.poll()) is not None:
                with self._lock:
                    self._end()
                    self._process = self._start()
                    self._write(b"".join(self._orders.values()))
                logger.warning("the guard of the workers ended with exit code %d, and was replaced", exit_code)

    def _end(self) -> None:
        self._read()
        if (process := self._process) is not None:
            self._process = None
            with process:
                process.kill()

    def _read(self) -> None:
        if (process := self._process) is not None and process.stdout is not None:
            with suppress(BlockingIOError):
                self._output += os.read(process.stdout.fileno(), 4096)

    def _write(self, lines: bytes) -> None:
        if (process := self._process) is not None and process.stdin is not None:
            with suppress(BrokenPipeError, ValueError):
                process.stdin.write(lines)

    def _start(self) -> subprocess.Popen[bytes] | None:
        descriptor = -1 if self._listener is None else self._listener.fileno()
        try:
            process = subprocess.Popen(
                [sys.executable, "-I", "-S", guard.__file__, str(os.getpid()), str(descriptor), self._word],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                pass_fds=[descriptor] if descriptor >= 0 else [],
                start_new_session=True,
            )
        except OSError as error:
            logger.warning("the workers will keep running if this agent is paused: %s", error)
            return None
        assert process.stdin is not None
        assert process.stdout is not None
        _agent_pipes.add(process.stdin)
        os.set_blocking(process.stdout.fileno(), False)
        return process


class _KillOnAgentDeath:
    """Has the kernel kill a worker, and its process group if it leads one, when this process ends.

    A pipe signals the owner of one end when the other end is closed. Both ends stay in this process, so whichever the
    kernel closes first sets off the other. Unlike PR_SET_PDEATHSIG, this also reaches the program of a wrapper script.
    """

    def __init__(self, pid: int) -> None:
        owner = -pid if os.getpgid(pid) == pid else pid
        reader, writer = os.pipe()
        self._ends = os.fdopen(reader, "rb", buffering=0), os.fdopen(writer, "wb", buffering=0)
        for end in self._ends:
            _agent_pipes.add(end)
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETOWN, owner)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

    def cancel(self) -> None:
        for end in self._ends:
            fcntl.fcntl(end, fcntl.F_SETFL, 0)
        for end in self._ends:
            end.close()


def _discard_if_broken(error_file: str) -> None:
    """A full disk leaves an error file incomplete, and PyTorch raises when it reads such a one."""
    if os.path.isfile(error_file):
        try:
            json.loads(Path(error_file).read_bytes())  # PyTorch would log this error with a traceback.
            ProcessFailure(0, 0, 1, error_file)
        except (OSError, ValueError, LookupError, TypeError):
            with suppress(OSError):
                os.replace(error_file, f"{error_file}.broken")


class WorkerProcesses:
    """Create it before the workers start, and add ``environment`` to theirs. Workers are named by their local ranks.

    ``exit_codes`` holds the workers that have ended, in that order. A code is negative for a signal, and None if
    another process has reaped the worker.
    """

    def __init__(self, round_guard: Guard) -> None:
        self.exit_codes: dict[int, int | None] = {}
        self._token = 2**61 + secrets.randbits(61)
        self._pids: dict[int, int] = {}
        self._descriptors: dict[int, int] = {}
        self._error_files: Mapping[int, str] = {}
        self._signalled_groups: set[int] = set()
        self._signalled_leftovers: set[int] = set()
        self._hooks = WorkerHooks()
        self._kernel_kills: list[_KillOnAgentDeath] = []
        self._is_released = False
        self._family = ProcessFamily(self._token, os.getpid())
        self._guard = round_guard
        self._guard.tell("round", self._token)

    @property
    def running(self) -> set[int]:
        """The workers that had not ended at the last ``wait``."""
        return set(self._pids)

    @property
    def has_expired(self) -> bool:
        """Whether the guard has killed the workers, because their lifetime was over."""
        return self._guard.has_expired(self._token)

    def environment(self, local_rank: int) -> dict[str, str]:
        return {GUARD_VARIABLE: str(self._token), **self._hooks.environment(local_rank)}

    def limit_lifetime(self, seconds: float | None) -> None:
        """Have the guard kill the workers in so many seconds, or never. It is too late once it has done so."""
        self._guard.tell("deadline", math.inf if seconds is None else guard.now() + seconds)

    def watch(self, pids: Mapping[int, int], error_files: Mapping[int, str]) -> None:
        """Take note of the workers that were started."""
        self._pids, self._error_files = dict(pids), error_files
        self._guard.tell("workers", *pids.values())
        for local_rank, pid in pids.items():
            self._family.mark(pid)
            with suppress(ProcessLookupError):
                self._kernel_kills.append(_KillOnAgentDeath(pid))
            with suppress(AttributeError, OSError):  # Before Linux 5.3, an exit is seen at the end of a wait.
                self._descriptors[local_rank] = os.pidfd_open(pid)
        for pid in self._family.find(set(pids.values())):
            self._family.mark(pid)

    def wait(self, seconds: float, alarms: Collection[int] = ()) -> None:
        """Sleep until a worker ends or a descriptor in ``alarms`` is readable, but for this long at most.

        No worker is reaped here: PyTorch does that.
        """
        poller = select.poll()
        for descriptor in (*self._descriptors.values(), *alarms):
            poller.register(descriptor, select.POLLIN)
        ready = {descriptor for descriptor, _ in poller.poll(1000 * seconds)}
        self._hooks.receive()
        for local_rank, pid in list(self._pids.items()):
            try:
                if (status := os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                    sign = 1 if status.si_code == os.CLD_EXITED else -1
                    self._note_exit(local_rank, sign * status.si_status)
            except ChildProcessError:  # It was reaped already, or it is the child of a fork server.
                if self._descriptors.get(local_rank) in ready or not os.path.exists(f"/proc/{pid}"):
                    self._note_exit(local_rank, None)

    def exit_alarms(self) -> list[int]:
        """Return descriptors that become readable when a worker begins to exit, which is before ``wait`` sees it.

        Do not poll PyTorch in between: if it finds a failed function first, it signals the other workers.
        """
        return self._hooks.descriptors()

    def send_signal(self, local_rank: int, number: int) -> None:
        """Signal a worker and its process group, or the Python program that has outlived the worker's wrapper."""
        if (pid := self._pids.get(local_rank) or self._hooks.pid_of(local_rank)) is not None:
            self._signalled_groups.add(pid)
            guard.send_signal(pid, number)

    def stop_leftovers(self) -> bool:
        """Send SIGTERM to the round's remaining processes that have had no signal, and return whether any remain."""
        leftovers = self._family.find(())
        for pid in leftovers - self._signalled_leftovers:
            with suppress(OSError):
                if os.getpgid(pid) not in self._signalled_groups:
                    os.kill(pid, signal.SIGTERM)
        self._signalled_leftovers |= leftovers
        return bool(leftovers)

    def kill(self) -> None:
        """Kill all processes of the round, and wait until they have ended."""
        if survivors := self._family.kill(set(self._pids.values())):
            logger.error("the processes %s do not end on SIGKILL, and may still hold their devices", sorted(survivors))

    def read_status(self) -> dict[int, WorkerStatus]:
        """Return the status of the workers that have a hook."""
        return self._hooks.read_status()

    def read_stacks(self, local_ranks: Collection[int]) -> dict[int, str]:
        return self._hooks.read_stacks(local_ranks)

    def read_traceback(self, local_rank: int) -> str:
        """Return the traceback that ``@record`` has written for a worker, or ""."""
        with suppress(OSError, ValueError, LookupError, TypeError):
            recorded = json.loads(Path(self._error_files[local_rank]).read_bytes())
            return str(recorded["message"]["extraInfo"]["py_callstack"])
        return ""

    def release(self) -> None:
        """Let the processes that the workers have left behind go on, beyond the end of the agent."""
        self._is_released = True
        self._guard.tell("round", 0)
        while self._kernel_kills:
            self._kernel_kills.pop().cancel()

    def close(self) -> None:
        """Kill what is left of the round, unless it was released."""
        self.wait(0)
        if not self._is_released:
            self.kill()
            self.release()
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])
        self._pids.clear()
        self._hooks.close()

    def _note_exit(self, local_rank: int, exit_code: int | None) -> None:
        self.exit_codes[local_rank] = exit_code
        del self._pids[local_rank]
        _discard_if_broken(self._error_files.get(local_rank, ""))
        if local_rank in self._descriptors:
            os.close(self._descriptors.pop(local_rank))
        self._guard.tell("workers", *self._pids.values())
