"""etcd's v2 API on the model's key space. The model has no time, no history and no watches, so these are added here."""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Mapping
from copy import copy
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote

from rallypoint.model.etcd import store as model
from rallypoint.testing.simulation.etcd_process import EtcdProcess
from rallypoint.testing.simulation.network import Socket

HISTORY_EVENTS = 1000
INDEX_CLEARED = 401
_STATUSES = {model.NOT_FOUND: 404, model.COMPARE_FAILED: 412, model.ALREADY_EXISTS: 412, model.NOT_A_FILE: 403}


class _Event(NamedTuple):
    """``content`` is None for a refresh, which takes a place in the history but wakes no watch."""

    number: int
    key: str
    content: Mapping[str, Any] | None


class _Watch(NamedTuple):
    key: str
    is_recursive: bool
    since: int

    def matches(self, event: _Event) -> bool:
        if event.number < self.since or event.content is None:
            return False
        return event.key == self.key or (self.is_recursive and event.key.startswith(f"{self.key.rstrip('/')}/"))


class V2Api:
    def __init__(self, server: EtcdProcess) -> None:
        self.store = model.Store()
        self.watches: dict[Socket, _Watch] = {}
        self._server = server
        self._created: dict[str, int] = {}
        self._ends_at: dict[str, float] = {}
        self._history: deque[_Event] = deque(maxlen=HISTORY_EVENTS)
        self._reads: dict[tuple[str, bool], bytes] = {}
        """The responses to the reads since the last change. Agents that poll repeat them."""
        self._ttls_in_reads: list[int] = []

    def serve(self, connection: Socket, method: str, target: str, body: str) -> None:
        key, fields = _parse(target, body)
        if "wait" in fields:
            since = int(fields.get("waitIndex", self.store.index + 1))
            self._watch(connection, _Watch(key, fields.get("recursive") == "true", since))
        elif method == "GET":
            self._server.reply(connection, self._read(key, is_recursive=fields.get("recursive") == "true"))
        else:
            self._server.reply(connection, self._write(method, key, fields))

    def add_foreign_events(self, count: int) -> None:
        """Let other users of this etcd write so many times, which pushes older events out of the history."""
        first = self.store.index + 1
        self.store = replace(self.store, index=self.store.index + count)
        self._history.extend(_Event(number, "", None) for number in range(first, first + count))
        self._reads.clear()

    def ttl_of(self, key: str) -> int | None:
        return math.ceil(self._ends_at[key] - self._server.world.now) if key in self._ends_at else None

    def delete(self, key: str) -> int:
        """Delete a key as an operator would, and return the index of that."""
        self._write("DELETE", key, {})
        return self.store.index

    def snapshot(self, server: EtcdProcess) -> V2Api:
        """Return a copy of the present keys, from which ``server`` can answer reads."""
        twin = copy(self)
        twin._server, twin._reads, twin._created, twin._ends_at = server, {}, {**self._created}, {**self._ends_at}
        return twin

    def _read(self, key: str, *, is_recursive: bool) -> bytes:
        now = self._server.world.now
        if (ttls := [math.ceil(ends_at - now) for ends_at in self._ends_at.values()]) != self._ttls_in_reads:
            self._reads, self._ttls_in_reads = {}, ttls
        if (key, is_recursive) not in self._reads:
            reply = model.apply(self.store, model.Get(key))[1]
            if isinstance(reply, model.Failed) and key != "/":
                response = self._refusal(reply.code, key)
            else:
                node = self._describe(key, math.inf if is_recursive else 1)
                response = self._response(200, {"action": "get", "node": node})
            self._reads[key, is_recursive] = response
        return self._reads[key, is_recursive]

    def _write(self, method: str, key: str, fields: Mapping[str, str]) -> bytes:
        old = self.store.get(key)
        action, request = _translate(method, key, fields, old)
        previous = {} if old is None else {"prevNode": self._describe(key, 0)}
        if method == "DELETE" and fields.get("recursive") == "true" and old is not None:
            self._empty_directory(key)
        self.store, reply = model.apply(self.store, request)
        if isinstance(reply, model.Failed):
            return self._refusal(reply.code, key)
        if action in ("set", "create"):
            self._created[key] = self.store.index
        self._set_ttl(key, fields.get("ttl"))
        content = self._publish(action, key, previous, is_refresh="refresh" in fields)
        return self._response(201 if old is None else 200, content)

    def _empty_directory(self, key: str) -> None:
        """Put a plain key in the place of the directory, because the model deletes only those."""
        nodes = {name: node for name, node in self.store.nodes if not name.startswith(f"{key}/")}
        self.store = replace(self.store, nodes=tuple((nodes | {key: model.Node("")}).items()))
        self._ends_at = {name: ends_at for name, ends_at in self._ends_at.items() if name in nodes}

    def _set_ttl(self, key: str, ttl: str | None) -> None:
        self._ends_at.pop(key, None)
        if ttl:
            ends_at = self._ends_at[key] = self._server.world.now + int(ttl)
            self._server.expire_at(ends_at, partial(self._expire, key, ends_at))

    def _expire(self, key: str, ends_at: float) -> None:
        if self._ends_at.get(key) == ends_at:
            del self._ends_at[key]
            previous = {"prevNode": self._describe(key, 0)}
            self.store = model.expire(self.store, key)
            self._publish("expire", key, previous)

    def _publish(
        self, action: str, key: str, previous: Mapping[str, Any], *, is_refresh: bool = False
    ) -> Mapping[str, Any]:
        self._reads.clear()
        content = {"action": action, "node": self._describe(key, 0), **previous}
        event = _Event(self.store.index, key, None if is_refresh else content)
        self._history.append(event)
        for connection in [connection for connection, watch in self.watches.items() if watch.matches(event)]:
            self._end_watch(connection, event)
        return content

    def _describe(self, key: str, depth: float) -> Mapping[str, Any]:
        node = model.Node(None) if key == "/" else self.store.get(key)
        modified = self.store.index if node is None else node.modified
        fields: dict[str, Any] = {
            "key": key,
            "modifiedIndex": modified,
            "createdIndex": self._created.get(key, modified),
        }
        if key in self._ends_at:
            fields["ttl"] = self.ttl_of(key)
        if node is not None and node.is_dir:
            parent = key.rstrip("/")
            children = [name for name, _ in self.store.nodes if depth and name.rpartition("/")[0] == parent]
            fields.update(dir=True, nodes=[self._describe(child, depth - 1) for child in children])
        elif node is not None:
            fields["value"] = node.value
        return fields

    def _watch(self, connection: Socket, watch: _Watch) -> None:
        if len(self._history) == HISTORY_EVENTS and watch.since < self._history[0].number:
            self._server.reply(connection, self._refusal(INDEX_CLEARED, "the requested history has been cleared"))
            return
        head = f"HTTP/1.1 200 OK\r\nX-Etcd-Index: {self.store.index}\r\nTransfer-Encoding: chunked\r\n\r\n"
        self._server.reply(connection, head.encode())
        self.watches[connection] = watch
        if watch.since <= self.store.index and (event := next(filter(watch.matches, self._history), None)):
            self._end_watch(connection, event)

    def _end_watch(self, connection: Socket, event: _Event) -> None:
        del self.watches[connection]
        body = json.dumps(event.content)
        self._server.notify(connection, f"{len(body):x}\r\n{body}\r\n0\r\n\r\n".encode())

    def _refusal(self, code: int, cause: str) -> bytes:
        content = {"errorCode": code, "message": model.ERROR_NAMES.get(code), "cause": cause, "index": self.store.index}
        return self._response(_STATUSES.get(code, 400), content)

    def _response(self, status: int, content: Mapping[str, Any]) -> bytes:
        return self._server.response(status, content, f"X-Etcd-Index: {self.store.index}\r\n")


