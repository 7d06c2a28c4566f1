"""A client of c10d's TCPStore.

torch's own client has no deadline where the host of its store hangs, blocks all threads while one of them waits, never
connects again, and prints stack traces for each of these. This one speaks the same protocol over a plain socket: every
call ends in time, and the next one after a failure connects anew.
"""

from __future__ import annotations

import os
import select
import socket
import struct
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from enum import IntEnum
from typing import TypeAlias, TypeVar

import torch.distributed as dist
from torch.distributed import DistNetworkError, DistStoreError
from torch.distributed.distributed_c10d import Store

from rallypoint.impl.core.addresses import connect
from rallypoint.impl.core.interruption import wait_on
from rallypoint.impl.transport.latency import Latency

Text: TypeAlias = str | bytes
_T = TypeVar("_T")

VALIDATION_MAGIC = 0x3C85F7CE
REPLY_TIMEOUT_S = 5.0  # seconds for one answer, but for a key that is awaited
MAX_REPLY_BYTES = 64 << 20  # A value can outgrow MAX_VALUE_BYTES by ``append``.
MAX_VALUE_BYTES = 8 << 20  # The server drops the connection for a longer value or key.
MAX_KEY_BYTES = 8 << 10
MAX_PIPELINED_REQUESTS = 256  # They fit into the socket's buffer, even if the server waits to send its replies.
ABSENT = b"\x00absent"  # stands for "no such key"; nobody stores it


class Query(IntEnum):
    """The requests, by the numbers that torch gives them."""

    VALIDATE = 0
    SET = 1
    COMPARE_SET = 2
    ADD = 4
    CHECK = 5
    WAIT = 6
    GETNUMKEYS = 7
    DELETE_KEY = 8
    APPEND = 9
    MULTI_GET = 10
    CANCEL_WAIT = 12
    PING = 13
    QUEUE_PUSH = 14
    QUEUE_POP = 15
    QUEUE_LEN = 16
    LIST_KEYS = 17


ECHO = 0x52414C4C
PING = struct.pack("=BI", Query.PING, ECHO)  # follows the requests that have no answer


QueueEmptyError: type[Exception] = getattr(dist, "QueueEmptyError", DistStoreError)


class NotAStoreError(DistNetworkError):
    """Something answers at the endpoint that is not a TCPStore."""


def _encode_value(value: Text, limit: int = MAX_VALUE_BYTES) -> bytes:
    raw = value.encode() if isinstance(value, str) else bytes(value)
    if len(raw) > limit:
        raise DistStoreError(f"a key or value of {len(raw)} bytes is too long: TCPStore takes {limit} at most")
    return struct.pack("=Q", len(raw)) + raw


def _encode_key(key: Text) -> bytes:
    return _encode_value(b"/" + (key.encode() if isinstance(key, str) else bytes(key)), MAX_KEY_BYTES)


def _encode_keys(keys: Iterable[Text]) -> bytes:
    wanted = [_encode_key(key) for key in keys]
    return struct.pack("=Q", len(wanted)) + b"".join(wanted)


def _encode_request(query: Query, key: Text, rest: bytes = b"") -> bytes:
    """Return a request that is sent behind another one, in the same write."""
    return struct.pack("=B", query) + _encode_key(key) + rest


def _in_chunks(requests: list[bytes]) -> Iterator[list[bytes]]:
    return (requests[at : at + MAX_PIPELINED_REQUESTS] for at in range(0, len(requests), MAX_PIPELINED_REQUESTS))


def _encode_pulse(key: Text) -> bytes:
    return _encode_request(Query.SET, key, _encode_value(b"")) + _encode_request(Query.DELETE_KEY, key)


