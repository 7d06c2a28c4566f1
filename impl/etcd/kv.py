"""A key-value space under one directory of etcd: names, values, waiting, and updates that take effect once.

The wire is upstream's EtcdStore: ``PREFIX/base64(key)`` holds ``base64(value)``. This module imports no torch.

Names. Where base64(key) holds a slash, upstream's name is a path of several segments, without empty ones: the key
``ab?`` (``YWI/``) is at ``PREFIX/YWI``. That name is used unless it cannot be: because two keys would share it
(``////`` would be the directory itself), or because there is a file where a directory is needed. The key is then at
``PREFIX/~`` followed by its base64 with ``-_`` for ``+/`` (no base64 starts with ``~``). Queues, which upstream does
not have, are at ``PREFIX/~q~...``.

Values. An update (add, append, compare-and-set) appends a mark of 16 characters outside the base64 alphabet, so that
its author can tell it from the update of another. Readers of base64 skip them, upstream's among them.
"""

from __future__ import annotations

import binascii
import os
import time
from base64 import b64decode, b64encode, urlsafe_b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, sleep_within
from rallypoint.impl.etcd.exactly_once import (
    HistoryLostError,
    delete_once,
    find_value,
    retry_until_answered,
    write_once,
)
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp, Node, Refusal
from rallypoint.impl.transport.etcd_keyspace import MIN_KEYS_AT_ONCE, KeySpace, Slot
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.store import ALREADY_EXISTS, COMPARE_FAILED, NOT_A_DIRECTORY, NOT_A_FILE, NOT_FOUND

MARKS = ".,:;!~^*()[]{}<>"  # one for each hexadecimal digit; none is of the base64 alphabet
_TO_MARKS = str.maketrans("0123456789abcdef", MARKS)
_NO_MARKS = str.maketrans("", "", MARKS)
QUEUE = "~q~"
CHANGED = frozenset({NOT_FOUND, COMPARE_FAILED, NOT_A_FILE, NOT_A_DIRECTORY, ALREADY_EXISTS})
TOO_LARGE = 210


class UnreadableError(Exception):
    """A value under the prefix is not base64."""


class KeyValue(KeySpace[EtcdHttp]):
    """A key space on etcd's v2 API."""

    _quiet_slot: Slot | None = None
    """The key of the last wait, if its watch has reported nothing."""

    def names(self, key: bytes) -> tuple[str, ...]:
        """Return the possible names of a key; the first one is always possible."""
        return tuple(f"{self.root}/{name}" for name in _names(key))

    def queue_names(self, key: bytes) -> tuple[str, ...]:
        """Return the name of a queue, for ``read`` and ``update``."""
        return (f"{self.root}/{QUEUE}{urlsafe_b64encode(key).decode()}",)

    def read(self, names: tuple[str, ...], deadline: float) -> Slot:
        """Read this key alone, with one linearizable read, or two if it has two possible names."""
        quiet, slot = self._quiet_slot, self._read_slot(names, deadline)
        if quiet is not None and quiet.names == names:
            self._quiet_slot = None
            if slot.value != quiet.value:
                self.http.check_watch(slot.name, quiet.index + 1, deadline)
        return slot

    def _read_slot(self, names: tuple[str, ...], deadline: float) -> Slot:
        first = retry_until_answered(self.http, "GET", names[0], {}, deadline).reply
        if _is_file(first) or len(names) == 1:
            return _slot(names, names[0], first, first.index)
        second = retry_until_answered(self.http, "GET", names[1], {}, deadline).reply
        blocked = isinstance(second, Answer) if not _is_file(second) else False
        if blocked or (isinstance(second, Refusal) and second.code == NOT_A_DIRECTORY):
            return _slot(names, names[0], first, first.index)
        return _slot(names, names[1], second, first.index)

    def put(self, names: tuple[str, ...], value: bytes, deadline: float) -> None:
        """Write whatever is there. After a lost reply it does not overwrite what others wrote on top of it."""
        self._put(names, value, 0, deadline)

    def write_in_batches(self, values: Mapping[bytes, bytes | None], deadline: Callable[[], float]) -> bool:
        """Write the values one by one, because the v2 API has no transactions.

        Each write tells etcd's index, which saves the next one a read.
        """
        since = 0
        for key, value in values.items():
            if value is None:
                self.remove(self.names(key), deadline())
            else:
                since = self._put(self.names(key), value, since, deadline())
        return True

    def _put(self, names: tuple[str, ...], value: bytes, since: int, deadline: float) -> int:
        """Write a value, and return the index of that write.

        After a lost message, a write of this value after the index ``since`` counts as ours. So that index must not be
        older than the store's call, or an earlier write of another client would count. If it is 0, a read tells it.
        """
        text = b64encode(value).decode()
        name = names[0] if len(names) == 1 else self.read(names, deadline).name
        since = since or retry_until_answered(self.http, "GET", name, {}, deadline).reply.index

        def settled() -> Answer | None:
            try:
                return find_value(self.http, name, text, since, deadline)
            except HistoryLostError:
                return None  # written once more: a plain write promises no more than to be there at the end

        reply = retry_until_answered(self.http, "PUT", name, {"value": text}, deadline, settled=settled).reply
        if isinstance(reply, Refusal):
            _check_refusal(reply, name, len(text))
            if name == names[0]:  # There is no other name to try, so the prefix itself must be taken by a key.
                raise _refused(reply, name)
            return self._put(names, value, since, deadline)
        return reply.node.modified

    def _swap(self, slot: Slot, value: bytes | None, deadline: float) -> bool:
        """Write or delete the key unless it has changed since it was read, and return whether that was done.

        Raises HistoryLostError if a reply was lost and, more than 1000 events later, nobody can tell its effect.
        """
        if value is None:
            return delete_once(self.http, slot.name, slot.modified, deadline)
        text = b64encode(value).decode() + os.urandom(8).hex().translate(_TO_MARKS)
        reply = write_once(self.http, slot.name, {"value": text}, (slot.modified, slot.index), deadline)
        if isinstance(reply, Refusal):
            _check_refusal(reply, slot.name, len(text))
        return isinstance(reply, Answer)

    def await_change(self, slot: Slot, deadline: float) -> None:
        """Return when the key may differ from ``slot``, at the latest at the deadline. No event is missed."""
        index = slot.index + 1
        alone = len(slot.names) == 1
        while time.monotonic() < deadline:
            try:
                event = self.http.await_event(slot.name if alone else self.root, index, deadline, recursive=not alone)
            except EtcdUnavailable:
                sleep_within(BACKOFF_PAUSES_S[0], deadline)
                event = None
            self._quiet_slot = slot if event is None else None
            if alone or not isinstance(event, Answer) or event.node.key in slot.names:
                return
            index = event.node.modified + 1

    def keys(self, deadline: float) -> list[bytes]:
        """Return all keys, in no particular order; queues are not keys."""
        return [key for key, _ in self._all(deadline)]

    def remove_older(self, wanted: Callable[[bytes], bool], index: int, deadline: float) -> None:
        """Delete the wanted keys that were last written at or before etcd's ``index``."""
        for key, node in self._all(deadline):
            if wanted(key) and node.modified <= index:
                delete_once(self.http, node.key, node.modified, deadline)

    def _all(self, deadline: float) -> Iterator[tuple[bytes, Node]]:
        reply = retry_until_answered(self.http, "GET", self.root, {"recursive": "true"}, deadline).reply
        for node in _files(reply.node) if isinstance(reply, Answer) else ():
            key = _key_of(node.key[len(self.root) + 1 :])
            if key is not None:
                yield key, node


