"""The store's keys and requests on etcd's v2 API.

The wire is upstream's EtcdStore: ``PREFIX/base64(key)`` holds ``base64(value)``. This module imports no torch.

Names. Where base64(key) holds a slash, upstream's name is a path of several segments, without empty ones: the key
``ab?`` (``YWI/``) is at ``PREFIX/YWI``. That name is used unless it cannot be: because two keys would share it
(``////`` would be the directory itself), or because there is a file where a directory is needed. The key is then at
``PREFIX/~`` followed by its base64 with ``-_`` for ``+/`` (no base64 starts with ``~``). Queues, which upstream does
not have, are at ``PREFIX/~q~...``.

Values. A write appends its mark, as 16 characters outside the base64 alphabet, which readers of base64 skip, upstream's
among them. A 17th says that the write is an unconfirmed creation, a ``set`` or a claim. A confirmation has no mark.

Records. ``PREFIX/~c~MARK`` cancels a creation. ``PREFIX/_deleted-HASH`` announces the deletions of the keys with this
hash, and ``PREFIX/_deleting-HASH/concluded`` those without a claim. All three stay as long as the prefix. An intent is
``PREFIX/_deleting-HASH/MARK``. etcd leaves the names that begin with ``_`` out of listings.
"""

from __future__ import annotations

import binascii
import time
import zlib
from base64 import b64decode, b64encode, urlsafe_b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TypeAlias, TypeGuard

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, sleep_within
from rallypoint.impl.store.exactly_once import (
    IF_ABSENT,
    events_below,
    key_history,
    replacing_event,
    retry_until_answered,
)
from rallypoint.impl.store.keyspace import MIN_KEYS_AT_ONCE, HistoryLostError, KeySpace, Requests, Slot
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp, Node, Refusal
from rallypoint.impl.transport.watches import POLL_INTERVAL_S
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.store import ALREADY_EXISTS, COMPARE_FAILED, NOT_A_DIRECTORY, NOT_A_FILE, NOT_FOUND
from rallypoint.model.store import operation as store
from rallypoint.model.store.calls import Call

MARKS = ".,:;!~^*()[]{}<>"  # one for each hexadecimal digit; none is of the base64 alphabet
MARK_LENGTH = 16
_TO_MARKS = str.maketrans("0123456789abcdef", MARKS)
_FROM_MARKS = str.maketrans(MARKS, "0123456789abcdef")
_NO_MARKS = str.maketrans("", "", MARKS)
QUEUE = "~q~"
CANCELLATION = "~c~"
ANNOUNCEMENT = "_deleted-"
INTENTS = "_deleting-"
CONCLUSION = "concluded"
ANNOUNCEMENTS = 1024  # A store has at most this many, however many keys it deletes.
UNCONFIRMED, SET, CLAIM = "0", "1", "2"  # the digits that can follow a mark
CHANGED = frozenset({NOT_FOUND, COMPARE_FAILED, NOT_A_FILE, NOT_A_DIRECTORY, ALREADY_EXISTS})
TOO_LARGE = 210


_Decode: TypeAlias = Callable[[Node], bytes]


class UnreadableError(Exception):
    """A value under the prefix is not base64."""