class _Connection:
    """One connection. ``deadline``, in monotonic seconds, ends whatever it does. Raises OSError, NotAStoreError."""

    def __init__(self, host: str, port: int, timeout: float) -> None:
        self._name = f"{host}:{port}"
        self._socket = connect(host, port, timeout)
        if hasattr(socket, "TCP_USER_TIMEOUT"):  # A busy server's kernel still acknowledges. A lost one does not.
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(2000 * REPLY_TIMEOUT_S))
        self.close = self._socket.close
        self.fileno = self._socket.fileno
        self.deadline = time.monotonic() + timeout
        self.late_since: float | None = None
        self.is_waiting = False
        self._proof = ""
        self._greeted = False
        self.send(Query.VALIDATE, struct.pack("=I", VALIDATION_MAGIC) + PING)

    def is_usable(self, query: Query, patience: float) -> bool:
        """False if the peer has closed this idle connection, or has owed a reply for ``patience`` seconds.

        A SET must fail on a closed connection instead: its caller may not want it in a store that has come back empty.
        So must a PING during a wait, which asks about this very connection.
        """
        if query == Query.PING and self.is_waiting:
            return True
        if self.late_since is not None:
            return time.monotonic() - self.late_since < patience
        if self.is_waiting and self.is_readable(0):  # That is the end of the wait, or of the connection.
            with suppress(OSError):
                self._socket.recv(1)
        self.is_waiting = False
        return query == Query.SET or not self.is_readable(0)

    def is_readable(self, timeout: float) -> bool:
        if (descriptor := self._socket.fileno()) < 0:
            return True
        poller = select.poll()
        poller.register(descriptor, select.POLLIN)
        return bool(wait_on(self._socket, lambda: poller.poll(1000 * timeout)) if timeout else poller.poll(0))

    def catch_up(self) -> None:
        """Read the replies that are still owed, so that the next one belongs to the next request."""
        if not self._greeted:
            try:
                self.pong()
            except ConnectionError as error:  # A proxy does that while nothing listens behind it.
                raise ConnectionAbortedError("the connection was closed before any answer") from error
            self._greeted = True
        elif self.late_since is not None:
            marker, tail = os.urandom(4), b""
            self.send(Query.CANCEL_WAIT, struct.pack("=B", Query.PING) + marker)
            while tail != marker:
                tail = (tail + self._receive_some(1 << 16))[-len(marker) :]
        self.late_since = None

    def require(self, key: str) -> None:
        """Raise ConnectionError unless the store at the other end has had this key."""
        if key != self._proof:
            self.send(Query.CHECK, _encode_keys([key]))
            if self.receive("=B") != 0:
                raise ConnectionError("it no longer holds this node's round")
            self._proof = key

    def send(self, query: Query, body: bytes) -> None:
        self._socket.settimeout(self._seconds_left())
        try:
            self._socket.sendall(struct.pack("=B", query) + body)
        except TimeoutError as error:  # Unlike after a late reply, the connection cannot be used again.
            raise ConnectionError("timed out while sending") from error

    def receive(self, form: str) -> int:
        """A number of this format of ``struct``."""
        return int(struct.unpack(form, self._receive(struct.calcsize(form)))[0])

    def text(self) -> bytes:
        length = self.receive("=Q")
        if length > MAX_REPLY_BYTES:
            raise self._not_a_store_error()
        return self._receive(length)

    def pong(self) -> None:
        """Wait until the store has carried out what was sent before a PING."""
        if self.receive("=I") != ECHO:
            raise self._not_a_store_error()

    def pong_behind_wait(self) -> None:
        """Do the same after a WAIT, and note whether the store still waits. Its end would come before the answer."""
        self.is_waiting = False
        if self._receive(len(PING) - 1) == PING[1:]:
            self.is_waiting = True
        else:
            self._receive(1)

    def _receive(self, length: int) -> bytes:
        parts = []
        while length:
            parts.append(self._receive_some(min(length, 1 << 20)))
            length -= len(parts[-1])
        return b"".join(parts)

    def _receive_some(self, limit: int) -> bytes:
        self._socket.settimeout(self._seconds_left())
        if not (part := wait_on(self._socket, lambda: self._socket.recv(limit))):
            raise ConnectionError("the connection was closed")
        return part

    def _seconds_left(self) -> float:
        return max(0.001, self.deadline - time.monotonic())

    def _not_a_store_error(self) -> NotAStoreError:
        return NotAStoreError(f"what listens at {self._name} does not answer as c10d's TCPStore does")