class AgentKeyValue(KeyValue):
    """A key space that holds only the small values of our agents, so that reading all of it is cheap."""

    def read_at_once(self, keys: Sequence[bytes], deadline: float) -> list[bytes | None] | None:
        if len(keys) < MIN_KEYS_AT_ONCE:
            return None
        nodes = dict(self._all(deadline))
        return [_value_of(nodes[key]) if key in nodes else None for key in keys]


def _names(key: bytes) -> tuple[str, ...]:
    text = b64encode(key).decode()
    if text and "/" not in text:
        return (text,)
    escaped = "~" + urlsafe_b64encode(key).decode()
    path = "/".join(segment for segment in text.split("/") if segment)
    return (escaped, path) if path and _padded(path) == text else (escaped,)


def _padded(path: str) -> str:
    """Return the only base64 text that gives this path, by restoring the slashes that were lost at its end."""
    return path + "/" * (-len(path) % 4)


def _key_of(name: str) -> bytes | None:
    """Return the key that a name stands for, or None for a queue or a name that no store has written."""
    text = name[1:].replace("-", "+").replace("_", "/") if name.startswith("~") else _padded(name)
    try:
        return b64decode(text, validate=True)
    except binascii.Error:
        return None


def _is_file(reply: Answer | Refusal) -> bool:
    return isinstance(reply, Answer) and not reply.node.is_dir


def _slot(names: tuple[str, ...], name: str, reply: Answer | Refusal, index: int) -> Slot:
    if isinstance(reply, Refusal):
        if reply.code != NOT_FOUND:
            raise _refused(reply, name)
        return Slot(names, name, None, 0, index)
    if reply.node.value is None:
        raise UnusableError("a directory where a key should be", name, "use another prefix for the store")
    return Slot(names, name, _value_of(reply.node), reply.node.modified, reply.index)


def _value_of(node: Node) -> bytes:
    try:
        return b64decode((node.value or "").translate(_NO_MARKS), validate=True)
    except binascii.Error as error:
        raise UnreadableError(f"the value of {node.key} is not base64: {error}") from error


def _check_refusal(reply: Refusal, name: str, size: int) -> None:
    """Raise UnusableError unless the refusal of a write only says that the key has changed. ``size``: of the value."""
    if reply.code == TOO_LARGE:
        todo = "keep values below 10 MB, base64 included"
        raise UnusableError(f"the value is too large for etcd: {size} bytes", name, todo)
    if reply.code not in CHANGED:
        raise _refused(reply, name)


def _refused(reply: Refusal, name: str) -> UnusableError:
    return UnusableError(f"etcd refuses: {reply.cause}", name, "use another prefix for the store")


def _files(node: Node) -> Iterator[Node]:
    if not node.is_dir:
        yield node
    for child in node.children:
        yield from _files(child)
