"""Runs the calls of ``model/store`` on the keys below one prefix, on either of etcd's APIs. It imports no torch."""

from __future__ import annotations

import os
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Generic, TypeAlias, TypeVar

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, OutOfTimeError, sleep_within
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_keys import checked_key, joined_key
from rallypoint.model.store import operation as store
from rallypoint.model.store.calls import Call
from rallypoint.model.store.operation import IDLE, IN_DOUBT, Answer, Client, Entry, Request, Rules

MIN_KEYS_AT_ONCE = 5  # Fewer keys are read and written one by one. A read of many also returns other keys.
FIRST_CONTENTION_PAUSE_S = 0.005  # The longest pause after a refused write. It doubles with each refusal.
MAX_CONTENTION_PAUSE_S = 0.1

_T = TypeVar("_T")
_Http = TypeVar("_Http")


class HistoryLostError(Exception):
    """Etcd no longer has the events that would tell whether a write took effect."""


class _Backoff:
    """The growing pauses between the attempts of one operation."""

    def __init__(self) -> None:
        self._pauses = iter(BACKOFF_PAUSES_S)

    def pause(self, error: EtcdUnavailable, deadline: float, prefix: str = "", *, may_have_written: bool) -> None:
        """Sleep before the next attempt. Raise OutOfTimeError if there is no time for one."""
        seconds = next(self._pauses, BACKOFF_PAUSES_S[-1])
        if time.monotonic() + seconds >= deadline:
            raise OutOfTimeError(prefix + error.reason + "; it may have taken effect" * may_have_written) from error
        time.sleep(seconds)


def retry_with_backoff(attempt: Callable[[bool], _T], deadline: float, *, writes: bool) -> _T:
    """Repeat an attempt, and tell it whether an earlier one may have taken effect. Raises OutOfTimeError."""
    unsure, backoff = False, _Backoff()
    while True:
        try:
            return attempt(unsure)
        except EtcdUnavailable as error:
            unsure = unsure or error.maybe_applied
            backoff.pause(error, deadline, may_have_written=unsure and writes)


@dataclass(frozen=True, slots=True)
class Slot:
    """Where a key is, or would be: ``name`` of the possible ``names``, value (None: absent), indices of the read."""

    names: tuple[str, ...]
    name: str
    value: bytes | None
    modified: int
    index: int
    mark: int = 0
    is_unconfirmed: bool = False
    is_set: bool = False
    is_claim: bool = False

    def entry(self) -> Entry:
        """Return the read as the model takes it."""
        return Entry(self.value, self.modified, self.index, self.mark, self.is_unconfirmed, self.is_set, self.is_claim)


Watcher: TypeAlias = Callable[[Slot], float]
"""Waits until the key may differ from this read, or raises an error. Returns the deadline of the next requests."""


class Requests(ABC):
    """Sends the requests of one call to one API. Each method makes one attempt, and may raise EtcdUnavailable."""

    rules: Rules
    fence = 0
    """The index of the writer's fence before the call."""
    floor = 0
    """An index that etcd has had since the call began, or 0. The first read need not be newer than that."""

    def __init__(self, names: tuple[str, ...]) -> None:
        self.slot = Slot(names, names[0], None, 0, 0)
        """What the call's latest read has found."""

    @abstractmethod
    def read(self, deadline: float) -> Slot:
        """Read the key as etcd has it."""

    @abstractmethod
    def send(self, request: Request, deadline: float) -> Answer:
        """Send any request other than a read of the key or a watch."""