class TcpStore(Store):
    """torch's Store interface on the TCPStore at ``host``:``port``.

    Connects when it is first asked. Safe for several threads, which ask one after the other: who waits for a key keeps
    the others waiting, so give each of them a store of its own.
    Raises DistNetworkError if the host cannot be reached or does not answer in time (a write may have taken effect),
    NotAStoreError if something else listens there, DistStoreError if a key does not come within the timeout.
    """

    timeout: timedelta  # torch's, set by set_timeout

    def __init__(self, host: str, port: int, timeout: timedelta = timedelta(seconds=60)) -> None:
        super().__init__()
        self.host = host
        self.port = port
        self.set_timeout(timeout)
        self._lock = threading.Lock()
        self._line: _Connection | None = None
        self._pid = os.getpid()
        self.latency = Latency()
        self._last_reply_s = 0.0
        self._clones: list[weakref.ref[TcpStore]] = []
        self.idle_clones: list[TcpStore] = []
        """The connections that the clones of a round's store take turns on."""

    def set(self, key: Text, value: Text) -> None:
        """Write a value, whatever the key held."""
        with self._request(Query.SET, _encode_key(key) + _encode_value(value) + PING) as line:
            line.pong()

    def get(self, key: Text) -> bytes:
        """The value of the key, waiting for it if need be."""
        deadline = time.monotonic() + self.timeout.total_seconds()
        while (value := self.read(key)) is None:
            self.wait([key], timedelta(seconds=max(0.0, deadline - time.monotonic())))
        return value

    def read(self, key: Text) -> bytes | None:
        """The value of the key; None: there is none now."""
        # A comparison wakes those who wait for the key, even if it is absent.
        found = self.compare_set(key, ABSENT, ABSENT) if self.check([key]) else ABSENT
        return None if found == ABSENT else found

    def read_many(self, keys: Iterable[Text]) -> list[bytes | None]:
        """Read several keys with few round trips. Nobody must wait for them: this wakes them, too."""
        values = self._for_each(Query.COMPARE_SET, keys, 2 * _encode_value(ABSENT), _Connection.text)
        return [None if value == ABSENT else value for value in values]

    def read_existing(self, keys: Iterable[Text]) -> list[bytes]:
        """Return the values of keys that are known to be there, with one request."""
        if not (wanted := list(keys)):
            return []
        with self._request(Query.MULTI_GET, _encode_keys(wanted)) as line:
            return [line.text() for _ in wanted]

    def set_and_read(self, key: Text, value: Text, other: Text) -> bytes:
        """Write one key and return the value of another, or b"" if it is absent, in one round trip."""
        body = _encode_key(other) + 2 * _encode_value(b"\0") + _encode_request(Query.SET, key, _encode_value(value))
        with self._request(Query.COMPARE_SET, body) as line:
            return line.text().removeprefix(b"\0")

    def compare_set(
        self,
        key: Text,
        expected_value: Text,
        desired_value: Text,
        *,
        pulse: Text | None = None,
        also_set: tuple[Text, Text] | None = None,
    ) -> bytes:
        """Write ``desired_value`` if the key holds ``expected_value``; absent keys match the empty one.

        Returns what the key holds then; if it is absent, ``expected_value``. The ``pulse`` of another key is sent
        in the same write, and so are the key and value of ``also_set``. Neither depends on the comparison.
        """
        body = _encode_key(key) + _encode_value(expected_value) + _encode_value(desired_value)
        if also_set is not None:
            body += _encode_request(Query.SET, also_set[0], _encode_value(also_set[1]))
        with self._request(Query.COMPARE_SET, body if pulse is None else body + _encode_pulse(pulse)) as line:
            value = line.text()
            if pulse is not None:
                line.receive("=q")
            return value

    def pulse(self, key: Text) -> None:
        """Wake those who wait for the key, and leave it absent."""
        with self._request(Query.PING, PING[1:] + _encode_pulse(key)) as line:
            line.pong()
            line.receive("=q")

    def add(self, key: Text, amount: int) -> int:
        """Add to the decimal number that the key holds (0 if absent) and return the sum."""
        with self._request(Query.ADD, _encode_key(key) + struct.pack("=q", amount)) as line:
            return line.receive("=q")

    def add_to_each(self, keys: Iterable[Text], amount: int) -> None:
        """Add to several keys in one round trip."""
        self._for_each(Query.ADD, keys, struct.pack("=q", amount), lambda line: line.receive("=q"))

    def append(self, key: Text, value: Text) -> None:
        """Append to the value (empty if absent)."""
        with self._request(Query.APPEND, _encode_key(key) + _encode_value(value) + PING) as line:
            line.pong()

    def append_and_count(self, key: Text, value: Text, counter: Text) -> int:
        """Append to one key and add 1 to another, in one round trip. Return the sum."""
        body = _encode_key(key) + _encode_value(value) + _encode_request(Query.ADD, counter, struct.pack("=q", 1))
        with self._request(Query.APPEND, body) as line:
            return line.receive("=q")

    def read_and_delete(self, key: Text, deleted: Text) -> bytes:
        """Return the value of one key, or b"" if it is absent, and delete that or another key, in one round trip."""
        body = _encode_key(key) + 2 * _encode_value(ABSENT) + _encode_request(Query.DELETE_KEY, deleted)
        with self._request(Query.COMPARE_SET, body) as line:
            value, _ = line.text(), line.receive("=q")
        return value.removeprefix(ABSENT)

    def check(self, keys: Iterable[Text]) -> bool:
        """Are all keys there now?"""
        with self._request(Query.CHECK, _encode_keys(keys)) as line:
            return line.receive("=B") == 0

    def wait(self, keys: Iterable[Text], timeout: timedelta | None = None) -> None:
        """Wait until all keys are there."""
        wanted, seconds = list(keys), (self.timeout if timeout is None else timeout).total_seconds()
        with self._request(Query.WAIT, _encode_keys(wanted)) as line:
            allowed, line.deadline = line.deadline, time.monotonic() + seconds
            try:
                come = line.receive("=B") == 0
            except TimeoutError:
                line.deadline = allowed + seconds
                line.send(Query.CANCEL_WAIT, b"")
                if come := line.receive("=B") == 0:  # it has come right now, and then there is a second answer
                    line.receive("=B")
        if not come:
            raise DistStoreError(f"not there after {seconds:g} s: {', '.join(map(str, wanted[:3]))}")

    def start_waiting(self, key: Text) -> bool:
        """Return whether the key is there. If not, the store waits for it until ``has_wait_ended``.

        Until then this object must be asked nothing else.
        """
        with self._request(Query.WAIT, _encode_keys([key]) + PING) as line:
            line.pong_behind_wait()
            return not line.is_waiting

    def is_still_waiting(self) -> bool:
        """Ask the store whether the wait goes on. Unlike ``has_wait_ended``, this misses no end that is on its way."""
        if self.has_wait_ended(0):
            return False
        with self._request(Query.PING, PING[1:]) as line:
            line.pong_behind_wait()
            return line.is_waiting

    def has_wait_ended(self, timeout: float) -> bool:
        """Block for so many seconds at most, without a request. It is true as well if the connection has ended."""
        line = self._line
        return line is None or not line.is_waiting or self._pid != os.getpid() or line.is_readable(timeout)

    def waiting_descriptor(self) -> int | None:
        """Return a descriptor that becomes readable when the wait ends, or None if there is no wait."""
        return self._line.fileno() if self._line is not None and self._line.is_waiting else None

    def delete_keys(self, keys: Iterable[Text]) -> None:
        """Delete several keys in one round trip."""
        self._for_each(Query.DELETE_KEY, keys, b"", lambda line: line.receive("=q"))

    def delete_key(self, key: Text) -> bool:
        """Delete the key. True if it was there."""
        with self._request(Query.DELETE_KEY, _encode_key(key)) as line:
            return line.receive("=q") == 1

    def num_keys(self) -> int:
        with self._request(Query.GETNUMKEYS, b"") as line:
            return line.receive("=q")

    def list_keys(self) -> list[str]:
        """The names of all keys. The store of an older torch does not know this request, and ends the connection."""
        with self._request(Query.LIST_KEYS, b"") as line:
            return [line.text().decode(errors="replace").removeprefix("/") for _ in range(line.receive("=q"))]

    def multi_get(self, keys: Iterable[Text]) -> list[bytes]:
        """The values of several keys, waiting for all of them."""
        wanted = list(keys)
        found = self.read_many(wanted) if len(wanted) > 1 and self.check(wanted) else [None] * len(wanted)
        return [self.get(key) if value is None else value for key, value in zip(wanted, found, strict=True)]

    def multi_set(self, keys: Iterable[Text], values: Iterable[Text]) -> None:
        """Write several keys in their order, with few round trips."""
        pairs = [_encode_request(Query.SET, key, _encode_value(value)) for key, value in zip(keys, values, strict=True)]
        for requests in _in_chunks(pairs):
            with self._request(Query.SET, b"".join(requests)[1:] + PING) as line:
                line.pong()

    def queue_push(self, key: Text, value: Text) -> None:
        """Add a value to the end of a queue. The store of a torch without queues ends the connection."""
        with self._request(Query.QUEUE_PUSH, _encode_key(key) + _encode_value(value) + PING) as line:
            line.pong()

    def queue_pop(self, key: Text, block: bool = True) -> bytes:
        """Remove and return the first value of a queue. Without ``block``, an empty one raises QueueEmptyError."""
        return self.pop_waiting(key, (lambda left: self.wait([key], left)) if block else None)

    def pop_waiting(self, key: Text, wait: Callable[[timedelta], None] | None) -> bytes:
        """Do the same, and call ``wait`` with the time that is left whenever the queue is empty."""
        deadline = time.monotonic() + self.timeout.total_seconds()
        while True:
            with self._request(Query.QUEUE_POP, _encode_key(key)) as line:
                if line.receive("=q"):
                    return line.text()
            if wait is None:
                raise QueueEmptyError(f"the queue {key!r} is empty")
            if (left := deadline - time.monotonic()) <= 0:
                raise DistStoreError(f"the queue {key!r} is still empty after {self.timeout.total_seconds():g} s")
            wait(timedelta(seconds=left))

    def queue_len(self, key: Text) -> int:
        with self._request(Query.QUEUE_LEN, _encode_key(key)) as line:
            return line.receive("=q")

    def clone(self) -> TcpStore:
        """Return a store on the same keys, with its own connection."""
        clone = TcpStore(self.host, self.port, self.timeout)
        self._clones.append(weakref.ref(clone))
        return clone

    def has_extended_api(self) -> bool:
        return True

    # torch's C++ side asks a Python store for these two by their C++ names.
    deleteKey = delete_key  # noqa: N815
    getNumKeys = num_keys  # noqa: N815

    def close(self) -> None:
        """End the connection; the next call opens another."""
        if self._line is not None:
            self._line.close()
        self._line = None

    def disconnect(self) -> None:
        """End its connection and those of its clones, except for any that a thread is using."""
        for store in (self, *(clone() for clone in self._clones)):
            if store is not None and store._lock.acquire(blocking=False):
                store.close()
                store._lock.release()

    def _for_each(
        self, query: Query, keys: Iterable[Text], rest: bytes, reply: Callable[[_Connection], _T]
    ) -> list[_T]:
        replies = []
        for requests in _in_chunks([_encode_request(query, key, rest) for key in keys]):
            with self._request(query, b"".join(requests)[1:]) as line:
                replies += [reply(line) for _ in requests]
        return replies

    def _note_reply(self, seconds: float) -> None:
        """One late reply may come from a pause or a lost packet. Only two in a row show a slow store."""
        self.latency.note_reply(min(seconds, self._last_reply_s))
        self._last_reply_s = seconds

    @contextmanager
    def _request(self, query: Query, body: bytes, proof: str = "") -> Iterator[_Connection]:
        """Send a request, whose reply is to be read inside the block. With a ``proof``, the store must have that key.

        A late reply does not end the connection: the server looks up the name of every new client and serves nobody
        meanwhile, so with a slow name server, connecting again would make all replies late forever.
        """
        if self._pid != os.getpid():  # a fork would read its parent's answers
            self._pid, self._lock = os.getpid(), threading.Lock()
            self.close()
        with self._lock:
            timeout = min(REPLY_TIMEOUT_S, self.timeout.total_seconds())
            try:
                if self._line is None or not self._line.is_usable(query, self.timeout.total_seconds()):
                    self.close()
                    self._line = _Connection(self.host, self.port, timeout)
                self._line.deadline = time.monotonic() + timeout
                self._line.catch_up()
                if proof:
                    self._line.require(proof)
                sent_at = time.monotonic()
                self._line.send(query, body)
                yield self._line
                if query is not Query.WAIT:
                    self._note_reply(time.monotonic() - sent_at)
            except OSError as error:
                if self._line is not None and isinstance(error, TimeoutError) and error.errno is None:
                    self._line.late_since = self._line.late_since or time.monotonic() - timeout
                    silence = f"has not answered for {time.monotonic() - self._line.late_since:.0f} s"
                    raise DistNetworkError(f"the store at {self.host}:{self.port} {silence}") from error
                self.close()
                raise DistNetworkError(f"the store at {self.host}:{self.port} cannot be reached: {error}") from error
            except BaseException:  # Ctrl-C, too
                self.close()
                raise