@lru_cache(maxsize=1024)
def _parse(target: str, body: str) -> tuple[str, Mapping[str, str]]:
    """Return the key and the fields of a request."""
    path, _, query = target.partition("?")
    return unquote(path).rstrip("/") or "/", dict(parse_qsl(body or query, keep_blank_values=True))


def _translate(method: str, key: str, fields: Mapping[str, str], old: model.Node | None) -> tuple[str, model.Request]:
    """Return etcd's name of the action, and the model's request."""
    held = "" if old is None else old.value or ""
    ttl = float(fields["ttl"]) if fields.get("ttl") else None
    value = held if "refresh" in fields else fields.get("value", "")
    if "prevIndex" in fields:
        index = int(fields["prevIndex"])
        if method == "PUT" or old is None or old.modified != index:
            return "compareAndSwap", model.CasIndex(key, index, value, ttl)
        return "compareAndDelete", model.Delete(key)
    if method == "DELETE":
        if "prevValue" in fields:
            return "compareAndDelete", model.Cad(key, fields["prevValue"])
        return "delete", model.Delete(key)
    if "prevValue" in fields:
        return "compareAndSwap", model.Cas(key, fields["prevValue"], value, ttl)
    if fields.get("prevExist") == "true":
        return "update", model.Cas(key, held, value, ttl)
    if fields.get("prevExist") == "false":
        return "create", model.Mkdir(key) if "dir" in fields else model.Create(key, value, ttl)
    return "set", model.Put(key, value, ttl)
