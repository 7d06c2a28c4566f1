"""The requests of ``rallypoint.model.etcd3.store`` on a real etcd, over its v3 API.

Each request is translated and sent once. The caller repeats it if that is needed.

An ``Await`` costs no request once there is a watch: the watch's events are applied to what was read, and this mirror
answers. Whatever cuts the watch (a lost connection, a compaction, a member of the cluster without a leader) leads to a
new watch and a new read, so no history is ever needed. So does any request that fails: the watch of an etcd that hangs
just tells nothing, and it is the renewals of the lease that find out. A watch can also go silent alone, forever and
without an end, behind a proxy that has forgotten it: one that has told nothing for ``WATCH_CHECK_INTERVAL_S`` seconds
is checked by a request that costs the same however many keys there are. While watches do not get through at all
(``transport/watches.py``), that check is made every ``POLL_INTERVAL_S`` seconds, and keeps the mirror up to date.

A transaction that reads gets the names and revisions of all keys, but only the values that the mirror does not have.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Iterable
from hashlib import blake2b
from typing import Any

from rallypoint.impl.core.retry import sleep_within
from rallypoint.impl.transport.connections import OK, Stream
from rallypoint.impl.transport.etcd3_http import (
    NOT_FOUND,
    OUT_OF_RANGE,
    PRECONDITION,
    Answer,
    Etcd3Http,
    Fields,
    Found,
    Refusal,
    as_base64,
    parse_reply,
    prefix_range,
    refusal_error,
)
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.watches import POLL_INTERVAL_S, WatchHealth
from rallypoint.model.etcd3 import store as model
from rallypoint.model.etcd3.worker import Lease

MAX_AWAIT_S = 1.0  # After this time without news, a waiting node checks whether its lease is still there.
REWATCH_PAUSE_S = 0.05  # seconds before a watch that was cut off is set up again
WATCH_CHECK_INTERVAL_S = (
    10.0  # seconds without a word from a watch after which etcd is asked whether it has missed anything
)


class EtcdV3:
    """Performs the model's requests. Safe for several threads, one of which can wait at a time, and in a fork.

    ``granted``: the TTL of the last lease that was granted here, in seconds; whatever was asked for, it is at least 1.5
    times etcd's election timeout.
    """

    def __init__(self, http: Etcd3Http) -> None:
        self.http = http
        self.granted = 0
        self._local = threading.local()
        self._reset()

    @property
    def last_index(self) -> int:
        """Etcd's revision at the calling thread's last reply; 0 before the first."""
        index: int = getattr(self._local, "index", 0)
        return index

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._mirror: WatchCache | None = None

    def _reset_after_fork(self) -> None:
        """In a fork, forget the parent's watch. The fork's copy of its connection closes with the last reference."""
        if self._pid != os.getpid():
            self._reset()

    def close(self) -> None:
        """End the watch and all idle connections. The object stays usable."""
        self._reset_after_fork()
        self.drop_watch()
        self.http.close()

    def perform(self, request: model.Request, deadline: float) -> model.Reply | None:
        """Try a request once, by a monotonic ``deadline``. Return None for an Await that has seen no change.

        Raises EtcdUnavailable if there was no usable reply, UnusableError if there cannot be one.
        """
        self._reset_after_fork()
        match request:
            case model.Await():
                return self._await(request, deadline)
            case model.Grant(lease=name, ttl=ttl):
                return self._lease("grant", {"ID": lease_id(name), "TTL": math.ceil(ttl)}, deadline)
            case model.Revoke(lease=name):
                return self._lease("revoke", {"ID": lease_id(name)}, deadline)
        return self._transact(request, deadline)

    def renew(self, lease: Lease, deadline: float) -> bool:
        """Keep a lease alive. False: it is gone. Raises as ``perform``."""
        answer = self.http.call("/lease/keepalive", {"ID": lease_id(lease.name)}, deadline)
        if isinstance(answer, Refusal):
            if answer.code != NOT_FOUND:
                raise refusal_error(answer, self.http.endpoint)
            return False
        return answer.ttl > 0

    def _lease(self, what: str, fields: Fields, deadline: float) -> model.Reply:
        """Grant or revoke a lease. Granting one that exists, or revoking one that is gone, counts as a success."""
        answer = self.http.call(f"/lease/{what}", fields, deadline)
        if isinstance(answer, Refusal) and answer.code not in (PRECONDITION, NOT_FOUND):
            raise refusal_error(answer, self.http.endpoint)
        if isinstance(answer, Refusal):
            return self._note_revision(model.Done(), 0)
        self.granted = answer.ttl or self.granted
        return self._note_revision(model.Done(), answer.revision)

    def _transact(self, request: model.Txn, deadline: float) -> model.Reply:
        with self._lock if request.read is not None else contextlib.nullcontext():
            if self._mirror is not None and request.read not in (None, self._mirror.prefix):
                self.drop_watch()  # a watch of more than that would lag behind this read, and answer the next wait
            # The watch that comes next is there before the read, so it need not begin in the past: etcd looks after
            # those that do ten times a second only.
            mirror = None if request.read is None else self._ensure_watch(request.read, deadline)
            reads = [] if mirror is None else mirror.reads()
            answer = self.http.call("/kv/txn", _transaction(request, reads), deadline)
            if isinstance(answer, Refusal):
                if answer.code != NOT_FOUND:
                    raise refusal_error(answer, self.http.endpoint)
                return self._note_revision(model.NoLease(), 0)
            if mirror is None:
                return self._note_revision(model.Done(answer.held), answer.revision)
            if not mirror.update(answer):
                self.drop_watch()
                raise EtcdUnavailable(f"etcd at {self.http.endpoint} was set back", maybe_applied=True)
            return self._note_revision(model.Done(answer.held, mirror.view(mirror.prefix)), answer.revision)

    def _await(self, request: model.Await, deadline: float) -> model.Reply | None:
        with self._lock:
            mirror = self._ensure_watch(request.prefix, deadline)
            until = min(deadline, time.monotonic() + MAX_AWAIT_S)
            while True:
                if request.seen is None or not mirror.loaded:
                    self._load(mirror, deadline)
                view = mirror.view(request.prefix)
                if view != request.seen:
                    return self._note_revision(model.Done(view=view), mirror.revision)
                if time.monotonic() >= min(until, mirror.sure_until):
                    return None
                if not mirror.apply_events(min(until, mirror.sure_until)):
                    self._mirror = None
                    sleep_within(REWATCH_PAUSE_S, deadline)
                    mirror = self._ensure_watch(request.prefix, deadline)

    def view(self, prefix: str, deadline: float, *, anew: bool = False) -> model.View:
        """Return the keys below the prefix. They are current only if they are read ``anew``.

        Otherwise a watch keeps them up to date. It may lag, so a read confirms them every ``WATCH_CHECK_INTERVAL_S``.
        """
        self._reset_after_fork()
        if not self._lock.acquire(blocking=False):  # another thread waits for a change
            return view_of(self._read(prefix, deadline).found)
        try:
            if anew:
                self.drop_watch()
            mirror = self._ensure_watch(prefix, deadline)
            if not mirror.apply_events(0):
                self._mirror = None
                mirror = self._ensure_watch(prefix, deadline)
            is_due = time.monotonic() >= mirror.confirmed_at + WATCH_CHECK_INTERVAL_S
            if not mirror.loaded or (is_due and not mirror.is_confirmed_by(self._read_changes(mirror, deadline))):
                self._load(mirror, deadline)
            return mirror.view(prefix)
        finally:
            self._lock.release()

    def list_keys(self, prefix: str, deadline: float) -> list[str]:
        """Read the names of the keys below the prefix, without a watch. Raises as ``perform``."""
        return [node_of(found).key for found in self._read(prefix, deadline, keys_only=True).found]

    def list_keys_as_of(self, key: str, prefix: str, deadline: float) -> list[str]:
        """Like ``list_keys``, at the last write of ``key``. There are none if that key or that revision is gone."""
        if not (found := self._read(key, deadline).found):
            return []
        fields = {**prefix_range(prefix), "keys_only": True, "revision": found[0].modified}
        answer = self.http.call("/kv/range", fields, deadline)
        if not isinstance(answer, Refusal):
            return [node_of(it).key for it in answer.found]
        if answer.code == OUT_OF_RANGE:
            return []
        raise refusal_error(answer, self.http.endpoint)

    def drop_watch(self) -> None:
        """End the watch, which may have missed events. The next request starts a new one."""
        with self._lock:
            if self._mirror is not None:
                self._mirror.close()
                self._mirror = None

    def _load(self, mirror: WatchCache, deadline: float) -> None:
        answer = self._read(mirror.prefix, deadline)
        mirror.load(answer.found, answer.revision)

    def _read_changes(self, mirror: WatchCache, deadline: float) -> Answer:
        """Read the names of the keys that are newer than the cache, and the number of all keys."""
        return self._read(mirror.prefix, deadline, min_mod_revision=mirror.revision + 1, keys_only=True)

    def _read(self, prefix: str, deadline: float, **options: Any) -> Answer:
        """Read the keys below the prefix."""
        answer = self.http.call("/kv/range", {**prefix_range(prefix), **options}, deadline)
        if isinstance(answer, Refusal):
            raise refusal_error(answer, self.http.endpoint)
        return answer

    def _ensure_watch(self, prefix: str, deadline: float) -> WatchCache:
        """Return the cache of this prefix, or a new and empty one, with a running watch if that is possible."""
        turn = self.http.turn
        mirror = self._mirror
        if (
            mirror is not None
            and mirror.turn == turn
            and prefix.startswith(mirror.prefix)
            and (mirror.is_watched or not self.http.watches.may_start())
            and self._catch_up(mirror, deadline)
        ):
            return mirror
        self.drop_watch()
        stream = self.http.watch(prefix_range(prefix), deadline)
        self._mirror = WatchCache(prefix, stream, self.http.endpoint, turn, self.http.watches)
        return self._mirror

    def _catch_up(self, mirror: WatchCache, deadline: float) -> bool:
        """Look for writes and deletions that a quiet watch has missed. Return False if it has to be replaced."""
        if time.monotonic() >= mirror.sure_until and not mirror.apply_events(0):
            return False
        if time.monotonic() < mirror.sure_until:
            return True
        since = self._read_changes(mirror, deadline)
        if not mirror.loaded or since.revision < mirror.revision:
            return False
        if mirror.is_confirmed_by(since):
            return True
        if mirror.is_watched:
            was_trusted = not self.http.watches.must_poll()
            self.http.watches.note_miss()
            if not mirror.apply_events(0) or was_trusted:  # One that is polled stays, to show whether it is only late.
                return False
        self._load(mirror, deadline)
        return True

    def _note_revision(self, reply: model.Reply, revision: int) -> model.Reply:
        self._local.index = revision
        return reply


class WatchCache:
    """The keys below a prefix, read once and then updated by a watch. ``revision`` is that of the last change.

    ``turn``: that of the endpoints when the watch began. Without a ``stream``, only reads update it.
    """

    def __init__(
        self, prefix: str, stream: Stream | None, where: str, turn: int, health: WatchHealth | None = None
    ) -> None:
        self.prefix = prefix
        self.turn = turn
        self.loaded = False
        self.revision = 0
        self._read_at = 0
        self._stream = stream
        self._where = where
        self._health = health or WatchHealth()
        self._nodes: dict[str, model.Node] = {}
        self._views: dict[str, model.View] = {}
        self.confirmed_at = -math.inf
        """When a read has last shown that this cache is current."""
        self._heard()

    @property
    def is_watched(self) -> bool:
        return self._stream is not None

    @property
    def sure_until(self) -> float:
        """When etcd has to be asked whether this cache has missed anything."""
        is_trusted = self.is_watched and not self._health.must_poll()
        return self._heard_at + (WATCH_CHECK_INTERVAL_S if is_trusted else POLL_INTERVAL_S)

    def _heard(self) -> None:
        self._heard_at = time.monotonic()

    def fileno(self) -> int | None:
        return None if self._stream is None else self._stream.fileno()

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()

    def reads(self) -> list[Fields]:
        """Return the reads with which a transaction must end, so that its answer can ``update`` this cache."""
        keys = prefix_range(self.prefix)
        if not self.loaded:
            return [keys]
        return [{**keys, "keys_only": True}, {**keys, "min_mod_revision": self.revision + 1}]

    def update(self, answer: Answer) -> bool:
        """Take over what ``reads`` have found. Return False if etcd has an old key that this cache has not seen so.

        Only the revisions are compared, because etcd 3.7 lists keys without their leases.
        """
        nodes = {node.key: node for node in map(node_of, answer.parts[-1].found)}
        for listed in map(node_of, answer.parts[-2].found if self.loaded else ()):
            node = nodes.get(listed.key) or self._nodes.get(listed.key)
            if node is None or (node.created, node.modified) != (listed.created, listed.modified):
                return False
            nodes[node.key] = node
        self._replace_nodes(nodes, answer.revision)
        return True

    def load(self, found: Iterable[Found], revision: int) -> None:
        """Fill the cache with what a read has found at this revision. The watch must have begun before that read."""
        self._replace_nodes({node.key: node for node in map(node_of, found)}, revision)

    def _replace_nodes(self, nodes: dict[str, model.Node], revision: int) -> None:
        self._nodes = nodes
        self._views.clear()
        self._read_at = self.revision = revision
        self.loaded = True
        self.confirmed_at = self._heard_at = time.monotonic()

    def confirm(self, count: int) -> bool:
        """Return whether etcd has as many keys as this cache, and if so trust the watch again."""
        if count == len(self._nodes):
            self.confirmed_at = self._heard_at = time.monotonic()
        return count == len(self._nodes)

    def is_confirmed_by(self, changes: Answer) -> bool:
        """Return whether a read of the newer keys shows that this cache is current."""
        return not changes.found and changes.revision >= self.revision and self.confirm(changes.count)

    def view(self, prefix: str) -> model.View:
        if prefix not in self._views:
            self._views[prefix] = tuple(self._nodes[key] for key in sorted(self._nodes) if key.startswith(prefix))
        return self._views[prefix]

    def apply_events(self, deadline: float) -> bool:
        """Apply the watch's events, waiting for some until the deadline. Return False if it has ended."""
        if self._stream is None:
            sleep_within(POLL_INTERVAL_S, deadline)
            return True
        try:
            messages = [parse_reply(OK, line, self._where) for line in self._stream.lines(deadline)]
        except (OSError, EtcdUnavailable):
            messages = [Refusal(0, "cut off")]
        if messages:
            self._heard()
        for message in messages:
            if isinstance(message, Refusal) or message.canceled:
                self.close()
                return False
            for deleted, found in message.events:
                self._health.note_event()
                self._apply(deleted, node_of(found))
        return True

    def _apply(self, deleted: bool, node: model.Node) -> None:
        if node.modified <= self._read_at:
            return
        self.revision = node.modified
        self._views.clear()
        if deleted:
            self._nodes.pop(node.key, None)
        else:
            self._nodes[node.key] = node


