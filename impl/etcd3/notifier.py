"""Notifies a reader when one key of etcd changes, and causes no traffic while the key stays the same."""

from __future__ import annotations

import time
from contextlib import suppress

from rallypoint.impl.core.outage import POLL_TIMEOUT_S
from rallypoint.impl.core.retry import sleep_within
from rallypoint.impl.etcd3.client import REWATCH_PAUSE_S, WatchCache
from rallypoint.impl.transport.etcd3_http import Etcd3Http, as_base64
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.model.errors import UnusableError

MAX_WATCH_AGE_S = 120.0  # A proxy may forget a quiet connection without ending it.


class WatchNotifier:
    """A ``ChangeNotifier`` on a watch of etcd.

    While no watch runs, it always reports a change, so that its listener polls.
    """

    def __init__(self, http: Etcd3Http, key: str) -> None:
        self._http = http
        self._key = key
        self._watch: WatchCache | None = None
        self._expires = 0.0
        self._known_revision = 0

    def listen(self) -> None:
        if self._running_watch() is None and not self._http.watches.must_poll():
            self._start_watch()
        self._known_revision = 0 if self._watch is None else self._watch.revision

    def is_notified(self, timeout: float = 0.0) -> bool:
        deadline = time.monotonic() + timeout
        watch = self._running_watch()
        while watch is not None and watch.revision == self._known_revision and time.monotonic() < deadline:
            watch = self._running_watch(deadline)
        if watch is None and timeout:
            sleep_within(REWATCH_PAUSE_S, deadline)
        return watch is None or watch.revision != self._known_revision

    def descriptor(self) -> int | None:
        return None if self._watch is None else self._watch.fileno()

    def notify(self) -> None:
        """Do nothing, because etcd itself reports every write to the watches."""

    def close(self) -> None:
        """End the watch. The object stays usable."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def _running_watch(self, wait_until: float = 0) -> WatchCache | None:
        if self._watch is not None:
            is_doubtful = self._watch.turn != self._http.turn or time.monotonic() >= self._expires
            with suppress(UnusableError):
                if not (is_doubtful or self._http.watches.must_poll()) and self._watch.apply_events(wait_until):
                    return self._watch
            self.close()
        return None

    def _start_watch(self) -> None:
        turn, now = self._http.turn, time.monotonic()
        with suppress(EtcdUnavailable, UnusableError):
            stream = self._http.watch({"key": as_base64(self._key)}, now + POLL_TIMEOUT_S + self._http.slack)
            if stream is not None:
                self._watch = WatchCache(self._key, stream, self._http.endpoint, turn, self._http.watches)
                self._expires = now + MAX_WATCH_AGE_S
