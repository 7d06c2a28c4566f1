"""Where the workers of a round wait for each other outside their process group: in the workers' store.

A new worker builds its model first, and one rank may upload the result. The script's timeout is not meant for either.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import NamedTuple

import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout
from torch.distributed.rendezvous import rendezvous

from rallypoint.impl.core.version import RELEASE
from rallypoint.model.core.codec import decode, encode
from rallypoint.model.core.release import Release, describe_conflict

CONNECT_TIMEOUT_S = 1.0
CONNECT_PAUSE_S = 0.05
BRIEF_WAIT_S = 10.0
PREFIX = "rallypoint/rounds"
HOLDER_KEY = f"{PREFIX}/holder"
DISCARD_KEY = f"{PREFIX}/discard"
ENCRYPTED_KEY = f"{PREFIX}/encrypted"
PROGRESS_KEY = f"{PREFIX}/progress"
PROGRESS_REPORTS_PER_TIMEOUT = 10


class Attendance(NamedTuple):
    is_state_held: bool
    is_state_discarded: bool
    can_all_stream: bool


class Meeting:
    """Lets the workers of one round wait for each other in their store.

    ``script_timeout`` is that of the process group, and counts only if it is longer than PyTorch's default.
    """

    def __init__(self, script_timeout: timedelta | None, must_leave: Callable[[], bool] | None) -> None:
        timeout = max(default_pg_timeout, script_timeout or default_pg_timeout)
        if must_leave is not None:
            _await_store(timeout, must_leave)
        self._passed: set[str] = set()
        self._must_leave, self._timeout_s, self._reported_at = must_leave, timeout.total_seconds(), time.monotonic()
        self._store, self.rank, self._world_size = next(rendezvous("env://", timeout=timeout))

    def arrive(self, *, holds_state: bool, discards_state: bool) -> Attendance:
        """Wait for all workers. A rank may arrive again once all have."""
        store = self._store
        if holds_state:
            store.set(HOLDER_KEY, "")
        if discards_state:
            store.set(DISCARD_KEY, "")
        if os.environ.get("GLOO_DEVICE_TRANSPORT") == "TCP_TLS":  # The stream would not be encrypted.
            store.set(ENCRYPTED_KEY, "")
        self.publish(f"release/{self.rank}", encode(RELEASE).decode())
        self.pass_point(f"protocol/{RELEASE.protocol}")
        self.await_all("arrived")
        return Attendance(store.check([HOLDER_KEY]), store.check([DISCARD_KEY]), not store.check([ENCRYPTED_KEY]))

    def refuse_other_protocols(self) -> None:
        """Raise if a worker that has arrived has another protocol than this one."""
        if not self._store.check([self.pass_point(f"protocol/{RELEASE.protocol}")]):
            raise RuntimeError(next(filter(None, map(self._compare_release, range(self._world_size)))))

    def _compare_release(self, rank: int) -> str:
        release = decode(Release, self.look_up(f"release/{rank}").encode() or b"[]")
        return describe_conflict(f"rank {rank}", release, "this worker", RELEASE)

    def publish(self, name: str, text: str) -> None:
        self._store.set(f"{PREFIX}/{name}", text)

    def look_up(self, name: str) -> str:
        return self._store.get(f"{PREFIX}/{name}").decode() if self._store.check([f"{PREFIX}/{name}"]) else ""

    def share_problem(self, name: str, problem: str) -> str:
        """Wait for all workers, and return the problem of one that has any."""
        if problem:
            self.publish(f"{name}/problem", problem)
        self.await_all(name)
        return self.look_up(f"{name}/problem")

    def report_progress(self) -> None:
        """Keep the workers that wait for this one from timing out."""
        if time.monotonic() - self._reported_at > self._timeout_s / PROGRESS_REPORTS_PER_TIMEOUT:
            self._reported_at = time.monotonic()
            self._store.add(PROGRESS_KEY, 1)

    def await_progress_of_all(self, name: str) -> None:
        """Wait for all workers, for as long as one of them reports progress."""
        while True:
            reports = self._store.add(PROGRESS_KEY, 0)
            try:
                return self.await_all(name)
            except dist.DistStoreError:
                if self._store.add(PROGRESS_KEY, 0) == reports:
                    raise

    def raise_if_interrupted(self) -> None:
        if self._must_leave is not None and self._must_leave():
            raise dist.DistNetworkError("the round has ended during the copy of the state")

    def pass_point(self, name: str) -> str:
        """Count this worker once, and return the key that is set when all have passed."""
        key = f"{PREFIX}/{name}"
        if name not in self._passed and self._store.add(f"{key}/count", 1) >= self._world_size:
            self._store.set(key, "")
        self._passed.add(name)
        return key

    def await_all(self, name: str) -> None:
        self._store.wait([self.pass_point(name)])

    def leave_store_last(self, name: str) -> None:
        """Pass this point. A worker that serves the store waits for all others, because its new start would end it."""
        key = self.pass_point(name)
        if serves_store():
            self._store.wait([key])

    def do_all_pass(self, name: str) -> bool:
        """Pass this point, and return whether all workers do.

        The wait is brief, because the others need not come this way.
        """
        key, began = self.pass_point(name), time.monotonic()
        while not self._store.check([key]):
            if (waited_s := time.monotonic() - began) > BRIEF_WAIT_S:
                return False
            time.sleep(waited_s / 10)
        return True


def serves_store() -> bool:
    """Return whether this worker serves the workers' store. Rank 0 does, unless its agent does."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True" and os.environ["RANK"] == "0"


def _await_store(timeout: timedelta, must_leave: Callable[[], bool]) -> None:
    """Wait until the workers' store accepts a connection. Raise at the timeout, or if this worker must leave.

    PyTorch would try to reach a lost store until its timeout, and nothing could interrupt that.
    """
    if serves_store():
        return
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    deadline = time.monotonic() + timeout.total_seconds()
    while not must_leave() and time.monotonic() < deadline:
        with suppress(OSError), socket.create_connection(address, CONNECT_TIMEOUT_S):
            return
        time.sleep(CONNECT_PAUSE_S)
    raise dist.DistNetworkError(f"the workers' store at {address[0]}:{address[1]} has not answered")
