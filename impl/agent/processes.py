"""The processes of a node's workers: they do not outlive their agent, and the agent sees at once when one fails."""

from __future__ import annotations

import logging
import math
import os
import secrets
import select
import subprocess
import sys
import weakref
from collections.abc import Iterable
from contextlib import suppress
from typing import IO

from rallypoint.impl.agent import guard
from rallypoint.impl.agent.guard import GUARD_VARIABLE, ProcessFamily

logger = logging.getLogger(__name__)

SHELL_SIGNAL_BASE = 128  # A wrapper script exits with this plus the number of the signal that ended its worker.


_guard_inputs: weakref.WeakSet[IO[bytes]] = weakref.WeakSet()


def _close_guard_inputs() -> None:
    """A forked worker must not keep its guard's input open."""
    for pipe in list(_guard_inputs):
        pipe.close()


os.register_at_fork(after_in_child=_close_guard_inputs)


class WorkerProcesses:
    """Watches the workers of one round. Create it before they start, and add ``environment`` to theirs.

    ``failed`` is true once a worker has ended badly, and ``killed`` if a signal ended it.
    """

    def __init__(self) -> None:
        token = 2**61 + secrets.randbits(61)
        self.environment = {GUARD_VARIABLE: str(token)}
        self.failed = self.killed = False
        self._pids: set[int] = set()
        self._descriptors: dict[int, int] = {}
        self._guard: subprocess.Popen[bytes] | None = None
        try:
            self._guard = subprocess.Popen(
                [sys.executable, "-I", "-S", guard.__file__, str(os.getpid()), str(token)],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            assert self._guard.stdin is not None
            _guard_inputs.add(self._guard.stdin)
        except OSError as error:
            logger.warning("the workers will keep running if this agent is killed: %s", error)
        self._family = ProcessFamily(token, self._guard.pid if self._guard else 0)

    def limit_lifetime(self, seconds: float | None) -> None:
        """Have the guard kill the workers in so many seconds, or never. It is too late once it has done so."""
        self._tell_guard("deadline", math.inf if seconds is None else guard.now() + seconds)

    def watch(self, pids: Iterable[int]) -> None:
        """Take note of the workers that were started."""
        self._pids = set(pids)
        self._tell_guard("workers", *self._pids)
        for pid in self._family.find(self._pids):
            self._family.mark(pid)
        for pid in self._pids:
            with suppress(AttributeError, OSError):  # Before Linux 5.3, an exit is seen at the end of a wait.
                self._descriptors[pid] = os.pidfd_open(pid)

    def wait(self, seconds: float) -> None:
        """Sleep until a worker ends, or for this long. No worker is reaped here: PyTorch does that."""
        poller = select.poll()
        for descriptor in self._descriptors.values():
            poller.register(descriptor, select.POLLIN)
        poller.poll(1000 * seconds)
        for pid in [pid for pid in self._pids if self._has_ended(pid)]:
            self._pids.remove(pid)
            if pid in self._descriptors:
                os.close(self._descriptors.pop(pid))
            self._tell_guard("workers", *self._pids)

    def close(self) -> None:
        """Kill what is left of the round, and dismiss the guard."""
        self._family.kill(())
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])
        self._pids.clear()
        if self._guard is not None:
            self._guard.kill()
            self._guard.communicate()
            self._guard = None

    def _has_ended(self, pid: int) -> bool:
        try:
            status = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:  # It was reaped already, or it is the child of a fork server.
            return True
        if status is not None and status.si_status:
            self.failed = True
            self.killed |= status.si_code != os.CLD_EXITED or status.si_status > SHELL_SIGNAL_BASE
        return status is not None

    def _tell_guard(self, *words: object) -> None:
        if self._guard is not None and self._guard.stdin is not None:
            with suppress(BrokenPipeError, ValueError):
                self._guard.stdin.write(" ".join(map(str, words)).encode() + b"\n")
