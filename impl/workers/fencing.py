"""What ends the workers if the agent no longer acts: its guard process, and the kernel."""

from __future__ import annotations

import fcntl
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from contextlib import suppress
from typing import IO

from rallypoint.impl.workers import guard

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
                self._read()
                self._output = b""  # Under a low hard limit, a later round can get the same token.
            self._orders[command] = " ".join(map(str, (command, *values))).encode() + b"\n"
            self._write(self._orders[command])

    def set_deadline(self, kill_time: float) -> None:
        """``kill_time`` is on the monotonic clock, and follows from a read made since the clocks were last compared.

        The guard's clock gains on the monotonic one in a suspend. Their difference from before that read is used, so
        neither a suspend nor a pause after the read extends the lifetime.
        """
        self.tell("deadline", kill_time + self._clock_lead_s)
        self.compare_clocks()

    def compare_clocks(self) -> None:
        """A pause between the two readings can only make the difference look smaller, and it never shrinks."""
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


class KillOnAgentDeath:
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
