"""The keys below one prefix, on either of etcd's APIs. It imports no torch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Generic, TypeVar

from rallypoint.impl.store.running import Deadline, Requests, RunningCall, Slot, Watcher, run_calls
from rallypoint.impl.transport.etcd_keys import checked_key, joined_key
from rallypoint.model.errors import UnusableError
from rallypoint.model.store.calls import Call

MAX_KEY_BYTES = 1 << 16

_Http = TypeVar("_Http")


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
    def names(self, key: bytes) -> tuple[str, ...]:
        """Return the possible names of a key in etcd, for the other methods."""

    @abstractmethod
    def keys_per_round_trip(self, keys: int) -> int:
        """Return how many of so many keys ``read_many`` would read at the same time."""

    @abstractmethod
    def _requests(self, names: tuple[str, ...]) -> AbstractContextManager[Requests]:
        """Return what sends the requests of one call."""

    def refuse_if_larger(self, what: str, size: int, limit: int) -> None:
        """Raise UnusableError for a key or a value that is too large to be sent."""
        if size > limit:
            raise UnusableError(f"the {what} is too large for etcd: {size} bytes", self.root, f"keep it within {limit}")

    def run(self, call: Call, names: tuple[str, ...], deadline: float, watch: Watcher | None = None) -> RunningCall:
        """Make a call on the key with these names. ``watch`` is needed by a call that waits."""
        with self._requests(names) as requests:
            running = RunningCall(call, requests, lambda: deadline, watch)
            run_calls([running])
        return running

    def read(self, names: tuple[str, ...], deadline: float) -> Slot:
        """Read this key alone, linearizably."""
        return self.run(Call("check"), names, deadline).requests.slot

    def read_many(self, keys: Sequence[bytes], deadline: Deadline) -> list[Slot]:
        """Read these keys at the same time. Each read is linearizable, but they have no order."""
        with ExitStack() as stack:
            requests = [stack.enter_context(self._requests(self.names(key))) for key in keys]
            run_calls([RunningCall(Call("check"), each, deadline) for each in requests])
        return [each.slot for each in requests]

    def check_many(self, keys: Sequence[bytes], deadline: Deadline) -> list[Slot]:
        """Read these keys for a caller that only asks whether they exist, so their values may be left empty."""
        return self.read_many(keys, deadline)

    def write_many(self, calls: Sequence[tuple[bytes, Call]], deadline: Deadline) -> None:
        """Set or delete these keys in their order, each by its own ``deadline()``."""
        for key, call in calls:
            self.run(call, self.names(key), deadline())

    def put(self, names: tuple[str, ...], value: bytes, deadline: float) -> None:
        """Write the value once, whatever is there."""
        self.run(Call("set", value), names, deadline)

    def update(
        self, names: tuple[str, ...], change: Callable[[bytes | None], bytes | None], deadline: float
    ) -> bytes | None:
        """Replace the value (None: absent) by ``change(value)``, atomically and once; None: leave it as it is.

        Returns what the key holds after that.
        """
        result = self.run(Call("update", change=change), names, deadline).client.result
        assert not isinstance(result, bool)
        return result