class KeyValue(KeySpace[EtcdHttp]):
    """A key space on etcd's v2 API."""

    _quiet_slot: Slot | None = None
    """The key of the last wait, if its watch has reported nothing."""
    _has_watch_failed = False
    """One failure may be one lost connection. After several in a row, a wait polls."""

    def names(self, key: bytes) -> tuple[str, ...]:
        """Return the possible names of a key; the first one is always possible."""
        return tuple(f"{self.root}/{name}" for name in _names(key))

    def queue_names(self, key: bytes) -> tuple[str, ...]:
        """Return the name of a queue, for ``read`` and ``update``."""
        return (f"{self.root}/{QUEUE}{urlsafe_b64encode(key).decode()}",)

    def _requests(self, call: Call, names: tuple[str, ...]) -> AbstractContextManager[Requests]:
        return nullcontext(_Requests(self, call, names))

    def read_stored(self, names: tuple[str, ...], decode: _Decode, deadline: float) -> Slot:
        """Read the key as etcd has it, with one attempt at each of its possible names."""
        quiet, slot = self._quiet_slot, self._read_slot(names, decode, deadline)
        if quiet is not None and quiet.names == names:
            self._quiet_slot = None
            if slot.value != quiet.value:
                self.http.check_watch(slot.name, quiet.index + 1, deadline)
        return slot

    def _read_slot(self, names: tuple[str, ...], decode: _Decode, deadline: float) -> Slot:
        first = self.http.call("GET", names[0], {}, deadline)
        if len(names) == 1 or (_is_file(first) and not self._is_void(first.node, deadline)):
            return _slot(names, names[0], first, first.index, decode)
        second = self.http.call("GET", names[1], {}, deadline)
        blocked = isinstance(second, Answer) if not _is_file(second) else False
        if blocked or (isinstance(second, Refusal) and second.code == NOT_A_DIRECTORY):
            return _slot(names, names[0], first, first.index, decode)
        return _slot(names, names[1], second, first.index, decode)

    def _is_void(self, node: Node, deadline: float) -> bool:
        """Is this a late creation? Under the first name of a key, it must not hide the value under the second."""
        mark, kind = _mark_of(node)
        if kind != UNCONFIRMED:
            return False
        record = self.http.call("GET", self.cancellation(mark), {}, deadline)
        return isinstance(record, Answer) and store.is_void(node.modified, record.node.modified)

    def cancellation(self, mark: int) -> str:
        """Return the name of the record that cancels the creation with this mark."""
        return f"{self.root}/{CANCELLATION}{mark:016x}"

    def await_change(self, slot: Slot, deadline: float) -> None:
        """Return when the key may differ from ``slot``, at the latest at the deadline. No event is missed."""
        index = slot.index + 1
        alone = len(slot.names) == 1
        while time.monotonic() < deadline:
            try:
                event = self.http.await_event(slot.name if alone else self.root, index, deadline, recursive=not alone)
                self._has_watch_failed = False
            except EtcdUnavailable:
                sleep_within(POLL_INTERVAL_S if self._has_watch_failed else BACKOFF_PAUSES_S[0], deadline)
                event, self._has_watch_failed = None, True
            self._quiet_slot = slot if event is None else None
            if alone or not isinstance(event, Answer) or event.node.key in slot.names:
                return
            index = event.node.modified + 1

    def keys(self, deadline: float) -> list[bytes]:
        """Return all keys, in no particular order; queues are not keys."""
        return list(self._live_nodes(deadline))

    def remove_older(self, wanted: Callable[[bytes], bool], index: int, deadline: float) -> None:
        """Delete the wanted keys that were last written at or before etcd's ``index``."""
        for node in self._all_nodes(deadline).values():
            if node.modified <= index and (key := self._key_of(node)) is not None and wanted(key):
                retry_until_answered(self.http, "DELETE", node.key, {"prevIndex": str(node.modified)}, deadline)

    def _all_nodes(self, deadline: float) -> dict[str, Node]:
        reply = retry_until_answered(self.http, "GET", self.root, {"recursive": "true"}, deadline).reply
        return {node.key: node for node in _files(reply.node)} if isinstance(reply, Answer) else {}

    def _live_nodes(self, deadline: float) -> dict[bytes, Node]:
        """Return the node of each key whose value is not void. The listing also has the cancellations."""
        nodes = self._all_nodes(deadline)

        def is_void(node: Node) -> bool:
            mark, kind = _mark_of(node)
            record = nodes.get(self.cancellation(mark)) if kind == UNCONFIRMED else None
            return record is not None and store.is_void(node.modified, record.modified)

        return {key: it for it in nodes.values() if (key := self._key_of(it)) is not None and not is_void(it)}

    def _key_of(self, node: Node) -> bytes | None:
        return _key_of(node.key[len(self.root) + 1 :])


class AgentKeyValue(KeyValue):
    """A key space that holds only the small values of our agents, so that reading all of it is cheap."""

    def read_at_once(self, keys: Sequence[bytes], deadline: float) -> list[bytes | None] | None:
        if len(keys) < MIN_KEYS_AT_ONCE:
            return None
        nodes = self._live_nodes(deadline)
        return [_value_of(nodes[key]) if key in nodes else None for key in keys]


