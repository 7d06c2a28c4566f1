"""A key-value space under one prefix of etcd's v3 API, with the methods of ``etcd.kv.KeyValue``.

This module imports no torch. Keys and values are bytes in v3, so there is no encoding: ``PREFIX/k/KEY`` holds a value
and ``PREFIX/q/KEY`` a queue.

Updates take effect once. Each writes a mark in the same transaction, a key of this writer alone at ``PREFIX/w/...``,
and holds only if the mark is as the writer left it. So a repeated request does nothing if the first one was carried
out, and the mark tells; no history is needed, whatever etcd has compacted. Writers at the same time have marks of their
own. A batch of writes is one such update.
"""

from __future__ import annotations

import os
import secrets
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Protocol, TypeAlias

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, OutOfTimeError, sleep_within
from rallypoint.impl.etcd3.client import prefix_range
from rallypoint.impl.transport.etcd3_http import (
    NOT_FOUND,
    Answer,
    Etcd3Http,
    Fields,
    Refusal,
    TooLargeError,
    as_base64,
    refusal_error,
)
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_keyspace import MIN_KEYS_AT_ONCE, KeySpace, Slot, retry_with_backoff
from rallypoint.impl.transport.watches import POLL_INTERVAL_S

MAX_BATCH_KEYS = 127  # By default etcd allows 128 operations in a transaction, and the mark is one of them.
MAX_BATCH_BYTES = 1 << 20  # By default it allows 1.5 MiB in a request.

_Write: TypeAlias = tuple[str, bytes | None]
"""The name of a key and its new value, or None to delete it."""


class Lifetime(Protocol):
    """The lease that a store's keys have: ``ensure`` makes it; ``number`` is etcd's for it."""

    @property
    def number(self) -> int: ...
    def ensure(self, deadline: float) -> None: ...


class KeyValue3(KeySpace[Etcd3Http]):
    """A key space on etcd's v3 API. Without a ``lifetime``, its keys never expire."""

    def __init__(self, http: Etcd3Http, prefix: str, lifetime: Lifetime | None = None) -> None:
        super().__init__(http, prefix)
        self.lifetime = lifetime
        self._marks: dict[int, list[tuple[str, int]]] = {}
        """By process: the marks that no writer has at this time, and the revision at which each was written last."""

    def names(self, key: bytes) -> tuple[str, ...]:
        """Return the name of a key, for the other methods."""
        return (f"{self.root}/k/{_text(key)}",)

    def queue_names(self, key: bytes) -> tuple[str, ...]:
        """Return the name of a queue, for ``read`` and ``update``."""
        return (f"{self.root}/q/{_text(key)}",)

    def read(self, names: tuple[str, ...], deadline: float) -> Slot:
        """Read a key, with one linearizable read."""
        answer, _ = self._retry_until_answered("/kv/range", {"key": as_base64(names[0])}, deadline)
        value, modified = (answer.found[0].value, answer.found[0].modified) if answer.found else (None, 0)
        return Slot(names, names[0], value, modified, answer.revision)

    def read_at_once(self, keys: Sequence[bytes], deadline: float) -> list[bytes | None] | None:
        """Read the range of many keys in one directory. A full etcd can refuse a transaction, even one of reads."""
        if len(keys) < MIN_KEYS_AT_ONCE or len({key.rpartition(b"/")[0] for key in keys}) > 1:
            return None
        first, last = (self.names(key)[0] for key in (min(keys), max(keys)))
        fields = {"key": as_base64(first), "range_end": as_base64(last + "\0")}
        answer, _ = self._retry_until_answered("/kv/range", fields, deadline)
        values = {found.key[len(f"{self.root}/k/".encode()) :]: found.value for found in answer.found}
        return [values.get(key) for key in keys]

    def put(self, names: tuple[str, ...], value: bytes, deadline: float) -> None:
        """Write whatever is there, once: after a lost reply not over what others wrote on top of it."""
        self._overwrite([(names[0], value)], deadline)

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
            self._overwrite(batch, deadline())
        except TooLargeError:
            if len(batch) == 1:
                raise
            self._write_batch(batch[: len(batch) // 2], deadline)
            self._write_batch(batch[len(batch) // 2 :], deadline)

    def _overwrite(self, writes: Sequence[_Write], deadline: float) -> None:
        while not self._write(writes, [], deadline):
            pass  # its mark has gone with the lease

    def _swap(self, slot: Slot, value: bytes | None, deadline: float) -> bool:
        return self._write([(slot.name, value)], [_unchanged(slot.name, slot.modified)], deadline)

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
        answer, _ = self._retry_until_answered("/kv/range", {**prefix_range(first), "keys_only": True}, deadline)
        return [found.key[len(first.encode()) :] for found in answer.found]

    def _write_operation(self, name: str, value: bytes | None) -> Fields:
        if value is None:
            return {"request_delete_range": {"key": as_base64(name)}}
        lease = 0 if self.lifetime is None else self.lifetime.number
        return {"request_put": {"key": as_base64(name), "value": b64encode(value).decode(), "lease": lease}}

    def _write(self, writes: Sequence[_Write], conditions: list[Fields], deadline: float) -> bool:
        """Write exactly once, and return whether the conditions held. After an error the mark is not used again."""
        idle = self._marks.setdefault(os.getpid(), [])
        try:
            mark, before = idle.pop()
        except IndexError:
            mark, before = f"{self.root}/w/{secrets.token_hex(8)}", 0
        fields = {
            "compare": [_unchanged(mark, before), *conditions],
            "success": [self._write_operation(name, value) for name, value in (*writes, (mark, b""))],
            "failure": [{"request_range": {"key": as_base64(mark)}}],
        }
        answer, unsure = self._retry_until_answered("/kv/txn", fields, deadline)
        written = answer.revision if answer.held else next((one.modified for one in answer.parts[0].found), 0)
        idle.append((mark, written))
        return answer.held or (unsure and written > before)

    def _retry_until_answered(self, path: str, fields: Fields, deadline: float) -> tuple[Answer, bool]:
        """Repeat a request until etcd answers it; the answer, and whether an earlier attempt may have been carried out.

        Raises OutOfTimeError at the deadline, or UnusableError.
        """

        def attempt(unsure: bool) -> tuple[Answer, bool]:
            while isinstance(answer := self.http.call(path, fields, deadline), Refusal):
                if answer.code != NOT_FOUND or self.lifetime is None:
                    raise refusal_error(answer, self.root)
                self.lifetime.ensure(deadline)
            return answer, unsure

        return retry_with_backoff(attempt, deadline, writes=path == "/kv/txn")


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
