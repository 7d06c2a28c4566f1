"""etcd's v3 JSON gateway on the model's key space. The model has no time and no watches, so these are added here."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any

from rallypoint.model.etcd3 import store as model
from rallypoint.testing.simulation.etcd_process import EtcdProcess
from rallypoint.testing.simulation.network import Socket

Fields = Mapping[str, Any]
MIN_TTL_S = 2
ELECTION_TIMEOUT_S = 1
MAX_TXN_OPS = 128
_NO_LEASE = 404, 5, "etcdserver: requested lease not found"
_LEASE_EXISTS = 400, 9, "etcdserver: lease already exists"
_TOO_MANY_OPERATIONS = 400, 3, "etcdserver: too many operations in txn request"
_FUTURE_REVISION = 400, 11, "etcdserver: mvcc: required revision is a future revision"
_COMPACTED = 400, 11, "etcdserver: mvcc: required revision has been compacted"
_NO_SPACE = 429, 8, "etcdserver: mvcc: database space exceeded"


class _RefusedError(Exception):
    """Its arguments are the status of HTTP, the code of gRPC, and the message."""


@dataclass
class _Lease:
    ttl: int
    ends_at: float = 0.0


class V3Api:
    """The v3 API of a simulated etcd. Values stay in base64. While ``alarms`` is not 0, etcd is out of space."""

    def __init__(self, server: EtcdProcess) -> None:
        self.store = model.Store(revision=1)
        self.alarms = 0
        self.watches: dict[Socket, tuple[str, str]] = {}
        self._server = server
        self._leases: dict[str, _Lease] = {}
        self._history: list[tuple[int, str, Fields]] = []
        self._compacted = 0
        self._reads: dict[str, bytes] = {}
        """The responses to the reads of this revision. Agents that poll repeat them."""

    def serve(self, connection: Socket, path: str, body: str) -> None:
        if path == "watch":
            self._watch(connection, json.loads(body)["create_request"])
        else:
            self._server.reply(connection, self.respond(path, body))

    def respond(self, path: str, body: str) -> bytes:
        """Perform any request but a watch, and return its response."""
        if path != "kv/range":
            return self._respond(path, body)
        if body not in self._reads:
            self._reads[body] = self._respond(path, body)
        return self._reads[body]

    def add_foreign_events(self, count: int) -> None:
        """Let other users of this etcd write so many times, and compact the history."""
        self.store = replace(self.store, revision=self.store.revision + count)
        self._compacted = self.store.revision
        self._reads.clear()

    def snapshot(self, server: EtcdProcess) -> V3Api:
        """Return a copy of the present keys, from which ``server`` can answer reads."""
        twin = copy(self)
        twin._server, twin._reads = server, {}
        return twin

    def disarm_alarm(self) -> None:
        self.alarms -= 1

    def renew_all_leases(self) -> None:
        """Renew all leases as a new leader does, because nobody could renew one while there was no leader."""
        for lease in self._leases.values():
            lease.ends_at = self._server.world.now + lease.ttl + ELECTION_TIMEOUT_S

    def _respond(self, path: str, body: str) -> bytes:
        try:
            answer = self._with_header(self._perform(path, json.loads(body)))
        except _RefusedError as error:
            status, code, message = error.args
            return self._server.response(status, {"error": message, "code": code, "message": message})
        return self._server.response(200, {"result": answer} if path == "lease/keepalive" else answer)

    def _perform(self, path: str, fields: Fields) -> Fields:
        name, now = str(fields.get("ID")), self._server.world.now
        lease = self._leases.get(name)
        match path:
            case "kv/range":
                return self._read(fields)
            case "kv/txn":
                return self._transact(fields)
            case "kv/put":
                self._transact({"success": [{"request_put": fields}]})
            case "kv/deleterange":
                self._transact({"success": [{"request_delete_range": fields}]})
            case "lease/grant":
                if self.alarms or lease is not None:
                    raise _RefusedError(*(_NO_SPACE if self.alarms else _LEASE_EXISTS))
                ttl = max(MIN_TTL_S, int(fields["TTL"]))
                lease = self._leases[name] = _Lease(ttl, now + ttl)
                self.store = model.apply(self.store, model.Grant(name, ttl))[0]
                self._expire_when_due(name, lease)
                return {"ID": name, "TTL": ttl}
            case "lease/keepalive":
                if lease is not None and lease.ends_at > now:
                    lease.ends_at = now + lease.ttl
                    return {"ID": name, "TTL": lease.ttl}
            case "lease/timetolive":
                return {"TTL": -1} if lease is None else {"TTL": int(lease.ends_at - now), "grantedTTL": lease.ttl}
            case "lease/revoke":
                if lease is None:
                    raise _RefusedError(*_NO_LEASE)
                self._revoke(name)
            case _:
                raise NotImplementedError(f"the simulated etcd does not know /v3/{path}")
        return {}

    def _read(self, fields: Fields) -> Fields:
        nodes = self._past_nodes_in(fields) if fields.get("revision") else self._nodes_in(fields)
        shown = [node for node in nodes if node.modified >= int(fields.get("min_mod_revision", 0))]
        if fields.get("keys_only"):
            shown = [node._replace(value="") for node in shown]
        return {"count": len(nodes), "kvs": [] if fields.get("count_only") else list(map(_describe, shown))}

    def _nodes_in(self, fields: Fields) -> Sequence[model.Node]:
        low, high = _key_range(fields)
        nodes = self.store.nodes
        return nodes[bisect_left(nodes, (low,)) : bisect_left(nodes, (high,))]

    def _past_nodes_in(self, fields: Fields) -> Sequence[model.Node]:
        (low, high), revision = _key_range(fields), int(fields["revision"])
        if revision > self.store.revision:
            raise _RefusedError(*_FUTURE_REVISION)
        if revision < self._compacted:
            raise _RefusedError(*_COMPACTED)
        last = {key: event for written, key, event in self._history if written <= revision and low <= key < high}
        present = ((key, event["kv"]) for key, event in sorted(last.items()) if "type" not in event)
        return [
            model.Node(key, it["value"], it["create_revision"], it["mod_revision"], it["lease"]) for key, it in present
        ]

    def _transact(self, fields: Fields) -> Fields:
        """Perform a transaction. Its reads see all of its writes. The product puts the reads last."""
        success, failure = fields.get("success", ()), fields.get("failure", ())
        if max(len(success), len(failure)) > MAX_TXN_OPS:
            raise _RefusedError(*_TOO_MANY_OPERATIONS)
        if self.alarms and any("request_put" in part for part in (*success, *failure)):
            raise _RefusedError(*_NO_SPACE)
        compares = tuple(map(_compare, fields.get("compare", ())))
        txn = model.Txn(compares, self._writes(success), self._writes(failure))
        store, reply = model.apply(self.store, txn)
        if not isinstance(reply, model.Done):
            raise _RefusedError(*_NO_LEASE)
        self._commit(store, sorted({write.key for write in (txn.then if reply.held else txn.otherwise)}))
        responses = [
            {"response_range": self._with_header(self._read(part["request_range"]))} if "request_range" in part else {}
            for part in (success if reply.held else failure)
        ]
        return {"succeeded": reply.held, "responses": responses}

    def _writes(self, parts: Iterable[Fields]) -> tuple[model.Write, ...]:
        writes: list[model.Write] = []
        for part in parts:
            if put := part.get("request_put"):
                lease = str(put["lease"]) if put.get("lease") else None
                writes.append(model.Put(_decode(put["key"]), put.get("value", ""), lease))
            elif delete := part.get("request_delete_range"):
                writes += [model.Delete(node.key) for node in self._nodes_in(delete)]
        return tuple(writes)

    def _expire_when_due(self, name: str, lease: _Lease) -> None:
        if self._leases.get(name) is lease:
            if lease.ends_at <= self._server.world.now:
                self._revoke(name)
            else:
                self._server.expire_at(lease.ends_at, partial(self._expire_when_due, name, lease))

    def _revoke(self, name: str) -> None:
        del self._leases[name]
        self._commit(model.expire(self.store, name), [node.key for node in self.store.nodes if node.lease == name])

    def _commit(self, store: model.Store, keys: Sequence[str]) -> None:
        """Take over the store, in which only these sorted keys may have changed, and tell those who watch them."""
        before, self.store, revision = self.store, store, store.revision
        if revision == before.revision:
            return
        self._reads.clear()
        written = filter(None, map(store.get, keys))
        events: list[tuple[int, str, Fields]] = [(revision, node.key, {"kv": _describe(node)}) for node in written]
        for key in [key for key in keys if before.get(key) and not store.get(key)]:
            events.append((revision, key, {"type": "DELETE", "kv": {"key": _encode(key), "mod_revision": revision}}))
        self._history += events
        first, last = keys[0], keys[-1]
        for connection in [it for it, (low, high) in self.watches.items() if first < high and low <= last]:
            self._notify(connection, events)

    def _watch(self, connection: Socket, fields: Fields) -> None:
        self.watches[connection] = _key_range(fields)
        self._server.reply(connection, b"HTTP/1.0 200 OK\r\n\r\n" + self._line({"created": True}))
        if 0 < (start := int(fields.get("start_revision", 0))) < self._compacted:
            del self.watches[connection]
            self._server.reply(connection, self._line({"canceled": True, "compact_revision": self._compacted}))
        elif start:
            self._notify(connection, [event for event in self._history if event[0] >= start])

    def _notify(self, connection: Socket, events: Sequence[tuple[int, str, Fields]]) -> None:
        low, high = self.watches[connection]
        if watched := [event for _, key, event in events if low <= key < high]:
            self._server.notify(connection, self._line({"events": watched}))

    def _line(self, fields: Fields) -> bytes:
        return json.dumps({"result": self._with_header(fields)}).encode() + b"\n"

    def _with_header(self, fields: Fields) -> Fields:
        return {"header": {"revision": self.store.revision, "cluster_id": self._server.cluster_id}, **fields}


@lru_cache(maxsize=1024)
def _decode(key: str) -> str:
    return b64decode(key).decode("latin-1")


def _encode(key: str) -> str:
    return b64encode(key.encode("latin-1")).decode()


def _key_range(fields: Fields) -> tuple[str, str]:
    low = _decode(fields["key"])
    return low, _decode(fields["range_end"]) if "range_end" in fields else f"{low}\0"


def _compare(fields: Fields) -> model.Compare:
    if fields.get("result", "EQUAL") != "EQUAL" or fields["target"] not in ("MOD", "CREATE"):
        raise NotImplementedError(f"the simulated etcd does not know the comparison {fields}")
    if fields["target"] == "MOD":
        return model.Modified(_decode(fields["key"]), int(fields["mod_revision"]))
    return model.Created(_decode(fields["key"]), int(fields["create_revision"]))


@lru_cache(maxsize=1024)
def _describe(node: model.Node) -> Fields:
    revisions = {"create_revision": node.created, "mod_revision": node.modified}
    return {"key": _encode(node.key), "value": node.value, "lease": int(node.lease or 0), **revisions}
