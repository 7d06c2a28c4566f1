"""What the key-value spaces on etcd's two APIs have in common. This module imports no torch."""

from __future__ import annotations

import random
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S, OutOfTimeError, sleep_within
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_keys import checked_key, joined_key

MIN_KEYS_AT_ONCE = 5  # Fewer keys are read and written one by one. A read of many also returns other keys.

_T = TypeVar("_T")
_Http = TypeVar("_Http")


def retry_with_backoff(attempt: Callable[[bool], _T], deadline: float, *, writes: bool) -> _T:
    """Repeat an attempt, and tell it whether an earlier one may have taken effect. Raises OutOfTimeError."""
    unsure, pauses = False, iter(BACKOFF_PAUSES_S)
    while True:
        try:
            return attempt(unsure)
        except EtcdUnavailable as error:
            unsure, pause = unsure or error.maybe_applied, next(pauses, BACKOFF_PAUSES_S[-1])
            if time.monotonic() + pause >= deadline:
                raise OutOfTimeError(error.reason + "; it may have taken effect" * (unsure and writes)) from error
            time.sleep(pause)


@dataclass(frozen=True, slots=True)
class Slot:
    """Where a key is, or would be: ``name`` of the possible ``names``, value (None: absent), indices of the read."""

    names: tuple[str, ...]
    name: str
    value: bytes | None
    modified: int
    index: int


class KeySpace(ABC, Generic[_Http]):
    """The space below ``prefix``. Deadlines are monotonic seconds; safe for several threads, and in a fork.

    All methods raise OutOfTimeError when etcd gave no definite reply in time, UnusableError when there cannot be one.
    Raises ValueError if the prefix cannot be a directory of etcd.
    """

    def __init__(self, http: _Http, prefix: str) -> None:
        self.http = http
        self.root = checked_key(joined_key(prefix))
        if self.root == "/":
            raise ValueError("a store needs a directory of its own, not the root of etcd")

    @abstractmethod
    def read(self, names: tuple[str, ...], deadline: float) -> Slot: ...

    def read_at_once(self, keys: Sequence[bytes], deadline: float) -> list[bytes | None] | None:
        """Read all these keys with one request. Return None if they have to be read one by one."""
        return None

    def write_in_batches(self, values: Mapping[bytes, bytes | None], deadline: Callable[[], float]) -> bool:
        """Write these keys in their order with few requests, each by its own ``deadline()``. None deletes a key.

        Return False if they have to be written one by one.
        """
        return False

    @abstractmethod
    def _swap(self, slot: Slot, value: bytes | None, deadline: float) -> bool:
        """Write the value once (None: delete the key). False: the key is no more as it was read."""

    def update(
        self, names: tuple[str, ...], change: Callable[[bytes | None], bytes | None], deadline: float
    ) -> bytes | None:
        """Replace the value (None: absent) by ``change(value)``, atomically and once; None: leave it as it is.

        Returns what the key holds after that.
        """
        pause = 0.005
        while True:
            slot = self.read(names, deadline)
            if (new := change(slot.value)) is None:
                return slot.value
            if self._swap(slot, new, deadline):
                return new
            sleep_within(random.uniform(0, pause), deadline)
            pause = min(0.1, 2 * pause)

    def remove(self, names: tuple[str, ...], deadline: float) -> bool:
        """Delete the key. True: it was there, and this call removed it."""
        while (slot := self.read(names, deadline)).value is not None:
            if self._swap(slot, None, deadline):
                return True
        return False
