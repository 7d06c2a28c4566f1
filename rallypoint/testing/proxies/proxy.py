"""A proxy in front of one etcd that injects network faults on demand.

It can lose or delay a request or its reply, cut connections, and refuse new ones. It records every request, so that a
test can check what it has exercised. Each connection has one thread, and ``close`` ends them all.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum
from multiprocessing.connection import wait
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, TypeAlias
from urllib.parse import parse_qsl, unquote, urlsplit

from httptools import HttpParserError, HttpRequestParser, HttpResponseParser

from rallypoint.impl.etcd_server import find_free_port

if TYPE_CHECKING:
    from typing_extensions import Self

V3_WATCH = "/v3/watch"  # Its reply is a stream that lasts until one side closes.
V3_READS = {V3_WATCH, "/v3/kv/range", "/v3/lease/keepalive", "/v3/auth/authenticate", "/v3/cluster/member/list"}
MEMBER_LISTS = {"/v2/members", "/v3/cluster/member/list"}  # Their true answers let a client go around a proxy.
CLOSE_TIMEOUT_S = 10.0


class ProxyFault(Enum):
    """What happens to a request that a rule picks."""

    DROP_REPLY = "carried out by etcd, then the connection is closed without the reply"
    DROP_REQUEST = "the connection is closed, etcd never sees the request"
    DELAY_REPLY = "carried out at once, the reply comes later"
    DELAY_REQUEST = "carried out later, even if the client has gone by then"


@dataclass(frozen=True, slots=True)
class Exchange:
    """One request that has reached the proxy."""

    number: int
    """Its position among all requests, from 0."""
    method: str
    path: str
    key: str
    """The decoded path below /v2/keys, or an empty text for any other path."""
    form: dict[str, str] = field(hash=False)
    """The fields of the query and of the body."""
    status: int | None = None
    """The HTTP status of etcd's reply, or None if there has been none."""
    fault: ProxyFault | None = None
    """The fault that an order has injected."""
    body: bytes = b""


Predicate: TypeAlias = Callable[[Exchange], bool]


def parse_exchange(method: str, target: str, body: bytes) -> Exchange:
    address = urlsplit(target)
    form = dict(parse_qsl(address.query, keep_blank_values=True))
    form.update(parse_qsl(body.decode("utf-8", "replace"), keep_blank_values=True))
    path = unquote(address.path)
    key = path.removeprefix("/v2/keys") if path.startswith("/v2/keys") else ""
    return Exchange(0, method, path, key, form, body=body)


def is_write(exchange: Exchange) -> bool:
    """Return whether the request could change a key."""
    return exchange.method in {"PUT", "POST", "DELETE"} and exchange.path not in V3_READS


def is_any(exchange: Exchange) -> bool:
    """Match every request."""
    return True


@dataclass(slots=True)
class Order:
    """An order to inject a fault into some of the requests that match ``when``."""

    fault: ProxyFault
    when: Predicate
    turns: range
    """Which of the matching requests get the fault, counted from 1."""
    seconds: float
    """The longest time that a delay lasts."""
    gate: threading.Event = field(default_factory=threading.Event)
    """Ends a delay early."""
    turn: int = 0
    """How many requests have matched so far."""

    def picks(self, exchange: Exchange) -> bool:
        """Count the request if it matches, and return whether it gets the fault."""
        is_used_up = self.turn + 1 >= self.turns.stop
        if is_used_up or not self.when(exchange):
            return False
        self.turn += 1
        return self.turn in self.turns


