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
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Protocol, TypeAlias

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, OutOfTimeError, sleep_within
from rallypoint.impl.store.keyspace import MIN_KEYS_AT_ONCE, KeySpace, Requests, Slot, retry_with_backoff, run_call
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
        """Return the name of a key, for the other methods."""
        return (f"{self.root}/k/{_text(key)}",)

    def queue_names(self, key: bytes) -> tuple[str, ...]:
        """Return the name of a queue, for ``read`` and ``update``."""
        return (f"{self.root}/q/{_text(key)}",)

    @contextmanager
    def _requests(self, call: Call, names: tuple[str, ...]) -> Iterator[_Requests]:
        """Lend a fence to the call. If that raises an error, the next write with the fence cancels the call's own."""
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

    def read_at_once(self, keys: Sequence[bytes], deadline: float) -> list[bytes | None] | None:
        """Read the range of many keys in one directory. A full etcd can refuse a transaction, even one of reads."""
        if len(keys) < MIN_KEYS_AT_ONCE or len({key.rpartition(b"/")[0] for key in keys}) > 1:
            return None
        first, last = (self.names(key)[0] for key in (min(keys), max(keys)))
        fields = {"key": as_base64(first), "range_end": as_base64(last + "\0")}
        answer = self._range(fields, deadline)
        values = {found.key[len(f"{self.root}/k/".encode()) :]: found.value for found in answer.found}
        return [values.get(key) for key in keys]

    def write_in_batches(self, values: Mapping[bytes, bytes | None], deadline: Callable[[], float]) -> bool:
        """Write the values with one transaction for each batch. If they are too few, write none and return False."""
        if len(values) < MIN_KEYS_AT_ONCE:
            return False
        for batch in _batches([(self.names(key)[0], value) for key, value in values.items()]):
            self._write_batch(batch, deadline)
        return True

    def _write_batch(self, batch: Sequence[_Write], deadline: Callable[[], float]) -> None:
        """Write a batch in one transaction.

        An etcd whose limits are lower than the default gets the batch in halves.
        """
        try:
            call = Call("set")
            with self._requests(call, (batch[0][0],)) as requests:
                requests.batch = batch
                run_call(call, requests, deadline())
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
                if self.read(slot.names, deadline).modified == slot.modified and len(stream.lines(end)) == 1:
                    stream.lines(end)
        except (EtcdUnavailable, OSError, OutOfTimeError):
            sleep_within(BACKOFF_PAUSES_S[0], deadline)

    def keys(self, deadline: float) -> list[bytes]:
        """Return all keys, in no particular order; queues are not keys."""
        first = f"{self.root}/k/"
        answer = self._range({**prefix_range(first), "keys_only": True}, deadline)
        return [found.key[len(first.encode()) :] for found in answer.found]

    def ask(self, path: str, fields: Fields, deadline: float, lease: int = 0) -> Answer:
        """Make one attempt at a request, and make its ``lease`` if etcd misses it. Raises as ``http.call``."""
        while isinstance(answer := self.http.call(path, fields, deadline), Refusal):
            if answer.code != NOT_FOUND or self.lifetime is None:
                raise refusal_error(answer, self.root)
            self.lifetime.ensure(lease, deadline)
        return answer

    def _range(self, fields: Fields, deadline: float) -> Answer:
        return retry_with_backoff(lambda _: self.ask("/kv/range", fields, deadline), deadline, writes=False)


class _Requests(Requests):
    """The requests of one call on the v3 API."""

    rules = store.Rules(v3=True)

    def __init__(self, space: KeyValue3, names: tuple[str, ...], fence_name: str, fence: int) -> None:
        super().__init__(names)
        self._space, self._fence_name, self.fence = space, fence_name, fence
        self._fence_mark = b""
        self.batch: Sequence[_Write] = ()
        """If there are any, these writes are sent in place of the call's own."""

    def read(self, deadline: float) -> Slot:
        answer = self._space.ask("/kv/range", {"key": as_base64(self.slot.name)}, deadline)
        value, modified = (answer.found[0].value, answer.found[0].modified) if answer.found else (None, 0)
        return Slot(self.slot.names, self.slot.name, value, modified, answer.revision)

    def send(self, request: store.Request, deadline: float) -> store.Answer:
        if isinstance(request, store.Find):  # It follows a refusal or a cancellation, whose reply has told the fence.
            return store.Answer(self.fence if self._fence_mark == b"%x" % request.write.mark else 0)
        if isinstance(request, store.Cancel):
            return self._transact([], [], request.fence, 0, deadline)
        assert isinstance(request, store.Write)
        conditions = [] if request.token is None else [_unchanged(self.slot.name, request.token)]
        writes = self.batch or [(self.slot.name, request.value)]
        return self._transact(conditions, writes, request.fence, request.mark, deadline)

    def _transact(
        self, conditions: list[Fields], writes: Sequence[_Write], fence: int, mark: int, deadline: float
    ) -> store.Answer:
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
            self.fence, self._fence_mark = answer.revision, b"%x" % mark
        else:
            self.fence, self._fence_mark = next(((it.modified, it.value) for it in answer.parts[0].found), (0, b""))
        return store.Answer(answer.revision if answer.held else 0, fence=self.fence)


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
    yield writes[start:]


def _text(key: bytes) -> str:
    """Convert any key to text, reversibly."""
    return key.decode("utf-8", "surrogateescape")


def _unchanged(name: str, modified: int) -> Fields:
    return {"key": as_base64(name), "target": "MOD", "mod_revision": modified}
