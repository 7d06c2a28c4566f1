"""Aborts the NCCL groups of a kept worker, when its agent asks for that or PyTorch's watchdog has found an error.

Left to itself, that watchdog ends the process a minute after an error, even if the groups have been aborted meanwhile.
So it is told only to record errors and timeouts, and a thread of this module acts on them.

A group's ``timeout`` still applies, and the user sets none of ``VARIABLES``. The tests use gloo behind a stand-in for
NCCL, on torch 2.7.1, 2.13.0 and 2.16.0. Two cases cannot be aborted, so the workers are replaced:

* A peer is lost while NCCL sets up a communicator. NCCL's nonblocking mode does not help, because PyTorch waits for the
  set-up with the lock that an abort needs.
* A CUDA graph with one of the group's collectives still exists. NCCL cannot destroy such a group either. This follows
  from NCCL's source, and has not run on a GPU.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from rallypoint.impl.training.rounds import link
from rallypoint.model.agent.workers.failures import Symptom

VARIABLES = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    # After a dump, a thread sleeps for eight minutes, and freeing the group waits for it.
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    # The watchdog waits for that dump after a failed collective, and destroying the group waits for the watchdog.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0",
}
POLL_INTERVAL_S = 0.1
LEAVE_TIMEOUT_S = 60  # PyTorch's watchdog gives a process as long.


class NcclGuard:
    """Watches and aborts the NCCL groups of one round."""

    def __init__(self) -> None:
        self.symptom: Symptom | None = None
        """What PyTorch's watchdog has found before any abort."""
        self._aborts: dict[str, threading.Thread] = {}
        self._abort_error: Exception | None = None
        self._may_abort = True
        self._lock = threading.RLock()
        self._is_closed = threading.Event()
        self._replaced: dict[str, str | None] = {}

    @property
    def has_aborted(self) -> bool:
        return bool(self._aborts)

    def disarm_watchdog(self) -> None:
        """Set the variables that each group reads when it is created."""
        self._replaced = {name: os.environ.get(name) for name in VARIABLES}
        os.environ.update(VARIABLES)

    def watch(self, interrupt: Callable[[], None]) -> None:
        """Call ``interrupt`` when a group has failed. End the process if ``close`` does not follow in time."""
        threading.Thread(target=self._watch, args=[interrupt], name="rallypoint-nccl", daemon=True).start()

    def has_failed(self) -> bool:
        with self._lock:
            if self._may_abort and not (self._aborts or self.symptom):
                self.symptom = next(filter(None, map(_read_symptom, _list_groups())), None)
        return self.symptom is not None

    def abort(self) -> None:
        """Begin to abort all groups at once, because the abort of one can wait for the kernels of another.

        They stay registered. PyTorch's ``_abort_process_group`` would change its tables under the script's thread, and
        from 2.14 on it would also take over the collectives that this thread begins meanwhile.
        """
        with self._lock:
            for group, name in _list_groups().items():
                if self._may_abort and name not in self._aborts:
                    self._aborts[name] = threading.Thread(target=self._abort, args=[group], daemon=True)
                    self._aborts[name].start()

    def await_aborts(self) -> None:
        """Wait for the aborts, and raise if one has failed. Afterwards, no thread of this class touches a group."""
        with self._lock:
            self._may_abort = False
        for thread in self._aborts.values():
            thread.join(LEAVE_TIMEOUT_S)
            if thread.is_alive() or self._abort_error:
                raise dist.DistBackendError("NCCL's abort has failed, so this worker ends") from self._abort_error

    def close(self) -> None:
        """Give later groups back to PyTorch's watchdog."""
        with self._lock:
            self._is_closed.set()
        while self._replaced:
            name, value = self._replaced.popitem()
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value

    def _abort(self, group: dist.ProcessGroup) -> None:
        try:
            group.abort()
        except Exception as error:
            self._abort_error = error

    def _watch(self, interrupt: Callable[[], None]) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # They must interrupt the main thread.
        while not self.has_failed():
            if self._is_closed.wait(POLL_INTERVAL_S):
                return
        with self._lock:
            if not self._is_closed.is_set():  # A late call would break the connections of the next round.
                interrupt()
        if not self._is_closed.wait(LEAVE_TIMEOUT_S):
            link.tell(f"this worker ends: it has not left its round within {LEAVE_TIMEOUT_S} s after an error of NCCL")
            os.abort()


def _list_groups() -> dict[dist.ProcessGroup, str]:
    return dict(distributed_c10d._world.pg_names)


def _read_symptom(group: dist.ProcessGroup) -> Symptom | None:
    with suppress(AttributeError, RuntimeError):  # A group of gloo records no error.
        backend: Any = group._get_backend(torch.device("cuda"))
        if (error := backend.get_error().name) != "SUCCESS":
            return Symptom.COLLECTIVE_TIMEOUT if error == "TIMEOUT" else Symptom.PEER_LOST
    return None
