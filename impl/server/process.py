"""A program under the reaper, and how an etcd is told from its replies to be ready."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.connection import wait
from pathlib import Path
from typing import IO

from rallypoint.impl.transport.connections import ConnectionPool
from rallypoint.impl.transport.etcd_address import bracketed
from rallypoint.model.errors import UnusableError

KILL_TIMEOUT_S = 5.0  # seconds between SIGTERM and SIGKILL
REAPER = str(Path(__file__).with_name("reaper.py"))


@dataclass(frozen=True, slots=True)
class ProcessExit:
    """How a program ended: ``code`` as subprocess gives it (None: it never ran), the end of its output."""

    code: int | None
    tail: str


class SupervisedProcess:
    """A running program that does not outlive this process, however this process ends.

    In a fork of its creator ``kill``, ``release`` and ``close`` do nothing, and ``ended`` tells what was known before.
    ``directory``: made for it and removed after it ("": none). ``ports``: (address, port) pairs on which it listens;
    they stay its own, also while it is dead, until ``release`` or ``close``. ``stderr``: None or DEVNULL keeps the end
    of the output for ``End.tail``; anything else that subprocess accepts sends it there. ``environment``, ``cwd``: None
    for this process's.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        directory: str,
        ports: Iterable[tuple[str, int]] = (),
        stderr: int | IO[str] | None = None,
        environment: Mapping[str, str] | None = None,
        cwd: Path | None = None,
    ) -> None:
        keep_tail = stderr is None or stderr == subprocess.DEVNULL
        patience = 0.0 if directory else KILL_TIMEOUT_S  # nothing to save when the data goes too
        head = [sys.executable, "-I", "-S", REAPER, str(os.getpid()), str(patience), directory]
        with contextlib.ExitStack() as reserved:
            self._reaper = subprocess.Popen(
                [*head, "tail" if keep_tail else "inherit", *command],
                bufsize=0,  # what is not read yet is in the pipe, where ``wait`` sees it
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL if keep_tail else stderr,
                env=environment,
                cwd=cwd,
                start_new_session=True,  # Ctrl-C is for the creator to handle
                pass_fds=[sock.fileno() for sock in map(reserved.enter_context, _reserved(ports))],
            )
        assert self._reaper.stdin is not None
        assert self._reaper.stdout is not None
        self._orders, self._reports = self._reaper.stdin, self._reaper.stdout
        self.stderr = self._reaper.stderr
        self._creator = os.getpid()
        self._directory = directory
        self._lock = threading.Lock()
        self._end: ProcessExit | None = None
        self.pid: int | None = None
        self._read_report(KILL_TIMEOUT_S)

    def ended(self, timeout: float = 0.0) -> ProcessExit | None:
        """How it ended, waiting at most ``timeout`` seconds; None while it runs."""
        if self.in_fork():
            return self._end  # what the reaper reports is for the creator to read
        deadline = time.monotonic() + timeout
        with self._lock:
            while self._end is None and self._read_report(deadline - time.monotonic()):
                pass
            return self._end

    def kill(self) -> None:
        """SIGKILL, and wait for its end (at most KILL_TIMEOUT_S seconds). The directory stays."""
        if self.in_fork():
            return
        self._send_command(b"K")
        self.ended(KILL_TIMEOUT_S)

    def release(self) -> None:
        """End it, and leave the directory to a successor."""
        if not self.in_fork():
            self._finish(b"R")

    def close(self) -> None:
        """End it and remove the directory; bounded by twice KILL_TIMEOUT_S. A second call does nothing."""
        if self.in_fork():
            return
        self._finish(b"Q")
        if self._directory:
            shutil.rmtree(self._directory, ignore_errors=True)  # the reaper has done it, unless it was killed

    def in_fork(self) -> bool:
        """This process is a fork of the one that started the program."""
        return os.getpid() != self._creator

    def _send_command(self, order: bytes) -> None:
        with contextlib.suppress(OSError, ValueError):  # the reaper has ended; the pipe is closed
            self._orders.write(order)

    def _finish(self, order: bytes) -> None:
        self._send_command(order)
        try:
            self._reaper.wait(2 * KILL_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._reaper.kill()  # its program dies with it
            self._reaper.wait()
        self.ended()
        self._orders.close()
        self._reports.close()

    def _read_report(self, seconds: float) -> bool:
        """Take the reaper's next report, which it writes at once. False: there is none in time."""
        if self._reports.closed or not wait([self._reports.fileno()], max(0.0, seconds)):
            return False
        line = self._reports.readline()
        if not line.endswith(b"\n"):
            self._end = ProcessExit(None, "the process that supervised it was ended")
        elif "pid" in (report := json.loads(line)):
            self.pid = report["pid"]
        else:
            self._end = ProcessExit(**report)
        return True


def _reserved(ports: Iterable[tuple[str, int]]) -> Iterator[socket.socket]:
    """Sockets that are bound to the ports and do not listen: Linux then lets in only who asks for SO_REUSEADDR, as etcd
    does. A port that is taken is for the program to complain of."""
    for address, port in ports if sys.platform == "linux" else ():
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with contextlib.suppress(OSError):
            sock.bind((address, port))
        yield sock


def await_ready(process: SupervisedProcess, host: str, port: int, deadline: float) -> bool:
    """Wait until the etcd answers that it is healthy (it has a leader). False: the deadline came first.

    Raises UnusableError, with etcd's own last words, if it ends before.
    """
    while time.monotonic() < deadline:
        end = process.ended(0.02)
        if end is not None:
            raise start_failure(end, f"{bracketed(host)}:{port}")
        if is_healthy(host, port, min(1.0, max(0.05, deadline - time.monotonic()))):
            return True
    return False


def is_healthy(host: str, port: int, timeout: float) -> bool:
    """Does an etcd answer on this (plain HTTP) address, and does it know a leader?"""
    return b'"true"' in fetch_page(host, port, "/health", timeout)


def fetch_page(host: str, port: int, path: str, timeout: float) -> bytes:
    """Return the body of a page, or nothing if the server does not answer."""
    with contextlib.suppress(OSError), contextlib.closing(ConnectionPool(host, port, None)) as server:
        return server.ask("GET", path, {}, b"", time.monotonic() + timeout).content
    return b""


def start_failure(end: ProcessExit, where: str) -> UnusableError:
    """Why an etcd ended instead of serving, in one line."""
    if "address already in use" in end.tail:
        return UnusableError("port in use", where, "stop the program that listens there, or let another port be chosen")
    if end.code is None:
        return UnusableError("etcd cannot be run", where, end.tail)
    said = _failure_line(end.tail)
    return UnusableError(
        f"etcd ended with exit code {end.code}", where, f"it said: {said[-300:]}" if said else "it said nothing"
    )


def _failure_line(output: str) -> str:
    """The line that tells why: before the usage, or the last message of the log, which has stack traces, too."""
    lines = [line for line in output.partition("\nUsage:")[0].splitlines() if line.strip()]
    for line in reversed(lines):
        with contextlib.suppress(ValueError):
            entry = json.loads(line)
            if isinstance(entry, dict):
                return ": ".join(str(entry[key]) for key in ("msg", "error") if entry.get(key))
    return lines[-1] if lines else ""
