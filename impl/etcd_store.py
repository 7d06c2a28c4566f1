"""``torch.distributed.Store`` on etcd: drop-in for ``torch.distributed.elastic.rendezvous.etcd_store``.

It has the keys and values of upstream's store in etcd (``store/v2_format.py``), the whole of torch's Store interface,
and one read per ``get`` instead of a listing of the directory (defect S-I). ``model/store`` chooses each request.
``rallypoint tlc store-late-write`` checks for two clients that each call takes effect once.

On the v2 API, a call whose message was lost can be *in doubt*, and then raises ``DistStoreError``. That happens if
another client changes the key during the call, and etcd's history cannot tell what has happened, because etcd has had
more than 1,000 events. ``rallypoint explore store-in-doubt`` prints such a run. If a proxy lets no watch through, the
call cannot read that history, and times out.

On the v2 API, a deleted key leaves a tombstone for two hours, so that a late request cannot create it again. This
assumes that no request is delayed for more than one hour, and a call repeats a creation for at most one hour. PyTorch's
store takes a tombstone for a key that it cannot decode (``store-pytorch-finds-tombstone``).
"""

from __future__ import annotations

import datetime
import operator
import random
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, SupportsIndex, TypeAlias

import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

from rallypoint.impl.core.errors import AbortCheck
from rallypoint.impl.core.retry import OutOfTimeError
from rallypoint.impl.store.retries import HistoryLostError
from rallypoint.impl.store.running import Deadline, Slot, UnreadableError
from rallypoint.impl.store.v2 import KeyValue
from rallypoint.impl.store.v3 import KeyValue3
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_endpoints import Endpoints
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.impl.transport.latency import MAX_SLACK_S
from rallypoint.impl.transport.pytorch_errors import UnencodableTextError, also, pytorch_errors
from rallypoint.model.errors import UnusableError
from rallypoint.model.store.calls import INT64, Call
from rallypoint.model.store.operation import find_outdated

if TYPE_CHECKING:
    import etcd

Text: TypeAlias = str | bytes | bytearray
_Reader: TypeAlias = Callable[[list[bytes], Deadline], list[Slot]]

ABORT_CHECK_INTERVAL_S = 1.0  # seconds between two questions whether a wait is in vain
MIN_REQUEST_TIMEOUT_S = 0.5  # seconds that a request may take even if the store's timeout is shorter

# torch's PrefixStore keeps the C++ half of a store, but not the Python half that does the work: without this, the
# expression PrefixStore("p", EtcdStore(...)) is a store whose every call fails an internal assertion (defect S-J).
# Nobody can tell when the C++ half is given up, so a store stays until its process ends: 1 kB, and its connections
# unless it was made of an EtcdHttp or by clone(). Its owner can end that with ``unpin``.
_kept_for_torch: dict[int, EtcdStore] = {}

_QueueEmptyError: type[Exception] = getattr(dist, "QueueEmptyError", dist.DistStoreError)


class StoreTimeoutError(dist.DistStoreError, LookupError):
    """Not done within the timeout. Other stores raise DistStoreError here, upstream's EtcdStore LookupError."""


class _Wait:
    """One wait: how long it was to take, and when it ends. A request has time for its reply even when it is over."""

    def __init__(self, seconds: float, http: Endpoints) -> None:
        self._http = http
        self.seconds = seconds
        self.end = time.monotonic() + seconds

    def deadline(self) -> float:
        """Return when the next requests must end. All of them together get the slack for a slow etcd only once."""
        now = time.monotonic()
        extended = min(now + self._http.slack, self.end + MAX_SLACK_S)
        return max(self.end, max(now, extended) + MIN_REQUEST_TIMEOUT_S)


def cas_delay() -> None:
    """Sleep up to 0.1 s, as upstream does between two compare-and-swaps. Our own store does not need it."""
    time.sleep(random.uniform(0, 0.1))


