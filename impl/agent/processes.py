"""The processes of a node's workers: they do not outlive their agent, and the agent sees at once when one fails."""

from __future__ import annotations

import logging
import os
import secrets
import select
import subprocess
import weakref
from collections.abc import Iterable
from contextlib import suppress
from typing import IO

logger = logging.getLogger(__name__)

GUARD_VARIABLE = "RALLYPOINT_GUARD"
SHELL_SIGNAL_BASE = 128  # A wrapper script exits with this plus the number of the signal that ended its worker.

# The guard reads lists of process ids until its input ends, which it does when the agent dies, and then kills those of
# the last list with their process groups. It finds by their environment those that no list or group covers.
_GUARD = """
trap '' HUP INT QUIT TERM USR1 USR2
pids=
while read -r line; do pids=$line; done
for pid in $pids; do kill -9 "-$pid" || kill -9 "$pid"; done
kill -9 $(grep -lsF "$0" /proc/[0-9]*/environ | cut -d/ -f3)
"""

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
        token = secrets.token_hex(16)
        self.environment = {GUARD_VARIABLE: token}
        self.failed = self.killed = False
        self._pids: set[int] = set()
        self._descriptors: dict[int, int] = {}
        self._guard: subprocess.Popen[bytes] | None = None
        try:
            self._guard = subprocess.Popen(
                ["/bin/sh", "-c", _GUARD, f"{GUARD_VARIABLE}={token}"],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            assert self._guard.stdin is not None
            _guard_inputs.add(self._guard.stdin)
        except OSError as error:
            logger.warning("the workers will keep running if this agent is killed: %s", error)

    def watch(self, pids: Iterable[int]) -> None:
        """Take note of the workers that were started."""
        self._pids = set(pids)
        self._tell_guard()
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
            self._tell_guard()

    def close(self) -> None:
        """Dismiss the guard, after the workers were stopped."""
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

    def _tell_guard(self) -> None:
        if self._guard is not None and self._guard.stdin is not None:
            with suppress(BrokenPipeError):
                self._guard.stdin.write(" ".join(map(str, self._pids)).encode() + b"\n")