class _Requests(Requests):
    """The requests of one call on the v2 API."""

    rules = store.Rules()

    def __init__(self, space: KeyValue, call: Call, names: tuple[str, ...]) -> None:
        super().__init__(names)
        self._space, self._http = space, space.http
        self._decode = _any_value if call.name == "set" else _value_of

    def read(self, deadline: float) -> Slot:
        """A member's own copy is as good as a read through etcd's log, if it has reached the floor."""
        names, floor, self.floor = self.slot.names, self.floor, 0
        if floor and len(names) == 1:
            reply = self._http.call("GET", names[0], {"quorum": "false"}, deadline)
            if _is_file(reply) and reply.index >= floor:
                return _slot(names, names[0], reply, reply.index, self._decode)
        return self._space.read_stored(names, self._decode, deadline)

    def send(self, request: store.Request, deadline: float) -> store.Answer:
        match request:
            case store.Write():
                return store.Answer(self._write(request, deadline))
            case store.Find():
                return store.Answer(self._find(request, deadline))
            case store.Cancel():
                self._put(self._space.cancellation(request.mark), "", IF_ABSENT, deadline)
            case store.ReadCancellation():
                return store.Answer(self._written_at(self._space.cancellation(request.mark), deadline))
            case store.Announce():
                self._put(self._record(ANNOUNCEMENT), "", {}, deadline)
            case store.Conclude():
                self._put(self._record(INTENTS, CONCLUSION), "", {}, deadline)
            case store.Intend(mark, True):
                self._put(self._intent(mark), "", {}, deadline)
            case store.Intend(mark, False):
                self._http.call("DELETE", self._intent(mark), {}, deadline)
            case store.ReadAnnouncement():
                return store.Answer(self._announced_at(request, deadline))
        return store.Answer()

    def _record(self, kind: str, *below: str) -> str:
        key_hash = zlib.crc32(self.slot.names[0].encode()) % ANNOUNCEMENTS
        return "/".join((self._space.root, f"{kind}{key_hash}", *below))

    def _intent(self, mark: int) -> str:
        return self._record(INTENTS, f"{mark:016x}")

    def _announced_at(self, request: store.ReadAnnouncement, deadline: float) -> int:
        listing = self._http.call("GET", self._record(INTENTS), {}, deadline)
        records = {it.key: it.modified for it in listing.node.children} if isinstance(listing, Answer) else {}
        concluded_at = records.pop(self._record(INTENTS, CONCLUSION), 0)
        if records.keys() - {self._intent(request.mark)}:
            return store.INTENDED
        return max(concluded_at, self._written_at(self._record(ANNOUNCEMENT), deadline) if request.with_claims else 0)

    def _text(self, write: store.Write) -> str:
        """Return what etcd stores for a write that is no deletion."""
        text = b64encode(write.value or b"").decode()
        kind = UNCONFIRMED if write.is_unconfirmed else SET if write.is_set else CLAIM if write.is_claim else ""
        return text + f"{write.mark:016x}{kind}".translate(_TO_MARKS) if write.mark else text

    def _write(self, write: store.Write, deadline: float) -> int:
        """Return the index of the write, or 0 if it is refused because the key has changed."""
        condition = {"prevIndex": str(write.token)} if write.token else IF_ABSENT
        if write.value is not None:
            return self._put(self.slot.name, self._text(write), condition, deadline)
        return _index_of(self._http.call("DELETE", self.slot.name, condition, deadline), self.slot.name, 0)

    def _put(self, name: str, text: str, condition: dict[str, str], deadline: float) -> int:
        return _index_of(
            self._http.call("PUT", name, {"value": text, **condition}, deadline), name, len(text.rstrip(MARKS))
        )

    def _written_at(self, name: str, deadline: float) -> int:
        reply = self._http.call("GET", name, {}, deadline)
        return reply.node.modified if isinstance(reply, Answer) else 0

    def _find(self, find: store.Find, deadline: float) -> int:
        """Look for the write in the key's present value, and then in etcd's history."""
        write, name = find.write, self.slot.name
        cancelled_at = 0 if write.token else self._written_at(self._space.cancellation(write.mark), deadline)
        now = self._http.call("GET", name, {}, deadline)
        if isinstance(now, Answer) and self._has_text(now, write):
            return 0 if store.is_void(now.node.modified, cancelled_at) else now.node.modified
        try:
            if write.token:
                return self._find_swap(write, deadline)
            return self._find_creation(write, range(find.since + 1, cancelled_at), deadline)
        except HistoryLostError:
            return store.FORGOTTEN

    def _has_text(self, reply: Answer, write: store.Write) -> bool:
        return write.value is not None and reply.node.value == self._text(write)

    def _find_swap(self, write: store.Write, deadline: float) -> int:
        event = replacing_event(self._http, self.slot.name, write.token or 0, deadline)
        if event is None:
            return 0
        is_own = event.action == "compareAndDelete" if write.value is None else self._has_text(event, write)
        return event.node.modified if is_own else 0

    def _find_creation(self, write: store.Write, indices: range, deadline: float) -> int:
        """Search the events between the call's read and its cancellation.

        Only silence ends the history of an absent key, and that proves nothing if a deletion has been announced since
        the last event. Then the search goes on through the events of the whole store, which end with the cancellation.
        """
        last = indices.start - 1
        for event in key_history(self._http, self.slot.name, last, deadline):
            if (last := event.node.modified) not in indices:
                return 0
            if self._has_text(event, write):
                return last
        announced_at = self._announced_at(store.ReadAnnouncement(write.mark), deadline)
        if announced_at != store.INTENDED and announced_at <= last:
            return 0
        events = events_below(self._http, self._space.root, range(last + 1, indices.stop), deadline)
        return next((event.node.modified for event in events if self._has_text(event, write)), 0)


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
    """Return the key that a name stands for, or None for a queue, a record, or a name of no store."""
    text = name[1:].replace("-", "+").replace("_", "/") if name.startswith("~") else _padded(name)
    try:
        return b64decode(text, validate=True)
    except binascii.Error:
        return None