class FaultProxy:
    """Listens on 127.0.0.1, and forwards to ``upstream`` (host, port) until it is closed.

    It listens on the bound socket ``reserved`` if one is given, and otherwise on a free port.
    """

    def __init__(self, upstream: tuple[str, int], reserved: socket.socket | None = None) -> None:
        self.upstream = upstream
        self._changed = threading.Condition()
        self._rules: list[Order] = []
        self._seen: list[Exchange] = []
        self._sockets: set[socket.socket] = set()
        self._silent: set[socket.socket] = set()
        self._threads: list[threading.Thread] = []
        self._closing = threading.Event()
        self._listener: socket.socket | None = None
        listener = reserved or find_free_port()
        self.host, self.port = listener.getsockname()
        self._listen(listener)

    @property
    def endpoint(self) -> str:
        """The HOST:PORT that clients connect to."""
        return f"{self.host}:{self.port}"

    def order(
        self, fault: ProxyFault, when: Predicate = is_write, *, nth: int = 1, times: int = 1, seconds: float = 60.0
    ) -> threading.Event:
        """Inject a fault into ``times`` requests that match ``when``, starting with the ``nth`` from now.

        A delay lasts for ``seconds``, or until the returned event is set. If several orders match a request, the
        earliest one that is not used up applies.
        """
        rule = Order(fault, when, range(nth, nth + times), seconds)
        with self._changed:
            self._rules.append(rule)
        return rule.gate

    def seen(self) -> list[Exchange]:
        """Return all requests so far, in the order of their arrival."""
        with self._changed:
            return list(self._seen)

    def await_seen(self, when: Predicate, timeout: float = 10.0) -> Exchange:
        """Wait for a request that matches ``when``, and return it. Raises TimeoutError.

        To wait for etcd's reply as well, let ``when`` check the ``status``.
        """
        with self._changed:
            found = self._changed.wait_for(lambda: next(filter(when, self._seen), None), timeout)
            if found is None:
                raise TimeoutError(f"no such request among the {len(self._seen)} that came in")
            return found

    def cut(self) -> None:
        """Close all connections. New ones are still accepted."""
        with self._changed:
            for sock in self._sockets:
                _shut(sock)

    def silence(self) -> None:
        """Make the open v3 watches go silent without closing them, as a load balancer that has forgotten them does."""
        with self._changed:
            self._silent |= self._sockets

    def refuse(self) -> None:
        """Refuse new connections (the port is closed) and cut those that are open."""
        with self._changed:
            listener, self._listener = self._listener, None
        if listener is not None:
            _shut(listener)
            listener.close()
        self.cut()

    def admit(self) -> None:
        """Accept connections again after ``refuse``, on the same port."""
        if self._listener is None and not self._closing.is_set():
            self._listen(socket.create_server((self.host, self.port)))

    def _listen(self, listener: socket.socket) -> None:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # ``admit`` reuses the port after ``refuse``.
        listener.listen(256)
        self._listener = listener
        self._start(self._accept, listener)

    def close(self) -> None:
        """Close all connections and end all threads. Raises RuntimeError if a thread does not end in time."""
        self._closing.set()
        with self._changed:
            for rule in self._rules:
                rule.gate.set()
        self.refuse()
        deadline = time.monotonic() + CLOSE_TIMEOUT_S
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        alive = [thread.name for thread in self._threads if thread.is_alive()]
        if alive:
            raise RuntimeError(f"proxy threads still run: {alive}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self, target: Callable[[socket.socket], None], sock: socket.socket) -> None:
        thread = threading.Thread(target=target, args=(sock,), name=f"proxy:{self.port}", daemon=True)
        with self._changed:
            self._threads = [other for other in self._threads if other.is_alive()]
            thread.start()
            self._threads.append(thread)

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                client, _ = listener.accept()
            except OSError:
                return
            with self._changed:
                if self._listener is not listener:  # ``refuse`` came first, and has missed this connection.
                    client.close()
                    return
                self._keep(client)
                self._start(self._serve, client)

    def _keep(self, sock: socket.socket) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self._changed:
            self._sockets.add(sock)
            if self._closing.is_set():
                _shut(sock)

    def _serve(self, client: socket.socket) -> None:
        """Forward the requests of one client connection over a connection of their own to etcd."""
        server: socket.socket | None = None
        reader = _Reader(client)
        try:
            while True:
                request, exchange = self._request(reader, server)
                exchange, rule = self._record(exchange)
                decided = self._decide(exchange, client)
                if isinstance(decided, bytes):
                    client.sendall(decided)
                    continue
                if ProxyFault.DROP_REQUEST in (decided, exchange.fault):
                    return
                exchange = replace(exchange, fault=decided or exchange.fault)
                if rule is not None and rule.fault is ProxyFault.DELAY_REQUEST:
                    rule.gate.wait(rule.seconds)
                if server is None:
                    server = socket.create_connection(self.upstream, timeout=5)
                    server.settimeout(None)
                    self._keep(server)
                server.sendall(request)
                if exchange.path == V3_WATCH:
                    self._pass_on(exchange, server, client)
                    return
                outlives_client = rule is not None and rule.fault is not ProxyFault.DELAY_REPLY
                status, reply = self._reply(exchange, _Reader(server, None if outlives_client else client))
                self._update(exchange, status, reply)
                if exchange.fault is ProxyFault.DROP_REPLY:
                    return
                if rule is not None and rule.fault is ProxyFault.DELAY_REPLY:
                    rule.gate.wait(rule.seconds)
                client.sendall(reply)
        except (OSError, HttpParserError):
            pass
        finally:
            self._drop(client, server)

    def _request(self, reader: _Reader, server: socket.socket | None) -> tuple[bytes, Exchange]:
        """Read the client's next request. Return its bytes, and its parsed form."""
        request = reader.message(HttpRequestParser)
        head, _, body = request.partition(b"\r\n\r\n")
        method, target, _ = head.decode("latin-1").split(" ", 2)
        return request, parse_exchange(method, target, body)

    def _reply(self, exchange: Exchange, reader: _Reader) -> tuple[int, bytes]:
        """Read the server's reply. Return its status and its bytes."""
        reply = reader.message(HttpResponseParser)
        return int(reply.split(b" ", 2)[1]), reply

    def _drop(self, *sockets: socket.socket | None) -> None:
        for sock in sockets:
            if sock is not None:
                with self._changed:  # Before closing it, or ``cut`` might hit a reused descriptor.
                    self._sockets.discard(sock)
                _shut(sock)
                sock.close()

    def _pass_on(self, exchange: Exchange, server: socket.socket, client: socket.socket) -> None:
        """Forward the stream of a v3 watch until one side closes."""
        while client not in wait([client, server]) and (data := server.recv(1 << 16)):
            self._update(exchange, 200, data)
            if client not in self._silent:
                client.sendall(data)

    def _decide(self, exchange: Exchange, client: socket.socket) -> ProxyFault | bytes | None:
        """Let a subclass decide about a request. It may block.

        The result is a fault that drops the request or its reply, or the bytes of a reply to send in place of etcd, or
        None to follow the orders.
        """
        return None

    def _record(self, exchange: Exchange) -> tuple[Exchange, Order | None]:
        with self._changed:
            exchange = replace(exchange, number=len(self._seen))
            rule = next((rule for rule in self._rules if rule.picks(exchange)), None)
            exchange = replace(exchange, fault=rule.fault if rule else None)
            self._seen.append(exchange)
            self._changed.notify_all()
            return exchange, rule

    def _update(self, exchange: Exchange, status: int, reply: bytes) -> None:
        with self._changed:
            self._seen[exchange.number] = replace(exchange, status=status)
            self._changed.notify_all()


class _Reader:
    """Reads from a socket. Raises ConnectionError when that socket or its ``partner`` is closed."""

    def __init__(self, sock: socket.socket, partner: socket.socket | None = None) -> None:
        self.sock = sock
        self._partner = partner
        self.buffer = b""

    def message(self, parser: Any) -> bytes:
        """Return the bytes of one HTTP message. No client here sends a request before it has the previous reply."""
        data, complete = b"", threading.Event()
        parsing = parser(SimpleNamespace(on_message_complete=complete.set))
        while not complete.is_set():
            piece = self.some()
            parsing.feed_data(piece)
            data += piece
        return data

    def until(self, end: bytes) -> bytes:
        while end not in self.buffer:
            self._fill()
        data, _, self.buffer = self.buffer.partition(end)
        return data + end

    def exactly(self, size: int) -> bytes:
        while len(self.buffer) < size:
            self._fill()
        data, self.buffer = self.buffer[:size], self.buffer[size:]
        return data

    def some(self) -> bytes:
        """Wait for at least one byte, and return all that have arrived."""
        return self.exactly(1) + self.exactly(len(self.buffer))

    def _fill(self) -> None:
        partner = self._partner
        if partner is not None and partner in wait([self.sock, partner]) and is_gone(partner):
            raise ConnectionError
        data = self.sock.recv(1 << 16)
        if not data:
            raise ConnectionError
        self.buffer += data


def is_gone(sock: socket.socket) -> bool:
    """Return whether the peer has closed the connection."""
    try:
        return sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT) == b""
    except OSError as error:
        return not isinstance(error, BlockingIOError)


def _shut(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