def lease_id(name: str) -> int:
    """Return etcd's number for a lease of the model.

    It is the same for all nodes, so that a repeated grant gives the same lease.
    """
    return int.from_bytes(blake2b(name.encode(), digest_size=8).digest(), "big") >> 1 or 1


def node_of(found: Found) -> model.Node:
    """Convert a key to the model's form, with etcd's number as the name of its lease.

    Bytes that are not UTF-8 cannot be ours, so they become a text that no node writes.
    """
    return model.Node(
        key=found.key.decode(errors="backslashreplace"),
        value=found.value.decode(errors="backslashreplace"),
        created=found.created,
        modified=found.modified,
        lease=f"{found.lease:x}" if found.lease else None,
    )


def view_of(found: Iterable[Found]) -> model.View:
    return tuple(sorted(map(node_of, found)))


def _transaction(request: model.Txn, reads: Iterable[Fields]) -> Fields:
    read = [{"request_range": fields} for fields in reads]
    return {
        "compare": [_compare(compare) for compare in request.compare],
        "success": [*map(_write, request.then), *read],
        "failure": [*map(_write, request.otherwise), *read],
    }


def _compare(compare: model.Compare) -> Fields:
    target, field = ("CREATE", "create_revision") if isinstance(compare, model.Created) else ("MOD", "mod_revision")
    return {"key": as_base64(compare.key), "target": target, field: compare.revision}


def _write(write: model.Write) -> Fields:
    if isinstance(write, model.Delete):
        return {"request_delete_range": {"key": as_base64(write.key)}}
    return {"request_put": put_fields(write)}


def put_fields(write: model.Put) -> Fields:
    """Return the fields of a request that writes one key."""
    lease = 0 if write.lease is None else lease_id(write.lease)
    return {"key": as_base64(write.key), "value": as_base64(write.value), "lease": lease}
