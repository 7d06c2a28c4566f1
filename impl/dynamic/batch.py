"""Performs what ``model/dynamic/batch.py`` decides, on two keys of a TCPStore for each stage of a round:

rallypoint/RUN/batch/STAGE/names    the nodes that wait for the next batch, one in each line; "+" marks a newcomer
rallypoint/RUN/batch/STAGE/count    how many they are; the node that makes it 1 writes the batch

The names stay on the list until they are written. So when waiting nodes take over from a writer that is only slow, the
first write that succeeds serves them all.
"""

from __future__ import annotations

import random
import time
from dataclasses import dataclass

from rallypoint.impl.dynamic.client import unavailable_on_error
from rallypoint.impl.dynamic.leader import RUN_KEYS, LeaderClient
from rallypoint.impl.dynamic.wire import is_follower_name
from rallypoint.impl.transport.tcpstore import TcpStore
from rallypoint.model.dynamic import batch
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.store import Swap, View
from rallypoint.model.dynamic.worker import Rules, Worker

POLL_INTERVAL_S = 0.005
NEWCOMER = "+"


@dataclass
class _Entry:
    """A node's entry on a list. It looks at the list's ``count`` again at ``check_at``, in monotonic seconds."""

    list_key: str
    line: str
    listed_at: float
    check_at: float
    count: int = 0
    is_writer: bool = False


class Batcher:
    """Gets one node's entries and departures written together with those of others."""

    def __init__(self, client: LeaderClient, store: TcpStore, run_id: str, rules: Rules) -> None:
        self._client = client
        self._store = store
        self._prefix = f"{RUN_KEYS}{run_id}/batch"
        self._rules = rules
        self._entry: _Entry | None = None

    def submit(self, worker: Worker, deadline: float) -> None:
        """Return when the node has nothing left to ask for in this stage, or at the deadline.

        Raises Unavailable. The next call then keeps the node's place on the list, because the store may only be slow.
        """
        if not batch.may_batch(worker) or self._client.has_pytorch_nodes:
            return
        stage = batch.list_name(self._rules, worker)
        names, count = f"{self._prefix}/{stage}/names", f"{self._prefix}/{stage}/count"
        with unavailable_on_error():
            worker = machine.step(self._rules, worker, self._client.recent_view())
            while self._is_pending(worker, stage) and time.monotonic() < deadline:
                if (entry := self._enlist(worker, names, count)).is_writer:
                    self._collect(worker, count, deadline)
                    # The last writer takes this node's line off the list for a moment, while it clears its own batch.
                    listed = self._store.read_and_delete(names, count) or entry.line.encode()
                    if self._write(worker, stage, _lines(listed), deadline):
                        self._clear_list(names, listed)
                    break
                worker = self._wait_for_writer(worker, entry, count, deadline)
                if self._is_pending(worker, stage):  # The writer may have died.
                    self._entry = None
                    self._store.delete_key(count)
        self._entry = None

    def _enlist(self, worker: Worker, names: str, count: str) -> _Entry:
        """Put this node on the list, unless an earlier call has, and the store has not been lost since."""
        assert worker.seen is not None
        if (entry := self._entry) is not None and entry.list_key == names:
            (text,) = self._store.read_many([names])
            listed = [line.removeprefix(NEWCOMER) for line in _lines(text or b"")]
            if worker.id in listed:
                entry.is_writer |= listed[0] == worker.id
                return entry
        now = time.monotonic()
        mark = "" if worker.id in worker.seen.document.beating else NEWCOMER
        entry = self._entry = _Entry(names, f"{mark}{worker.id}\n", listed_at=now, check_at=now + self._patience())
        entry.count = self._store.append_and_count(names, entry.line, count)
        entry.is_writer = entry.count == 1
        return entry

    def _patience(self) -> float:
        return batch.longest_quiet(self._rules) + random.uniform(1, 2) * self._rules.keep_alive_ttl / 3

    def _is_pending(self, worker: Worker, stage: str) -> bool:
        return batch.may_batch(worker) and batch.list_name(self._rules, worker) == stage

    def _collect(self, worker: Worker, count: str, deadline: float) -> None:
        assert worker.seen is not None
        size, first = 1, worker.seen.document
        seen = first
        opened = grown = now = time.monotonic()
        while now < deadline and not batch.is_due(self._rules, seen, size, now - opened, now - grown):
            time.sleep(POLL_INTERVAL_S)
            seen = self._client.recent_view().document
            if batch.has_stage_passed(first, seen):
                return
            before, size, now = size, self._count(count), time.monotonic()
            grown = grown if size == before else now

    def _count(self, key: str) -> int:
        (text,) = self._store.read_many([key])
        return int(text) if text is not None and text.isdigit() else 0

    def _write(self, worker: Worker, stage: str, listed: list[str], deadline: float) -> bool:
        """Return whether the list is done with. It is not if another writer has served this node, but not all."""
        marked = (line.removeprefix(NEWCOMER) for line in listed if line.startswith(NEWCOMER))
        newcomers = {worker.id, *filter(is_follower_name, marked)}
        view: object = self._client.read_view()  # A write that is refused for old heartbeats would wake all nodes.
        while isinstance(view, View) and not self._client.has_pytorch_nodes:
            now, worker = view.document, machine.step(self._rules, worker, view)
            if worker.seen is None or batch.list_name(self._rules, worker) != stage:
                break
            after = batch.apply_batch(self._rules, now, batch.batch_members(now, newcomers, listed))
            if not batch.may_batch(worker):
                return after == now
            view = self._client.perform(Swap(now, after), deadline)
        return True

    def _clear_list(self, names: str, listed: bytes) -> None:
        """If more names have come since, their writer clears the list."""
        if not self._store.compare_set(names, listed, b"") and (later := self._store.read_and_delete(names, names)):
            self._store.append(names, later)

    def _wait_for_writer(self, worker: Worker, entry: _Entry, count: str, deadline: float) -> Worker:
        """Wait until this node is served, or until its batch is overdue."""
        stage = batch.list_name(self._rules, worker)
        while True:
            until = min(deadline, entry.check_at)
            while self._is_pending(worker, stage) and (view := self._client.wait_for_view(worker.seen, until)):
                worker = machine.step(self._rules, worker, view)
            if self._is_pending(worker, stage):  # The view lags behind while the client pauses between its reads.
                worker = machine.step(self._rules, worker, self._client.current_view())
            if not self._is_pending(worker, stage) or until == deadline:
                return worker
            before, entry.count, now = entry.count, self._count(count), time.monotonic()
            if batch.is_overdue(self._rules, now - entry.listed_at, has_changed=entry.count != before):
                return worker
            entry.check_at = now + self._patience()


def _lines(listed: bytes) -> list[str]:
    return listed.decode(errors="replace").split("\n")
