"""What ends the workers if the agent no longer acts: its guard process, and the kernel."""

from __future__ import annotations

import fcntl
import hashlib
import logging
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from contextlib import suppress
from functools import cache
from typing import IO

from rallypoint.impl.agent.launch_line import describe_program
from rallypoint.impl.agent.workers import guard, procfs
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.options import NO_ID, is_drawn_id
from rallypoint.model.agent.job.fencing import limit_orphaned_stop

logger = logging.getLogger(__name__)

ORPHAN_POLL_INTERVAL_S = 0.1

_agent_pipes: weakref.WeakSet[IO[bytes] | socket.socket] = weakref.WeakSet()
"""The pipes whose end tells of the agent's death."""


def _close_agent_pipes() -> None:
    """Close the agent's pipes, which a forked worker must not keep open."""
    for pipe in list(_agent_pipes):
        pipe.close()
    _get_shared_pipes.cache_clear()


os.register_at_fork(after_in_child=_close_agent_pipes)


class Guard:
    """The agent's end of its guard process (``guard.py``), which says ``word`` on ``listener`` if the agent dies."""

    def __init__(self, listener: socket.socket | None = None, word: str = "", run_id: str = NO_ID) -> None:
        self.earlier_families: dict[guard.ProcessFamily, int | None] = {}
        """The past rounds that may have left a process for the agent to reap, each with the port of its store."""
        self._listener = listener
        self._owner = " ".join([str(os.getpid()), *_identify_launch(run_id)])
        self._deadline = math.inf
        self._word = word
        self._orders: dict[str, bytes] = {}
        self._output = b""
        self._clock_lead_s = guard.now() - time.monotonic()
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
                self._deadline = math.inf
                self._read()
                self._output = b""  # Under a low hard limit, a later round can get the same token.
            self._orders[command] = " ".join(map(str, (command, *values))).encode() + b"\n"
            self._write(self._orders[command])

    def set_deadline(self, kill_time: float) -> None:
        """Tell the guard when to kill the workers.

        ``kill_time`` is on the monotonic clock, and follows from a read made since the clocks were last compared.

        The guard's clock gains on the monotonic one in a suspend. Their difference from before that read is used, so
        neither a suspend nor a pause after the read extends the lifetime.
        """
        self._deadline = kill_time + self._clock_lead_s
        self.tell("deadline", self._deadline)
        self.compare_clocks()

    def begin_stop(self, timeout_s: float) -> None:
        """Have the guard leave the workers this much time from now, even if the agent dies."""
        self.tell("stop", limit_orphaned_stop(guard.now() + timeout_s, self._deadline))

    def compare_clocks(self) -> None:
        """Measure how far the guard's clock is ahead of the monotonic one.

        A pause between the two readings can only make the difference look smaller, and it never shrinks.
        """
        self._clock_lead_s = max(self._clock_lead_s, guard.now() - time.monotonic())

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
                pass_fds=[*([descriptor] if descriptor >= 0 else []), *list_shared_descriptors()],
                start_new_session=True,
                env={**os.environ, guard.OWNER_VARIABLE: self._owner},
            )
        except OSError as error:
            logger.warning("the workers will keep running if this agent is paused: %s", error)
            return None
        assert process.stdin is not None
        assert process.stdout is not None
        _agent_pipes.add(process.stdin)
        os.set_blocking(process.stdout.fileno(), False)
        return process


def _identify_launch(run_id: str) -> list[str]:
    """Return a digest of this job, and one of its folder, command line, program and devices.

    A job without an id gets a new one at each start, so only its folder and command line tell it from other jobs.
    """
    line = [os.path.realpath("/proc/self/cwd"), *sys.argv]
    devices = sorted(f"{name}={value}" for name, value in os.environ.items() if name.endswith("_VISIBLE_DEVICES"))
    job = line if run_id == NO_ID or is_drawn_id(run_id) else [run_id]
    return [
        hashlib.sha256(" ".join(each).encode(errors="replace")).hexdigest()
        for each in (job, [*line, *sys.orig_argv[1:], describe_program(), *devices])
    ]


def _read_own_pid(pid: int) -> str:
    """Return the id by which a process knows itself. It differs from ours if that process runs in a container."""
    with suppress(OSError, StopIteration), open(f"/proc/{pid}/status", "rb") as status:
        return next(line for line in status if line.startswith(b"NSpid:")).split()[-1].decode()
    return str(pid)