def _is_file(reply: Answer | Refusal) -> TypeGuard[Answer]:
    return isinstance(reply, Answer) and not reply.node.is_dir


def _slot(names: tuple[str, ...], name: str, reply: Answer | Refusal, index: int, decode: _Decode) -> Slot:
    if isinstance(reply, Refusal):
        if reply.code != NOT_FOUND:
            raise _refused(reply, name)
        return Slot(names, name, None, 0, index)
    if reply.node.value is None:
        raise UnusableError("a directory where a key should be", name, "use another prefix for the store")
    node, (mark, kind) = reply.node, _mark_of(reply.node)
    # The set of PyTorch and of earlier releases replaces the node. If anything else has done so, it was deleted before.
    is_set = kind == SET or (not mark and node.created == node.modified)
    return Slot(names, name, decode(node), node.modified, reply.index, mark, kind == UNCONFIRMED, is_set, kind == CLAIM)


def _mark_of(node: Node) -> tuple[int, str]:
    """Return the mark of a value or 0, and the digit that follows it, if any."""
    tail = (node.value or "")[-MARK_LENGTH - 1 :]
    digits = tail[len(tail.rstrip(MARKS)) :].translate(_FROM_MARKS)
    return int(digits[:MARK_LENGTH] or "0", 16), digits[MARK_LENGTH:]


def _any_value(node: Node) -> bytes:
    """Return the value, or a stand-in if it is corrupt, because ``set`` must be able to repair that."""
    try:
        return _value_of(node)
    except UnreadableError as error:
        return str(error).encode()


def _value_of(node: Node) -> bytes:
    try:
        return b64decode((node.value or "").translate(_NO_MARKS), validate=True)
    except ValueError as error:
        raise UnreadableError(f"the value of {node.key} is not base64: {error}") from error


def _index_of(reply: Answer | Refusal, name: str, size: int) -> int:
    """Return the index of a write, or 0 if it was refused because the key has changed. Raise for any other refusal."""
    if isinstance(reply, Answer):
        return reply.node.modified
    if reply.code == TOO_LARGE:
        todo = "keep values below 10 MB, base64 included"
        raise UnusableError(f"the value is too large for etcd: {size} bytes", name, todo)
    if reply.code not in CHANGED:
        raise _refused(reply, name)
    return 0


def _refused(reply: Refusal, name: str) -> UnusableError:
    return UnusableError(f"etcd refuses: {reply.cause}", name, "use another prefix for the store")


def _files(node: Node) -> Iterator[Node]:
    if not node.is_dir:
        yield node
    for child in node.children:
        yield from _files(child)
