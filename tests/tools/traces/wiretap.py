"""Records the etcd requests of an unmodified node of PyTorch in a proxy, and turns them into a trace of the model.

The wire does not show whether a read ends a wait or is only a poll. The model's state machine decides that, as it does
in a replay (``replay.asking``). Of consecutive reads, the last one counts, because the node that runs PyTorch's last
call reads once more before it goes on, whatever the result is. A request that the machine does not expect is recorded
unchanged, so that the model and TLC reject it.
"""

from __future__ import annotations

import io
import json
import re
import socket
from collections.abc import Iterable
from dataclasses import dataclass, replace
from http.client import HTTPResponse
from types import SimpleNamespace
from typing import TypeAlias

from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.rules import Rules, active_version_key, version_counter_key
from rallypoint.model.etcd.store import Reply, Request
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Worker
from rallypoint.testing.proxies.gate import is_renewal, is_watch
from rallypoint.testing.proxies.proxy import Exchange, FaultProxy, ProxyFault, _Reader
from rallypoint.testing.traces.record import ASK, LEASE, MEET, Attempt, History, Met, Record
from rallypoint.testing.traces.replay import asking, ways

_OURS = re.compile(r"/(active_version|version_counter|v_\d+(/(alive|waiter|rank)_[^/]+)?)")


@dataclass(frozen=True, slots=True)
class Wire:
    """One request, with the body and the X-Etcd-Index of its reply. They are None and 0 if the reply was lost."""

    exchange: Exchange
    body: bytes | None = None
    index: int = 0


@dataclass(frozen=True, slots=True)
class Called:
    """The node has begun the attempt with this id, in next_rendezvous or, the first time, in its constructor."""

    id: str


Heard: TypeAlias = "Wire | Called | Met"


class Tap(FaultProxy):
    """A proxy for one node. It appends each exchange to ``heard``, in the order in which the node learns of them.

    It advertises itself as the only etcd, so that the node never bypasses it. Its only fault is DROP_REPLY.
    """

    def __init__(self, upstream: tuple[str, int]) -> None:
        self.heard: list[Heard] = []
        self._watching: dict[int, socket.socket] = {}
        super().__init__(upstream)

    def _decide(self, exchange: Exchange, client: socket.socket) -> bytes | None:
        if is_watch(exchange):
            self._watching[exchange.number] = client
        return _answer(f"http://{self.endpoint}") if exchange.path == "/v2/machines" else None

    def _reply(self, exchange: Exchange, reader: _Reader) -> tuple[int, bytes]:
        """Pass on the headers of a long poll at once, as etcd does. How a client treats a timeout depends on that."""
        if not is_watch(exchange):
            status, reply = super()._reply(exchange, reader)
            self.heard.append(Wire(exchange) if exchange.fault is ProxyFault.DROP_REPLY else _replied(exchange, reply))
            return status, reply
        self.heard.append(Wire(exchange))
        head = reader.until(b"\r\n\r\n")
        self._watching.pop(exchange.number).sendall(head)
        reader.buffer = head + reader.buffer
        status, reply = super()._reply(exchange, reader)
        return status, reply.removeprefix(head)


def _answer(text: str) -> bytes:
    return f"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode()


def _replied(exchange: Exchange, reply: bytes) -> Wire:
    response = HTTPResponse(SimpleNamespace(makefile=lambda _: io.BytesIO(reply)))  # type: ignore[arg-type]
    response.begin()
    return Wire(exchange, response.read(), int(response.getheader("X-Etcd-Index", 0)))


# --- on the wire, and in the model --------------------------------------------------------------------------------


def history(rules: Rules, heard: Iterable[Heard]) -> History:
    """Return what one node has done, as our own recorder would have written it."""
    reading = _Reading(rules)
    for what in heard:
        reading.take(what)
    return reading.history