def run_call(call: Call, requests: Requests, deadline: float, watch: Watcher | None = None) -> Client:
    """Send the requests that the model wants for a call, and return the model's client when the call has ended."""
    rules, backoff, longest_pause = requests.rules, _Backoff(), FIRST_CONTENTION_PAUSE_S
    client = store.start(rules, call, int.from_bytes(os.urandom(8), "big") // 2 + 1, requests.fence)
    while client.pc != IDLE:
        request, answer = store.want(rules, client), Answer()
        try:
            if isinstance(request, store.Watch):
                assert watch is not None
                deadline, backoff = watch(requests.slot), _Backoff()
            elif isinstance(request, store.Read):
                requests.slot = requests.read(deadline)
                answer = Answer(entry=requests.slot.entry())
            else:
                answer = requests.send(request, deadline)
        except EtcdUnavailable as error:
            if error.maybe_applied or client.pc in store.OPTIONAL:
                client = store.lost(rules, client)
            if client.pc != IDLE:
                contention = "other clients keep changing the key; " * (longest_pause == MAX_CONTENTION_PAUSE_S)
                backoff.pause(error, deadline, contention, may_have_written=client.write.unsure)
            continue
        client = store.step(rules, client, answer)
        if isinstance(request, store.Write) and client.pc == "read":
            is_hurried = client.has_intent and request.value is None  # It needs many attempts to find a gap.
            sleep_within(random.uniform(0, FIRST_CONTENTION_PAUSE_S if is_hurried else longest_pause), deadline)
            longest_pause = min(MAX_CONTENTION_PAUSE_S, 2 * longest_pause)
    if client.outcome == IN_DOUBT:
        raise HistoryLostError(
            f"a reply was lost, and etcd's history does not tell who has changed {requests.slot.name}"
        )
    return client


class KeySpace(ABC, Generic[_Http]):
    """The space below ``prefix``. Deadlines are monotonic seconds; safe for several threads, and in a fork.

    All methods raise OutOfTimeError when etcd gave no definite reply in time, UnusableError when there cannot be one.
    Those that write raise HistoryLostError if etcd cannot tell whether they have taken effect.
    Raises ValueError if the prefix cannot be a directory of etcd.
    """

    def __init__(self, http: _Http, prefix: str) -> None:
        self.http = http
        self.root = checked_key(joined_key(prefix))
        if self.root == "/":
            raise ValueError("a store needs a directory of its own, not the root of etcd")

    @abstractmethod
    def _requests(self, call: Call, names: tuple[str, ...]) -> AbstractContextManager[Requests]:
        """Return what sends the requests of this call."""

    def run(
        self, call: Call, names: tuple[str, ...], deadline: float, watch: Watcher | None = None, floor: int = 0
    ) -> Client:
        """Make a call on the key with these names. ``watch`` is needed by a call that waits.

        In a call for several keys, ``floor`` is the index at which the previous one was read.
        """
        with self._requests(call, names) as requests:
            requests.floor = floor
            return run_call(call, requests, deadline, watch)

    def read(self, names: tuple[str, ...], deadline: float) -> Slot:
        """Read this key alone, linearizably."""
        call = Call("check")
        with self._requests(call, names) as requests:
            value = run_call(call, requests, deadline).old.value
            return requests.slot if value is not None else replace(requests.slot, value=None)

    def read_at_once(self, keys: Sequence[bytes], deadline: float) -> list[bytes | None] | None:
        """Read all these keys with one request. Return None if they have to be read one by one."""
        return None

    def write_in_batches(self, values: Mapping[bytes, bytes | None], deadline: Callable[[], float]) -> bool:
        """Write these keys in their order with few requests, each by its own ``deadline()``. None deletes a key.

        Return False if they have to be written one by one.
        """
        return False

    def put(self, names: tuple[str, ...], value: bytes, deadline: float) -> None:
        """Write the value once, whatever is there."""
        self.run(Call("set", value), names, deadline)

    def update(
        self, names: tuple[str, ...], change: Callable[[bytes | None], bytes | None], deadline: float
    ) -> bytes | None:
        """Replace the value (None: absent) by ``change(value)``, atomically and once; None: leave it as it is.

        Returns what the key holds after that.
        """
        result = self.run(Call("update", change=change), names, deadline).result
        assert not isinstance(result, bool)
        return result

    def remove(self, names: tuple[str, ...], deadline: float) -> bool:
        """Delete the key. True: it was there, and this call removed it."""
        return bool(self.run(Call("delete_key"), names, deadline).result)