class CheckedTcpStore(TcpStore):
    """Uses the connection of ``store``, but sends nothing to a server that lacks the key ``proof``.

    A ``TcpStore`` connects anew without a word, so its caller could read and write in a store that has come back empty.
    """

    def __init__(self, store: TcpStore, proof: str) -> None:
        super().__init__(store.host, store.port, store.timeout)
        self._shared = store
        self._proof = proof

    @contextmanager
    def _request(self, query: Query, body: bytes, proof: str = "") -> Iterator[_Connection]:
        with self._shared._request(query, body, self._proof) as line:
            yield line

    def clone(self) -> TcpStore:
        """Return a store on the same keys, whose waits hold up no other store."""
        clone = _Clone(self._shared, self._proof)
        clone.set_timeout(self.timeout)
        _pinned.append(clone)
        return clone


class _Clone(CheckedTcpStore):
    """Borrows a connection for each request, because it is never freed."""

    @contextmanager
    def _request(self, query: Query, body: bytes, proof: str = "") -> Iterator[_Connection]:
        try:
            borrowed = self._shared.idle_clones.pop()
        except IndexError:
            borrowed = self._shared.clone()
        try:
            with borrowed._request(query, body, self._proof) as line:
                yield line
        finally:
            self._shared.idle_clones.append(borrowed)


_pinned: list[TcpStore] = []
"""All clones. A process group holds only the C++ half of one, for nobody knows how long."""