class _Reading:
    def __init__(self, rules: Rules) -> None:
        self.history: History = []
        self._rules = rules
        self._worker = Worker("")
        self._records = 0
        self._watched = False
        self._cut = False  # its last request was not answered
        self._before_read: Worker | None = None  # where the worker was, if its last request was a read

    def take(self, what: Heard) -> None:
        if isinstance(what, Called):
            self._call(what)
        elif isinstance(what, Met):
            self.history.append(replace(what, number=self._records))
        elif _OURS.fullmatch(what.exchange.key.removeprefix(self._rules.root)):
            if is_watch(what.exchange):
                self._watched = True
            else:
                self._exchange(what)
        elif is_watch(what.exchange) and what.exchange.key == self._rules.root:
            self._watched = True

    def _call(self, called: Called) -> None:
        if self.history:
            before = self._worker if self._worker.pc == machine.MEMBER else Worker("")
            self._worker = machine.reenter(self._rules, before, called.id)
        else:
            self._worker = machine.fresh(self._rules, called.id)
        self.history.append(Attempt(self._records, self._worker))

    def _exchange(self, wire: Wire) -> None:
        request = request_of(self._rules, wire.exchange)
        kind = LEASE if is_renewal(wire.exchange) or _same_value(request) else ASK
        if kind == ASK and self._worker.pc not in machine.ENDED:
            kind, request = self._wanted(request)
            if kind == ASK and self._before_read is not None and request == etcd.Get(active_version_key(self._rules)):
                kind = self._read_again()
        reply, index = reply_of(self._rules, request, wire)
        self.history.append(Record(self._records, kind, request, reply, index))
        self._records += 1
        if kind == MEET:
            self._watched = False
            self._before_read = self._worker if isinstance(request, etcd.Get) else None
            found = asking(self._rules, self._worker, request, cut=self._cut)
            self._cut = reply is None
            if found is not None:
                self._worker = found[1] if reply is None else machine.step(self._rules, found[1], reply)

    def _read_again(self) -> str:
        """Count the previous read as a poll, and this one as the step of the protocol."""
        assert self._before_read is not None
        self._worker = self._before_read
        for place in range(len(self.history) - 1, -1, -1):
            item = self.history[place]
            if isinstance(item, Record) and item.kind == MEET:
                self.history[place] = replace(item, kind=ASK)
                break
        return MEET

    def _wanted(self, request: Request) -> tuple[str, Request]:
        """Return the request in the form that the machine expects, or else unchanged."""
        if asking(self._rules, self._worker, request, cut=self._cut) is not None:
            return MEET, request
        if request == etcd.Get(active_version_key(self._rules)) and self._watched:
            for _, ready in ways(self._rules, self._worker, cut=self._cut):
                wanted = machine.want(self._rules, ready)
                if isinstance(wanted, etcd.Await):
                    return MEET, etcd.Await(wanted.key, wanted.seen)
        return ASK if isinstance(request, etcd.Get | etcd.List) else MEET, request


def _same_value(request: Request) -> bool:
    return isinstance(request, etcd.Cas) and request.prev == request.value


def request_of(rules: Rules, exchange: Exchange) -> Request:
    """Translate a request on the wire into that of the model."""
    key, form = exchange.key, exchange.form
    value, ttl = form.get("value", ""), float(form["ttl"]) if form.get("ttl") else None
    if exchange.method == "GET":
        directory = re.fullmatch(r"/v_\d+", key.removeprefix(rules.root))
        return etcd.List(key) if directory else etcd.Get(key)
    if exchange.method == "DELETE":
        return etcd.Cad(key, form["prevValue"]) if "prevValue" in form else etcd.Delete(key)
    if is_renewal(exchange):
        return etcd.Refresh(key, ttl or 0)
    if form.get("dir") == "true":
        return etcd.Mkdir(key)
    if "prevValue" in form:
        return etcd.Cas(key, form["prevValue"], value, ttl)
    if "prevIndex" in form and key == version_counter_key(rules):  # The model compares the previous value instead.
        return etcd.Cas(key, str(int(value) - 1), value, ttl)
    return etcd.Create(key, value, ttl) if form.get("prevExist") == "false" else etcd.Put(key, value, ttl)


def reply_of(rules: Rules, request: Request, wire: Wire) -> tuple[Reply | None, int]:
    """Return the model's reply and its index, or (None, 0) if the node got no reply."""
    if wire.body is None:
        return None, 0
    body = json.loads(wire.body)
    if "errorCode" in body:
        failed = etcd.Failed(body["errorCode"], body["index"])
        absent = isinstance(request, etcd.Await) and failed.code == etcd.NOT_FOUND
        return etcd.Snapshot(None, ()) if absent else failed, body["index"]
    node = body["node"]
    value = None if node.get("dir") else node.get("value", "")
    if isinstance(request, etcd.Await):
        return etcd.Snapshot(value, ()), wire.index
    if isinstance(request, etcd.List):
        return etcd.Listing(tuple(sorted(child["key"] for child in node.get("nodes", ())))), wire.index
    if isinstance(request, etcd.Get):
        return etcd.Done(value), wire.index
    deleted = isinstance(request, etcd.Cad | etcd.Delete)
    return etcd.Done(None if deleted else value), node["modifiedIndex"]
