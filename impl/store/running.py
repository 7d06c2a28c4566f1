"""Sends the requests that ``model/store`` wants for a call, or for many calls at the same time."""

from __future__ import annotations

import os
import random
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from operator import length_hint
from typing import NamedTuple, TypeAlias

from rallypoint.impl.core.interruption import sleep
from rallypoint.impl.core.retry import OutOfTimeError
from rallypoint.impl.store.retries import HistoryLostError, choose_pause
from rallypoint.impl.transport.connections import MAX_IDLE_CONNECTIONS
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.model.errors import UnusableError
from rallypoint.model.store import operation as store
from rallypoint.model.store.calls import Call
from rallypoint.model.store.operation import IDLE, IN_DOUBT, Answer, Entry, Rules

FIRST_CONTENTION_PAUSE_S = 0.005  # The longest pause after a refused write. It doubles with each refusal.
MAX_CONTENTION_PAUSE_S = 0.1


class UnreadableError(Exception):
    """A value under the prefix is not base64."""


class Slot(NamedTuple):
    """A read of a key, which is or would be at ``name``, one of its possible ``names``."""

    names: tuple[str, ...]
    name: str
    entry: Entry = Entry()
    corruption: str = ""
    """Why the value cannot be read, if so. The entry then has a stand-in, so that a ``set`` can repair it."""

    @property
    def value(self) -> bytes | None:
        """The key's value, or None if it is absent. Raises UnreadableError."""
        if self.corruption:
            raise UnreadableError(self.corruption)
        return self.entry.value


Deadline: TypeAlias = Callable[[], float]
"""Returns the deadline of a call that begins now."""
Watcher: TypeAlias = Callable[[Slot], float]
"""Waits until the key may differ from this read, or raises an error. Returns the deadline of the next requests."""


class Requests(ABC):
    """Sends the requests of one call to one API. Each method may raise EtcdUnavailable."""

    rules: Rules
    fence = 0
    """The index of the writer's fence before the call."""

    def __init__(self, names: tuple[str, ...]) -> None:
        self.slot = Slot(names, names[0])
        """What the call's latest read has found."""

    @abstractmethod
    def read(self, deadline: float) -> Slot:
        """Read the key."""

    @abstractmethod
    def send(self, request: store.Write | store.Find, deadline: float) -> Answer:
        """Make one attempt at a write, or search for one."""


class RunningCall:
    """A call that has begun. Its time counts from its first request."""

    def __init__(self, call: Call, requests: Requests, deadline: Deadline, watch: Watcher | None = None) -> None:
        self.requests = requests
        self.client = store.start(requests.rules, call, int.from_bytes(os.urandom(8), "big") // 2 + 1, requests.fence)
        self.paused_until = 0.0
        self._get_deadline, self._deadline, self._watch = deadline, 0.0, watch
        self._failures, self._longest_pause_s = 0, FIRST_CONTENTION_PAUSE_S

    def take_read(self, slot: Slot, began: float) -> None:
        """Go on with this read of the key, whose request was sent at ``began``."""
        if slot.corruption and self.client.call.name != "set":
            raise UnreadableError(slot.corruption)
        self.requests.slot, self._deadline = slot, self._deadline or self._get_deadline()
        self.client = store.step(self.requests.rules, self.client, Answer(entry=slot.entry))
        if self.client.pc == "write" and not self.client.token and not self.requests.rules.v3:
            self._deadline = min(self._deadline, began + store.MAX_DELAY_S)

    def send_next_request(self) -> bool:
        """Send one request, and return whether etcd has answered it."""
        self._deadline = self._deadline or self._get_deadline()
        try:
            self._perform(store.want(self.requests.rules, self.client))
        except EtcdUnavailable as error:
            self.client = store.lost(self.requests.rules, self.client) if error.maybe_applied else self.client
            self._failures += 1
            if self._longest_pause_s == MAX_CONTENTION_PAUSE_S:
                error.reason = f"other clients keep changing the key; {error.reason}"
            self._pause(choose_pause(self._failures, error, self._deadline, may_have_written=self.client.is_unsure))
            return False
        if self.client.outcome == IN_DOUBT:
            name = self.requests.slot.name
            raise HistoryLostError(f"a reply was lost, and etcd's history does not tell who has changed {name}")
        return True

    def _perform(self, request: store.Request) -> None:
        if isinstance(request, store.Read):
            began = time.monotonic()
            self.take_read(self.requests.read(self._deadline), began)
        elif isinstance(request, store.Watch):
            assert self._watch is not None
            self._deadline, self._failures = self._watch(self.requests.slot), 0
            self.client = store.step(self.requests.rules, self.client, Answer())
        else:
            self.client = store.step(self.requests.rules, self.client, self.requests.send(request, self._deadline))
            if self.client.pc == "read" and not self.client.is_unsure:
                self._pause(random.uniform(0, self._longest_pause_s))
                self._longest_pause_s = min(MAX_CONTENTION_PAUSE_S, 2 * self._longest_pause_s)

    def _pause(self, seconds: float) -> None:
        self.paused_until = min(time.monotonic() + seconds, self._deadline)


def run_calls(calls: Sequence[RunningCall]) -> None:
    """Make the calls, in waves of one request for each. Only this thread pauses, so an interrupt ends them all."""
    while calls := [call for call in calls if call.client.pc != IDLE]:
        if (seconds := max(call.paused_until for call in calls) - time.monotonic()) > 0:
            sleep(seconds)
        if len(calls) == 1:
            calls[0].send_next_request()
        else:
            _send_wave(calls)


def _send_wave(calls: Sequence[RunningCall]) -> None:
    """Send the next request of each call, as many at a time as connections are kept, until one gets no reply.

    An interrupt, which may be any error of a signal handler, is raised at once. Each thread then only finishes the
    request that it has sent. If no thread can start, as at the interpreter's exit, the caller sends all requests.
    """
    waiting, is_over, errors = iter(calls), threading.Event(), list[Exception]()

    def send(*failures: type[Exception]) -> None:
        try:
            for call in waiting:
                if is_over.is_set() or not call.send_next_request():
                    is_over.set()
                    return
        except failures as error:
            errors.append(error)
            is_over.set()

    threads: list[threading.Thread] = []
    senders = 1 if sys.is_finalizing() else min(len(calls), MAX_IDLE_CONNECTIONS)
    try:
        with suppress(RuntimeError):
            while len(threads) + 1 < senders and length_hint(waiting) > 1:
                thread = threading.Thread(target=send, args=(Exception,), name="rallypoint-store", daemon=True)
                thread.start()
                threads.append(thread)
        send(OutOfTimeError, HistoryLostError, UnreadableError, UnusableError)
        for thread in threads:
            thread.join()
    finally:
        is_over.set()
    if errors:
        raise errors[0]
