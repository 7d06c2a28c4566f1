"""The store's keys and requests on etcd's v3 API.

This module imports no torch. Keys and values are bytes in v3, so there is no encoding: ``PREFIX/k/KEY`` holds a value
and ``PREFIX/q/KEY`` a queue.

Each writer has a fence at ``PREFIX/w/...``. A write is a transaction that holds only if the fence is as the writer left
it, and that puts the write's mark there. So a repeated request does nothing if the first one was carried out, and the
fence tells; no history is needed, whatever etcd has compacted. A batch of writes is one such transaction.
"""

from __future__ import annotations

import os
import secrets
import time
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Protocol, TypeAlias

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, OutOfTimeError, sleep_within
from rallypoint.impl.store.keyspace import MAX_KEY_BYTES, KeySpace
from rallypoint.impl.store.retries import choose_pause, retry_with_backoff
from rallypoint.impl.store.running import Deadline, Requests, RunningCall, Slot, run_calls
from rallypoint.impl.transport.etcd3_http import (
    NOT_FOUND,
    Answer,
    Etcd3Http,
    Fields,
    Refusal,
    TooLargeError,
    as_base64,
    prefix_range,
    refusal_error,
)
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.watches import POLL_INTERVAL_S
from rallypoint.model.store import operation as store
from rallypoint.model.store.calls import Call

MAX_BATCH_KEYS = 127  # By default etcd allows 128 operations in a transaction, and the fence is one of them.
MAX_BATCH_BYTES = 1 << 20  # By default it allows 1.5 MiB in a request.
MAX_FAILED_BATCHES = 2  # After so many, a call reads each of its remaining keys alone.
MAX_VALUE_BYTES = 10 << 20  # It advises against a higher limit than this.

_Write: TypeAlias = tuple[str, bytes | None]
"""The name of a key and its new value, or None to delete it."""


class Lifetime(Protocol):
    """The leases that a store's keys have."""

    def choose(self, keys: int) -> int:
        """Return etcd's number of the lease for a write of so many keys."""

    def ensure(self, lease: int, deadline: float) -> None:
        """Make this lease, if need be again. Raises EtcdUnavailable."""