class EtcdStore(Store):
    """A ``torch.distributed.Store`` that keeps its keys in etcd.

    Keys and values are str, bytes or bytearray. Each call takes effect once, between its start and its return, even if
    a message is lost or late. A call for several keys is one call for each of them. ``check`` and ``wait`` do not see
    queues, and a ``PrefixStore`` forwards neither the queues nor ``list_keys``. On the v2 API, ``check`` and ``wait``
    also read the values of their keys, because that API has no other way. A read of several keys lists the whole store
    there, unless an earlier listing has shown that reading each key is faster.

    A write is repeated until no other client comes between it and its read, so faster clients can make it time out. A
    ``set`` cannot be starved: on the v2 API, it writes without a condition after four refusals. If that write gets no
    reply, the call raises ``DistStoreError``, and the write may still replace a later value.

    All methods can raise the errors below. Each is also an instance of the class that PyTorch's store raises.

    Args:
        etcd_client: An ``etcd.Client``, whose address, certificates and user are taken, or an ``EtcdHttp``. An
            ``Etcd3Http`` selects the v3 API, whose keys v2 clients do not see. The key space of another store is
            accepted, too.
        etcd_store_prefix: The folder of the keys, with or without slashes at its ends (defect S-A).
        timeout: How long a call may take. None means torch's 300 s. While etcd is slow, a call gets up to 20 s more.

    Raises:
        StoreTimeoutError: The call has timed out. This is a ``DistStoreError`` and a ``LookupError``.
        DistNetworkError: etcd lacks the API, TLS has failed, the user was refused, or a key or value is too large.
        DistStoreError: A stored value is not base64, or it is unknown whether a write has taken effect.
        TypeError: A key or a value has another type.
        ValueError: ``add`` has found a value that is not a number.
    """

    timeout: datetime.timedelta  # torch's, set by set_timeout
    should_abort = AbortCheck()

    @pytorch_errors()
    def __init__(
        self,
        etcd_client: etcd.Client | EtcdHttp | Etcd3Http | KeyValue | KeyValue3,
        etcd_store_prefix: str,
        timeout: datetime.timedelta | None = None,
    ) -> None:
        super().__init__()
        self.client: Any = etcd_client
        self._kv = _key_space(etcd_client, etcd_store_prefix)
        self.prefix = self._kv.root + "/"
        if timeout is not None:
            self.set_timeout(timeout)
        _kept_for_torch[id(self)] = self

    def unpin(self) -> None:
        """Let this store be freed with its last reference in Python. A PrefixStore around it is no such reference.

        Without this call, a store stays until its process ends. torchrun's agent keeps no store of an earlier round.
        """
        _kept_for_torch.pop(id(self), None)

    @pytorch_errors()
    def set(self, key: Text, value: Text) -> None:
        """Write a value, whatever the key held."""
        self._run(key, Call("set", _bytes(value)))

    @pytorch_errors()
    def get(self, key: Text) -> bytes:
        """Wait until the key exists, and return its value."""
        return self._wait_for_values("get", [key], self._seconds())[0]

    @pytorch_errors()
    def add(self, key: Text, num: SupportsIndex) -> int:
        """Add to the decimal number that the key holds (0 if absent) and return the sum, as a signed 64-bit number."""
        if isinstance(num, str):
            _bytes(num)  # PyTorch's store fails here first, with another error.
        amount = operator.index(num)
        if not -INT64 <= amount < INT64:
            raise TypeError(f"the amount to add must be a 64-bit integer, not {num!r}")
        return int(self._run(key, Call("add", b"%d" % amount)))

    @pytorch_errors()
    def append(self, key: Text, value: Text) -> None:
        """Append to the value (empty if absent)."""
        self._run(key, Call("append", _bytes(value)))

    @pytorch_errors()
    def compare_set(self, key: Text, expected_value: Text, desired_value: Text) -> bytes:
        """Write a value if the key holds the expected one.

        Args:
            key: The key to write.
            expected_value: The value to replace. An absent key matches the empty value.
            desired_value: The new value.

        Returns:
            The key's value afterwards, or ``expected_value`` if the key is still absent.
        """
        expected, desired = _bytes(expected_value), _bytes(desired_value)
        return bytes(self._run(key, Call("compare_set", desired, expected)))

    @pytorch_errors()
    def wait(self, keys: Iterable[Text], override_timeout: datetime.timedelta | None = None) -> None:
        """Wait until all keys exist.

        Args:
            keys: The keys to wait for.
            override_timeout: How long to wait, in place of the store's timeout.
        """
        if not isinstance(override_timeout, datetime.timedelta | None):
            raise TypeError(f"a timeout must be a timedelta, not {override_timeout!r}")
        seconds = self._seconds() if override_timeout is None else override_timeout.total_seconds()
        self._wait_for_values("wait", keys, seconds)

    @pytorch_errors()
    def check(self, keys: Iterable[Text]) -> bool:
        """Return whether all keys exist, without waiting for them."""
        wanted = _as_key_list(keys)
        with self._translated_errors("check", *wanted):
            deadline, size = self._deadline(), self._kv.keys_per_round_trip(len(wanted))
            batches = (wanted[start : start + size] for start in range(0, len(wanted), size))
            reads = (self._read_in_order(self._kv.check_many, batch, lambda: deadline) for batch in batches)
            return all(slot.value is not None for slots in reads for slot in slots)

    def read_many(self, keys: Iterable[Text]) -> list[bytes | None]:
        """Return the current values of the keys, with None for each absent one."""
        wanted = _as_key_list(keys)
        with self._translated_errors("read", *wanted):
            return [slot.value for slot in self._read_in_order(self._kv.read_many, wanted, self._deadline)]

    @pytorch_errors()
    def delete_key(self, key: Text) -> bool:
        """Delete the key, and return whether it existed."""
        return bool(self._run(key, Call("delete_key")))

    def discard_many(self, keys: Iterable[Text]) -> None:
        """Delete keys without tombstones, for rallypoint's own clean-up of keys that nobody writes any more."""
        self._write_many("delete", [(_bytes(key), Call("discard_many")) for key in _as_key_list(keys)])

    def num_keys(self) -> int:
        """Return the number of keys, without the queues. This reads the whole store."""
        with self._translated_errors("num_keys"):
            return len(self._kv.keys(self._deadline()))

    def list_keys(self) -> list[str]:
        """Return the names of all keys, without the queues. This reads the whole store."""
        with self._translated_errors("list_keys"):
            return [key.decode() for key in self._kv.keys(self._deadline())]

    @pytorch_errors()
    def multi_get(self, keys: Iterable[Text]) -> list[bytes]:
        """Wait until all keys exist, and return their values."""
        return self._wait_for_values("multi_get", keys, self._seconds())

    @pytorch_errors()
    def multi_set(self, keys: Iterable[Text], values: Iterable[Text]) -> None:
        """Write several keys in their order. On the v3 API, many of them share a transaction."""
        names, texts = _as_key_list(keys), _as_key_list(values)
        if len(names) != len(texts):
            raise dist.DistStoreError(f"multi_set of {len(names)} keys and {len(texts)} values")
        calls = [(_bytes(name), Call("set", _bytes(text))) for name, text in zip(names, texts, strict=True)]
        self._write_many("multi_set", calls)

    def queue_push(self, key: Text, value: Text) -> None:
        """Append an item to a queue; queues and keys of the same name are different things."""
        item = b64encode(_bytes(value)) + b","
        with self._translated_errors("queue_push", key):
            self._kv.update(self._kv.queue_names(_bytes(key)), lambda old: (old or b"") + item, self._deadline())

    def queue_pop(self, key: Text, block: bool = True) -> bytes:
        """Remove the oldest item from a queue.

        Args:
            key: The name of the queue.
            block: Whether to wait for an item.

        Returns:
            The item.

        Raises:
            QueueEmptyError: The queue is empty, and ``block`` is false.
        """
        taken: list[bytes] = []

        def change(old: bytes | None) -> bytes | None:
            item, comma, rest = (old or b"").partition(b",")
            taken[:] = [item] if comma else []
            return rest if comma else None

        with self._translated_errors("queue_pop", key):
            names, wait = self._kv.queue_names(_bytes(key)), _Wait(self._seconds(), self._kv.http)
            while True:
                slot = self._kv.read(names, wait.deadline())
                if slot.value and self._kv.update(names, change, wait.deadline()) is not None and taken:
                    return b64decode(taken[0])
                if not block:
                    raise _QueueEmptyError("queue is empty")
                self._wait_on(slot, wait, key)

    def queue_len(self, key: Text) -> int:
        """Return the number of items in a queue."""
        with self._translated_errors("queue_len", key):
            return (self._kv.read(self._kv.queue_names(_bytes(key)), self._deadline()).value or b"").count(b",")

    def has_extended_api(self) -> bool:
        """Return True, because the store has ``append``, ``multi_get`` and ``multi_set``."""
        return True

    def clone(self) -> EtcdStore:
        """Return another store on the same keys and connections, with a timeout of its own."""
        twin = EtcdStore(self._kv, self.prefix, self.timeout)
        twin.client = self.client
        twin.should_abort = self.should_abort
        return twin

    # torch's C++ side asks a Python store for these two by their C++ names.
    deleteKey = delete_key  # noqa: N815
    getNumKeys = num_keys  # noqa: N815

    def _names(self, key: Text) -> tuple[str, ...]:
        return self._kv.names(_bytes(key))

    def _seconds(self) -> float:
        return float(self.timeout.total_seconds())

    def _deadline(self) -> float:
        return time.monotonic() + max(MIN_REQUEST_TIMEOUT_S, self._seconds()) + self._kv.http.slack

    def _run(self, key: Text, call: Call) -> Any:
        """Make a call that does not wait, and return its result."""
        with self._translated_errors(call.name, key):
            return self._kv.run(call, self._names(key), self._deadline()).client.result

    def _write_many(self, what: str, calls: list[tuple[bytes, Call]]) -> None:
        with self._translated_errors(what, *(key for key, _ in calls)):
            self._kv.write_many(calls, self._deadline)

    def _read_in_order(
        self, read: _Reader, keys: list[Text], deadline: Deadline, wait: _Wait | None = None
    ) -> list[Slot]:
        """Read the keys at the same time, and those again that are older than a read before them in the list.

        With a ``wait``, also wait for the absent ones. About half of the others come before the one in the middle.
        """
        slots: dict[int, Slot] = {}
        due = list(range(len(keys)))
        while True:
            slots.update(zip(due, read([_bytes(keys[it]) for it in due], deadline), strict=True))
            if wait and (due := [position for position in due if slots[position].value is None]):
                middle = due.pop(len(due) // 2)
                slots[middle] = self._await(keys[middle], wait)
            elif not (due := find_outdated([slot.entry for slot in slots.values()])):
                return list(slots.values())

    def _wait_for_values(self, what: str, keys: Iterable[Text], seconds: float) -> list[bytes]:
        wanted, wait = _as_key_list(keys), _Wait(seconds, self._kv.http)
        with self._translated_errors(what, *wanted):
            if len(wanted) == 1:
                return [self._await(wanted[0], wait).value or b""]
            read = self._kv.check_many if what == "wait" else self._kv.read_many
            return [slot.value or b"" for slot in self._read_in_order(read, wanted, wait.deadline, wait)]

    def _await(self, key: Text, wait: _Wait) -> Slot:
        should_abort = False

        def watch(slot: Slot) -> float:
            nonlocal should_abort
            if should_abort:
                raise dist.DistStoreError(f"the round ended while this node waited for {_format_keys(key)}")
            self._wait_on(slot, wait, key)
            should_abort = self.should_abort()
            return wait.deadline()

        return self._kv.run(Call("get"), self._names(key), wait.deadline(), watch).requests.slot

    def _wait_on(self, slot: Slot, wait: _Wait, key: Text) -> None:
        if time.monotonic() >= wait.end:
            raise StoreTimeoutError(f"wait timeout after {wait.seconds * 1000:.0f}ms, keys: {_format_keys(key)}")
        self._kv.await_change(
            slot,
            wait.end
            if self.should_abort is EtcdStore.should_abort
            else min(wait.end, time.monotonic() + ABORT_CHECK_INTERVAL_S),
        )

    @contextmanager
    def _translated_errors(self, what: str, *keys: Text) -> Iterator[None]:
        """Turn what etcd's side raises into what stores raise."""
        try:
            yield
        except OutOfTimeError as error:
            raise StoreTimeoutError(f"{what} of {_format_keys(*keys)} not done in time: {error}") from error
        except HistoryLostError as error:
            raise dist.DistStoreError(
                f"{what} of {_format_keys(*keys)} may or may not have taken effect: {error}"
            ) from error
        except UnreadableError as error:
            raise dist.DistStoreError(str(error)) from error
        except UnusableError as error:
            raise dist.DistNetworkError(str(error)) from error


def _key_space(client: Any, prefix: str) -> KeyValue | KeyValue3:
    if isinstance(client, KeyValue | KeyValue3):
        return client
    if isinstance(client, Etcd3Http):
        return KeyValue3(client, prefix)
    return KeyValue(client if isinstance(client, EtcdHttp) else EtcdHttp.of_client(client), prefix)


def _bytes(text: Text) -> bytes:
    if isinstance(text, str):
        try:
            return text.encode()
        except UnicodeEncodeError as error:
            reason = "keys and values must have a UTF-8 form"
            raise UnencodableTextError(error.encoding, text, error.start, error.end, reason) from None
    if isinstance(text, bytes | bytearray):
        return bytes(text)
    raise TypeError(f"keys and values must be str, bytes or bytearray, not {type(text).__name__}")


def _as_key_list(keys: Iterable[Text]) -> list[Text]:
    if isinstance(keys, str | bytes | bytearray):
        _bytes(keys)  # PyTorch's store takes each letter for a key. It fails to encode one, or else times out.
        raise also(TypeError("a sequence of keys is needed, not a single one"), LookupError)
    return list(keys)


def _format_keys(*keys: Text) -> str:
    return ", ".join(key[:200] if isinstance(key, str) else repr(bytes(key[:200])) for key in keys[:5])
