"""The requests of ``rallypoint.model.etcd.store`` on a real etcd, over its v2 API.

Each request is translated and sent once. The caller repeats it if that is needed.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from posixpath import commonpath
from typing import TypeAlias

from rallypoint.impl.core.retry import RETRY_PAUSE_S, sleep_within
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp, Node, Refusal
from rallypoint.impl.transport.etcd_keys import joined_key
from rallypoint.model.etcd import store as model
from rallypoint.model.etcd.membership import Lease

Observer: TypeAlias = Callable[[model.Request, model.Reply, int], None]

REWATCH_PAUSE_S = 0.05  # seconds before a watch that was cut off is set up again
FIRST, PATIENCE = 0.5, 1.0  # seconds for which an Await watches its key alone, at first and at last
MAX_SILENCE_S = 2.0  # seconds of watches without an event after which the key is read
BATCH_WAIT_S = 0.0005  # seconds to wait for each other key that may come
MAX_REMEMBERED_VALUES = 4  # values that are remembered


class EtcdV2:
    """Performs requests below ``root`` ("": none): the model's ``/active_version`` is ``root/active_version`` in etcd.

    ``observer(request, reply, index)`` is called after each reply; ``index`` is the modifiedIndex of a write that took
    effect, and otherwise etcd's index when it answered. Safe for several threads.
    """

    def __init__(self, http: EtcdHttp, root: str, *, observer: Observer | None = None) -> None:
        self.http = http
        self.root = joined_key(root).rstrip("/")
        self._observer = observer
        self._local = threading.local()
        self._facts: tuple[tuple[str, str | None, int], ...] = ()
        self._silence_s = 0.0
        """For how long watches have reported nothing since an awaited key was last read."""

    @property
    def last_index(self) -> int:
        """The index that belongs to the calling thread's last reply; 0 before the first."""
        index: int = getattr(self._local, "index", 0)
        return index

    def check(self, deadline: float) -> None:
        """Ask each endpoint once until one answers. Raises UnusableError or EtcdUnavailable, with the reason."""
        self.http.check(self.root, deadline)

    def perform(self, request: model.Request, deadline: float) -> model.Reply | None:
        """Try a request once, by a monotonic ``deadline``. Return None for an Await whose condition never held.

        An Await reads and watches for as long as the deadline allows; everything else is one request.
        Raises EtcdUnavailable if there was no usable reply, UnusableError if there cannot be one.
        """
        if isinstance(request, model.Await):
            return self._await(request, deadline)
        answer = self._send(request, deadline)
        if isinstance(answer, Refusal):
            return self._refusal_with_value(request, answer, deadline)
        if isinstance(request, model.List):
            children = answer.node.children if answer.node.is_dir else (answer.node,)
            keys = tuple(sorted(self._relative_key(node.key) for node in children))
            return self._note_index(request, model.Listing(keys), answer.index)
        if isinstance(request, model.Get):
            return self._note_index(request, model.Done(answer.node.value, answer.node.created), answer.index)
        return self._note_index(request, model.Done(answer.node.value), answer.node.modified)

    def renew(self, lease: Lease, deadline: float) -> bool:
        """Keep a leased key alive. False: it is gone. Raises as ``perform``."""
        request: model.Request = model.Refresh(lease.key, lease.ttl)
        if lease.guard is not None:
            request = model.Cas(lease.key, lease.guard, lease.guard, lease.ttl)
        return not isinstance(self.perform(request, deadline), model.Failed) or lease.guard is not None

    def _refusal_with_value(self, request: model.Request, refusal: Refusal, deadline: float) -> model.Reply:
        """Return the refusal with the key's actual value, which etcd quotes in its message."""
        code, value, index = refusal.code, None, refusal.index
        if refusal.code == model.COMPARE_FAILED and isinstance(request, model.Cas | model.Cad):
            head = f"[{request.prev} != "
            if refusal.cause.startswith(head) and refusal.cause.endswith("]"):
                value = refusal.cause[len(head) : -1]
            else:
                value, index = self._read(request.key, deadline)
                if value is None:  # The reply must be true at the index of this read.
                    code = model.NOT_FOUND
        return self._note_index(request, model.Failed(code, index, value), index)

    def _note_index(self, request: model.Request, reply: model.Reply, index: int) -> model.Reply:
        self._local.index = index
        if isinstance(reply, model.Done | model.Snapshot | model.Failed) and not isinstance(request, model.Put):
            self._facts = (*self._facts[1 - MAX_REMEMBERED_VALUES :], (request.key, reply.value, index))
        if self._observer is not None:
            self._observer(request, reply, index)
        return reply

    def _send(self, request: model.Request, deadline: float) -> Answer | Refusal:
        key = self._absolute_key(request.key)
        match request:
            case model.Create(value=value, ttl=ttl):
                return self.http.call("PUT", key, {"value": value, "prevExist": "false", **_ttl(ttl)}, deadline)
            case model.Put(value=value, ttl=ttl):
                return self.http.call("PUT", key, {"value": value, **_ttl(ttl)}, deadline)
            case model.Cas(prev=prev, value=value, ttl=ttl) if prev == value and ttl is not None:
                # The same effect, and it wakes nobody who watches the key.
                refresh = {"refresh": "true", "prevExist": "true", "prevValue": prev, **_ttl(ttl)}
                return self.http.call("PUT", key, refresh, deadline)
            case model.Cas(prev=prev, value=value, ttl=ttl):
                return self.http.call("PUT", key, {"value": value, "prevValue": prev, **_ttl(ttl)}, deadline)
            case model.CasIndex(prev_index=index, value=value, ttl=ttl):
                return self.http.call("PUT", key, {"value": value, "prevIndex": str(index), **_ttl(ttl)}, deadline)
            case model.Refresh(ttl=ttl):
                return self.http.call("PUT", key, {"refresh": "true", "prevExist": "true", **_ttl(ttl)}, deadline)
            case model.Mkdir():
                return self.http.call("PUT", key, {"dir": "true", "prevExist": "false"}, deadline)
            case model.Cad(prev=prev):
                return self.http.call("DELETE", key, {"prevValue": prev}, deadline)
            case model.Delete():
                return self.http.call("DELETE", key, {}, deadline)
            case _:
                return self.http.call("GET", key, {}, deadline)

    def _await(self, request: model.Await, deadline: float) -> model.Reply | None:
        """Wait for the change that the request names, and return None at the deadline.

        Only its own key is watched, and the others are read in between. A node that waits for others to come watches
        their keys, too.
        """
        since, patience, slowest = self._known_index(request), FIRST, PATIENCE
        while time.monotonic() < deadline:
            try:
                if self._silence_s > (0 if self.http.watches.must_poll() else MAX_SILENCE_S):
                    since = None
                if since is not None and request.crowd is None and request.until is None:
                    end = min(deadline, time.monotonic() + (patience if request.alive else self.http.attempt_timeout))
                    event = self._await_event(self._absolute_key(request.key), since + 1, end, recursive=False)
                    if (change := self._watch_next_value(request, event)) is not None:
                        return change
                    since, patience = (None, patience) if event is not None else (since, min(2 * patience, slowest))
                    if since is not None and not request.alive:
                        continue
                began = time.monotonic()
                reply, index, since = self._read_snapshot(request, since, deadline)
                slowest = max(slowest, 2 * (time.monotonic() - began))  # no watch may end before its reply
                if reply.value != request.seen or reply.missing or reply.found or reply.crowd:
                    return self._note_index(request, reply, index)
                if request.crowd is not None or request.until is not None:
                    self._watch(request, since + 1, deadline)
                    since = None
            except EtcdUnavailable:
                since = None
                if time.monotonic() < deadline:
                    raise
        return None

    def _await_event(self, key: str, index: int, deadline: float, *, recursive: bool) -> Answer | Refusal | None:
        began, event = time.monotonic(), None
        try:
            event = self.http.await_event(key, index, deadline, recursive=recursive)
            return event
        finally:
            self._silence_s = 0 if event else self._silence_s + max(RETRY_PAUSE_S, time.monotonic() - began)

    def _read_awaited_key(self, request: model.Await, deadline: float) -> tuple[str | None, int]:
        value, index = self._read(request.key, deadline)
        if self._silence_s and value != request.seen and (known := self._known_index(request)) is not None:
            self.http.check_watch(self._absolute_key(request.key), known + 1, deadline)
        self._silence_s = 0
        return value, index

    def _known_index(self, request: model.Await) -> int | None:
        """Return an index at which the key is known to have held the seen value, or None."""
        known = [index for key, value, index in self._facts if (key, value) == (request.key, request.seen)]
        return known[-1] if known else None

    def _watch_next_value(self, request: model.Await, event: Answer | Refusal | None) -> model.Reply | None:
        """Return the key's next value from a watch, or None if a read is needed.

        To be told is as good as to look at that instant, if this thread has asked nothing since then.
        """
        if not isinstance(event, Answer) or event.node.key != self._absolute_key(request.key):
            return None
        if event.node.value == request.seen or event.node.modified <= self.last_index:
            return None
        return self._note_index(request, model.Snapshot(event.node.value, ()), event.node.modified)

    def _read_snapshot(
        self, request: model.Await, since: int | None, deadline: float
    ) -> tuple[model.Snapshot, int, int]:
        """Read all that the wait is about. Also return etcd's index, and one at which the key held its value.

        ``since``: as ``_known_index`` says. A keep-alive that is gone never comes back.
        """
        value, index = (request.seen, since) if since is not None else self._read_awaited_key(request, deadline)
        missing: tuple[str, ...] = ()
        crowd: tuple[str, ...] = ()
        found, listed = False, index
        if value == request.seen and (request.alive or request.crowd is not None):
            missing, crowd, listed = self._check_other_keys(request, deadline)
        if request.until is not None:
            there, listed = self._read(request.until, deadline)
            found = there is not None
        if missing or found or crowd:
            # True of the instant of the last look, if the value is still the same after it.
            again, now = self._read(request.key, deadline)
            value, listed = again, listed if again == value else now
        if value != request.seen:
            missing, crowd = (), ()
        return model.Snapshot(value, missing, found, crowd), listed, index

    def _check_other_keys(self, request: model.Await, deadline: float) -> tuple[tuple[str, ...], tuple[str, ...], int]:
        """Return the required keys that are gone, or else the awaited crowd, and etcd's index.

        If there is a crowd, but others may come, they are given a moment: all of them cost one write.
        """
        before = -1
        while True:
            keys, index = self._keys(request, deadline)
            missing = tuple(key for key in request.alive if key not in keys)
            if missing or request.crowd is None:
                return missing, (), index
            crowd = _crowd(request.crowd, keys)
            if len(crowd) < request.crowd.least:
                return (), (), index
            if len(crowd) >= request.crowd.most or len(crowd) == before:
                return (), crowd, index
            before = len(crowd)
            _pause_watch((request.crowd.most - before) * BATCH_WAIT_S, deadline)

    def _keys(self, request: model.Await, deadline: float) -> tuple[dict[str, str | None], int]:
        """Return the keys next to those that an Await is about, with their values, and etcd's index."""
        names = [*request.alive, *([] if request.crowd is None else [request.crowd.prefix])]
        places = names if len(names) == 1 and request.crowd is None else {name.rpartition("/")[0] for name in names}
        found: dict[str, str | None] = {}
        index = 0
        for place in sorted(places):
            answer = self.http.call("GET", self._absolute_key(place), {}, deadline)
            index = answer.index
            if isinstance(answer, Answer):
                nodes = (answer.node, *answer.node.children)
                found.update((self._relative_key(node.key), node.value) for node in nodes)
        return found, index

    def _read(self, key: str, deadline: float) -> tuple[str | None, int]:
        """Return the key's value, or None if it is absent, and etcd's index."""
        answer = self.http.call("GET", self._absolute_key(key), {}, deadline)
        return (None if isinstance(answer, Refusal) else answer.node.value), answer.index

    def _watch(self, request: model.Await, index: int, deadline: float) -> None:
        """Block until something relevant may have changed, the watch is cut, or the time is up.

        It takes only half of the time that is left, so that a read can still find what a silent watch has missed.
        """
        wanted = [self._absolute_key(name) for name in (request.key, *request.alive, request.until) if name is not None]
        come = None if request.crowd is None else self._absolute_key(request.crowd.prefix)
        place = commonpath([name.rpartition("/")[0] for name in (*wanted, come) if name is not None])
        now = time.monotonic()
        slice_end = min(deadline, now + min(self.http.attempt_timeout, max(FIRST, (deadline - now) / 2)))
        while time.monotonic() < slice_end:
            event = self._await_event(place, index, slice_end, recursive=True)
            if event is None:
                _pause_watch(REWATCH_PAUSE_S, slice_end)
                return
            if isinstance(event, Refusal) or _event_affects(event.node, wanted):
                return
            if request.crowd is not None:  # One read overtakes the old keys' deletions, each a round trip of a watch.
                _pause_watch(request.crowd.most * BATCH_WAIT_S, slice_end)
                return
            index = event.node.modified + 1

    def _absolute_key(self, key: str) -> str:
        return joined_key(self.root, key)

    def _relative_key(self, key: str) -> str:
        return key[len(self.root) :]


def _event_affects(node: Node, keys: list[str]) -> bool:
    """Is the event about one of the keys, or about a directory above it?"""
    return any(key == node.key or key.startswith(node.key + "/") for key in keys)


def _pause_watch(seconds: float, deadline: float) -> None:
    sleep_within(min(seconds, REWATCH_PAUSE_S), deadline)


def _crowd(crowd: model.Crowd, keys: dict[str, str | None]) -> tuple[str, ...]:
    """Return the keys that belong to the crowd, as ``model.etcd`` does, but however many they are."""
    return tuple(
        sorted(key for key, value in keys.items() if key.startswith(crowd.prefix) and crowd.value in (None, value))
    )


def _ttl(seconds: float | None) -> dict[str, str]:
    """Return a request's TTL field. etcd counts whole seconds, so it is rounded up: no lease may be too short."""
    if seconds is None:
        return {}
    if seconds <= 0:
        raise ValueError(f"a TTL must be positive, not {seconds}")
    return {"ttl": str(math.ceil(seconds))}


__all__ = ["EtcdUnavailable", "EtcdV2", "Observer"]
