"""The processes of one round's workers, as the operating system shows them. ``workers.py`` decides what to do."""

from __future__ import annotations

import json
import logging
import math
import os
import secrets
import select
import signal
import subprocess
import sys
import weakref
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO

from rallypoint.impl.agent import guard
from rallypoint.impl.agent.guard import GUARD_VARIABLE, ProcessFamily
from rallypoint.impl.agent.hooks import WorkerHooks, WorkerStatus

logger = logging.getLogger(__name__)

_guard_inputs: weakref.WeakSet[IO[bytes]] = weakref.WeakSet()


def _close_guard_inputs() -> None:
    """A forked worker must not keep its guard's input open."""
    for pipe in list(_guard_inputs):
        pipe.close()


os.register_at_fork(after_in_child=_close_guard_inputs)


class WorkerProcesses:
    """Create it before the workers start, and add ``environment`` to theirs. Workers are named by their local ranks.

    ``exit_codes`` holds the workers that have ended, in that order. A code is negative for a signal, and None if
    another process has reaped the worker.
    """

    def __init__(self) -> None:
        self.exit_codes: dict[int, int | None] = {}
        self._token = 2**61 + secrets.randbits(61)
        self._pids: dict[int, int] = {}
        self._descriptors: dict[int, int] = {}
        self._error_files: Mapping[int, str] = {}
        self._signalled_groups: set[int] = set()
        self._signalled_leftovers: set[int] = set()
        self._hooks = WorkerHooks()
        self._guard = _start_guard(self._token)
        self._family = ProcessFamily(self._token, self._guard.pid if self._guard else 0)

    @property
    def running(self) -> set[int]:
        """The workers that had not ended at the last ``wait``."""
        return set(self._pids)

    @property
    def has_expired(self) -> bool:
        """Whether the guard has killed the workers, because their lifetime was over."""
        if self._guard is None or self._guard.stdout is None:
            return False
        poller = select.poll()
        poller.register(self._guard.stdout, select.POLLIN)
        return any(events & select.POLLIN for _, events in poller.poll(0))

    def environment(self, local_rank: int) -> dict[str, str]:
        return {GUARD_VARIABLE: str(self._token), **self._hooks.environment(local_rank)}

    def limit_lifetime(self, seconds: float | None) -> None:
        """Have the guard kill the workers in so many seconds, or never. It is too late once it has done so."""
        self._tell_guard("deadline", math.inf if seconds is None else guard.now() + seconds)

    def watch(self, pids: Mapping[int, int], error_files: Mapping[int, str]) -> None:
        """Take note of the workers that were started."""
        self._pids, self._error_files = dict(pids), error_files
        self._tell_guard("workers", *pids.values())
        for local_rank, pid in pids.items():
            self._family.mark(pid)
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

    def close(self) -> None:
        """Kill what is left of the round, and dismiss the guard."""
        self.wait(0)
        self.kill()
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])
        self._pids.clear()
        self._hooks.close()
        if (process := self._guard) is not None:
            self._guard = None
            process.kill()
            process.communicate()

    def _note_exit(self, local_rank: int, exit_code: int | None) -> None:
        self.exit_codes[local_rank] = exit_code
        del self._pids[local_rank]
        if local_rank in self._descriptors:
            os.close(self._descriptors.pop(local_rank))
        self._tell_guard("workers", *self._pids.values())

    def _tell_guard(self, *words: object) -> None:
        if (process := self._guard) is not None and process.stdin is not None:
            with suppress(BrokenPipeError, ValueError):
                process.stdin.write(" ".join(map(str, words)).encode() + b"\n")


def _start_guard(token: int) -> subprocess.Popen[bytes] | None:
    try:
        process = subprocess.Popen(
            [sys.executable, "-I", "-S", guard.__file__, str(os.getpid()), str(token)],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    except OSError as error:
        logger.warning("the workers will keep running if this agent is killed or paused: %s", error)
        return None
    assert process.stdin is not None
    _guard_inputs.add(process.stdin)
    return process