def _list_orphaned_guards(run_id: str) -> list[int]:
    """Return the guards of this job's dead agents.

    Unrelated jobs may share an id, so one that leaves its workers running counts only if it has this launch's line.
    Only a likely guard's environment is read, because that waits for a lock which a hung worker may hold forever.
    """
    (job, line), found = _identify_launch(run_id), []
    for process in guard.list_processes():
        if process.ignores_stop_signals and process.session == process.pid and process.is_alive:
            agent, *digests = guard.read_variable(process.pid, guard.OWNER_VARIABLE).split(" ")
            is_orphan = digests[:1] == [job] and agent != _read_own_pid(process.parent)
            if is_orphan and (digests[1:] == [line] or not procfs.list_held_processes(process.pid)):
                found.append(process.pid)
    return found


def list_orphaned_workers(run_id: str) -> list[int]:
    """Return the workers on this machine that an earlier launch of this line has left running."""
    return [pid for each in _list_orphaned_guards(run_id) for pid in procfs.list_held_processes(each)]


def await_orphaned_guards(run_id: str, timeout_s: float) -> list[int]:
    """Wait for the guards on this machine that are ending the workers of this job's dead agents. Return those left.

    This needs no store, which may have died with such an agent.
    """
    deadline = time.monotonic() + timeout_s
    if guards := _list_orphaned_guards(run_id):
        line = f"waiting for the workers of a dead agent on this machine to stop (their guard is process {guards[0]})"
        tell(line, logging.WARNING)
    while guards and time.monotonic() < deadline:
        time.sleep(ORPHAN_POLL_INTERVAL_S)
        guards = _list_orphaned_guards(run_id)
    return guards


class _SignalPipe:
    """Has the kernel signal a process, or the group ``-owner``, when the last process that has this pipe ends.

    A pipe signals the owner of one end when the other end is closed. Both ends stay together, so whichever the kernel
    closes first sets off the other. Unlike PR_SET_PDEATHSIG, this also reaches the program of a wrapper script.
    """

    def __init__(self, owner: int, number: int) -> None:
        reader, writer = os.pipe()
        self.ends = os.fdopen(reader, "rb", buffering=0), os.fdopen(writer, "wb", buffering=0)
        for end in self.ends:
            _agent_pipes.add(end)
            fcntl.fcntl(end, fcntl.F_SETSIG, number)
            fcntl.fcntl(end, fcntl.F_SETOWN, owner)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

    def cancel(self) -> None:
        for end in self.ends:
            fcntl.fcntl(end, fcntl.F_SETFL, 0)
        for end in self.ends:
            end.close()


class _SharedPipes:
    """Keeps pipes open until the guard has ended, too. They lie unread in a socket that every guard inherits."""

    def __init__(self) -> None:
        self._sender, self.receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        for end in self._sender, self.receiver:
            end.setblocking(False)
            _agent_pipes.add(end)
        self._pipes: set[_SignalPipe] = set()
        self._lock = threading.Lock()

    def add(self, pipe: _SignalPipe) -> None:
        with self._lock:
            self._pipes.add(pipe)
            self._replace_message()

    def remove(self, pipe: _SignalPipe) -> None:
        with self._lock:
            self._pipes.discard(pipe)
            self._replace_message()

    def _replace_message(self) -> None:
        with suppress(BlockingIOError):
            self.receiver.recv(1)
        with suppress(OSError):  # Pipes that cannot be sent end with the agent, which is safe.
            socket.send_fds(self._sender, [b"."], [end.fileno() for pipe in self._pipes for end in pipe.ends])


@cache
def _get_shared_pipes() -> _SharedPipes:
    return _SharedPipes()


def list_shared_descriptors() -> list[int]:
    return [_get_shared_pipes().receiver.fileno()]


class KillOnAgentDeath:
    """Has the kernel kill a worker when this process ends, and stop its process group if it leads one.

    The kernel kills that group when the guard has ended, too. So the guard can let the group's cleaners finish.
    """

    def __init__(self, pid: int) -> None:
        leads_group = os.getpgid(pid) == pid
        self._with_agent = [_SignalPipe(pid, signal.SIGKILL)]
        if leads_group:
            self._with_agent.append(_SignalPipe(-pid, signal.SIGSTOP))
        self._with_guard = _SignalPipe(-pid if leads_group else pid, signal.SIGKILL)
        _get_shared_pipes().add(self._with_guard)

    def leave_to_guard(self) -> None:
        """From now on, the kernel does nothing until the guard has ended, too."""
        while self._with_agent:
            self._with_agent.pop().cancel()

    def cancel(self) -> None:
        self.leave_to_guard()
        _get_shared_pipes().remove(self._with_guard)
        self._with_guard.cancel()