class KeyValue3(KeySpace[Etcd3Http]):
    """A key space on etcd's v3 API. Without a ``lifetime``, its keys never expire."""

    def __init__(self, http: Etcd3Http, prefix: str, lifetime: Lifetime | None = None) -> None:
        super().__init__(http, prefix)
        self.lifetime = lifetime
        self._fences: dict[int, list[tuple[str, int]]] = {}
        """By process: the fences that no call has at this time, and the revision at which each was written last."""

    def names(self, key: bytes) -> tuple[str, ...]:
        self.refuse_if_larger("key", len(key), MAX_KEY_BYTES)
        return (f"{self.root}/k/{_text(key)}",)

    def queue_names(self, key: bytes) -> tuple[str, ...]:
        """Return the name of a queue, for ``read`` and ``update``."""
        self.refuse_if_larger("key", len(key), MAX_KEY_BYTES)
        return (f"{self.root}/q/{_text(key)}",)

    @contextmanager
    def _requests(self, names: tuple[str, ...]) -> Iterator[_Requests]:
        """Lend a fence to the call. If that raises an error, the next write with the fence voids the call's own."""
        idle = self._fences.setdefault(os.getpid(), [])
        try:
            fence = idle.pop()
        except IndexError:
            fence = f"{self.root}/w/{secrets.token_hex(8)}", 0
        requests = _Requests(self, names, *fence)
        try:
            yield requests
        finally:
            idle.append((fence[0], requests.fence))

    def keys_per_round_trip(self, keys: int) -> int:
        return MAX_BATCH_KEYS

    def read_many(self, keys: Sequence[bytes], deadline: Deadline) -> list[Slot]:
        """Read exactly these keys, with one transaction for each batch.

        A full etcd refuses even such a transaction, and its reply can be too large. Single reads still work then, so
        one of them waits for the end of an outage. A deletion leaves no token, so an absent key counts as just written.
        """
        slots, failures = list[Slot](), 0
        with suppress(TooLargeError):
            while len(keys) - len(slots) > 1 and failures < MAX_FAILED_BATCHES:
                names, end = [self.names(key)[0] for key in keys[len(slots) : len(slots) + MAX_BATCH_KEYS]], deadline()
                try:
                    slots += self._read_batch(names, end)
                except EtcdUnavailable as error:
                    failures += 1
                    time.sleep(choose_pause(failures, error, end, may_have_written=False))
                    slots.append(self.read((names[0],), end))
        slots += super().read_many(keys[len(slots) :], deadline)
        return [it._replace(entry=it.entry._replace(token=it.entry.token or it.entry.read_at)) for it in slots]

    def _read_batch(self, names: Sequence[str], deadline: float) -> list[Slot]:
        reads = [{"request_range": {"key": as_base64(name)}} for name in names]
        answer = self.ask("/kv/txn", {"success": reads}, deadline)
        return [_slot(name, part, answer.revision) for name, part in zip(names, answer.parts, strict=True)]

    def write_many(self, calls: Sequence[tuple[bytes, Call]], deadline: Deadline) -> None:
        """Write the keys in their order, with one transaction for each batch."""
        writes = [(self.names(key)[0], call.argument if call.name == "set" else None) for key, call in calls]
        for batch in _batches(writes):
            self._write_batch(batch, deadline)

    def _write_batch(self, batch: Sequence[_Write], deadline: Deadline) -> None:
        """Write a batch in one transaction.

        An etcd whose limits are lower than the default gets the batch in halves.
        """
        try:
            with self._requests((batch[0][0],)) as requests:
                requests.batch = list(dict(batch).items())  # etcd refuses a transaction that has a key twice.
                run_calls([RunningCall(Call("set"), requests, deadline)])
        except TooLargeError:
            if len(batch) == 1:
                raise
            self._write_batch(batch[: len(batch) // 2], deadline)
            self._write_batch(batch[len(batch) // 2 :], deadline)

    def await_change(self, slot: Slot, deadline: float) -> None:
        """Return when the key may differ from ``slot``, at the latest at the deadline. No event is missed.

        Also after ``attempt_timeout`` without one: an etcd that hangs would tell of none.
        """
        try:
            # Etcd looks only ten times a second after a watch that begins in the past. So it begins now, and a read
            # tells what has happened before.
            stream = None if self.http.watches.must_poll() else self.http.watch({"key": as_base64(slot.name)}, deadline)
            if stream is None:
                sleep_within(POLL_INTERVAL_S, deadline)
                return
            with closing(stream):
                end = min(deadline, time.monotonic() + self.http.attempt_timeout)
                # The first line says that the watch has begun.
                if self.read(slot.names, deadline).entry.token == slot.entry.token and len(stream.lines(end)) == 1:
                    stream.lines(end)
        except (EtcdUnavailable, OSError, OutOfTimeError):
            sleep_within(BACKOFF_PAUSES_S[0], deadline)

    def keys(self, deadline: float) -> list[bytes]:
        """Return all keys, in no particular order; queues are not keys."""
        first = f"{self.root}/k/"
        fields = {**prefix_range(first), "keys_only": True}
        answer = retry_with_backoff(lambda _: self.ask("/kv/range", fields, deadline), deadline, writes=False)
        return [found.key[len(first.encode()) :] for found in answer.found]

    def ask(self, path: str, fields: Fields, deadline: float, lease: int = 0) -> Answer:
        """Make one attempt at a request, and make its ``lease`` if etcd misses it. Raises as ``http.call``."""
        while isinstance(answer := self.http.call(path, fields, deadline), Refusal):
            if answer.code != NOT_FOUND or self.lifetime is None:
                raise refusal_error(answer, self.root)
            self.lifetime.ensure(lease, deadline)
        return answer


class _Requests(Requests):
    """The requests of one call on the v3 API."""

    rules = store.Rules(v3=True)

    def __init__(self, space: KeyValue3, names: tuple[str, ...], fence_name: str, fence: int) -> None:
        super().__init__(names)
        self._space, self._fence_name, self.fence = space, fence_name, fence
        self._fence_mark = 0
        self.batch: Sequence[_Write] = ()
        """If there are any, these writes are sent in place of the call's own."""

    def read(self, deadline: float) -> Slot:
        answer = self._space.ask("/kv/range", {"key": as_base64(self.slot.name)}, deadline)
        return _slot(self.slot.name, answer, answer.revision)

    def send(self, request: store.Write | store.Find, deadline: float) -> store.Answer:
        if isinstance(request, store.Find):
            self._transact([], [], request.write.fence, 0, deadline)
            return store.Answer(self.fence if self._fence_mark == request.write.mark else 0, fence=self.fence)
        conditions = [] if request.token is None else [_unchanged(self.slot.name, request.token)]
        writes = self.batch or [(self.slot.name, request.value)]
        self._space.refuse_if_larger("value", max(len(value or b"") for _, value in writes), MAX_VALUE_BYTES)
        has_held = self._transact(conditions, writes, request.fence, request.mark, deadline)
        return store.Answer(self.fence if has_held else 0, fence=self.fence)

    def _transact(
        self, conditions: list[Fields], writes: Sequence[_Write], fence: int, mark: int, deadline: float
    ) -> bool:
        """Make the writes and put the mark into the fence, if the conditions hold and the fence is unchanged."""
        puts = sum(value is not None for _, value in writes)
        lease = 0 if self._space.lifetime is None else self._space.lifetime.choose(puts)
        fields = {
            "compare": [_unchanged(self._fence_name, fence), *conditions],
            "success": [_operation(name, value, lease) for name, value in (*writes, (self._fence_name, b"%x" % mark))],
            "failure": [{"request_range": {"key": as_base64(self._fence_name)}}],
        }
        answer = self._space.ask("/kv/txn", fields, deadline, lease)
        if answer.held:
            self.fence, self._fence_mark = answer.revision, mark
        else:
            found = ((it.modified, int(it.value, 16)) for it in answer.parts[0].found)
            self.fence, self._fence_mark = next(found, (0, 0))
        return answer.held


def _slot(name: str, answer: Answer, revision: int) -> Slot:
    value, modified = (answer.found[0].value, answer.found[0].modified) if answer.found else (None, 0)
    return Slot((name,), name, store.Entry(value, modified, revision))


def _operation(name: str, value: bytes | None, lease: int) -> Fields:
    if value is None:
        return {"request_delete_range": {"key": as_base64(name)}}
    return {"request_put": {"key": as_base64(name), "value": b64encode(value).decode(), "lease": lease}}


def _batches(writes: Sequence[_Write]) -> Iterator[Sequence[_Write]]:
    """Cut the writes into batches that etcd takes by default. A very large value is a batch of its own."""
    start = size = 0
    for index, (name, value) in enumerate(writes):
        added = len(name) + len(value or b"")
        if index - start == MAX_BATCH_KEYS or (size and size + added > MAX_BATCH_BYTES):
            yield writes[start:index]
            start, size = index, 0
        size += added
    if writes:
        yield writes[start:]


def _text(key: bytes) -> str:
    """Convert any key to text, reversibly."""
    return key.decode("utf-8", "surrogateescape")


def _unchanged(name: str, modified: int) -> Fields:
    return {"key": as_base64(name), "target": "MOD", "mod_revision": modified}
