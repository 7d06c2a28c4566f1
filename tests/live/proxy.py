"""A proxy in front of one etcd that loses, delays and cuts, on order.

Every fault is a thing that networks do: a reply lost after the request was carried out, a request lost before, either
of them late, a connection cut, a port that refuses. What passed is recorded, so a test can say what it exercised.
Each connection has one thread; ``close`` ends them all.
"""

from __future__ import annotations

import contextlib
import select
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import TYPE_CHECKING, TypeAlias
from urllib.parse import parse_qsl, unquote, urlsplit

from rallypoint.impl.etcd_server import find_free_port

if TYPE_CHECKING:
    from typing_extensions import Self

V3_WATCH = "/v3/watch"  # its reply goes on until one side closes
V3_READS = {V3_WATCH, "/v3/kv/range", "/v3/lease/keepalive", "/v3/auth/authenticate"}
ENDING = 10.0  # seconds that ``close`` waits for the threads


class Fault(Enum):
    """What happens to a request that a rule picks."""

    DROP_REPLY = "carried out by etcd, then the connection is closed without the reply"
    DROP_REQUEST = "the connection is closed, etcd never sees the request"
    DELAY_REPLY = "carried out at once, the reply comes later"
    DELAY_REQUEST = "carried out later, even if the client has gone by then"


@dataclass(frozen=True, slots=True)
class Exchange:
    """One request. ``key``: the decoded path below /v2/keys ("" for other paths); ``form``: query and body.

    ``status``: etcd's, None if it was not asked or did not answer.
    """

    number: int
    method: str
    path: str
    key: str
    form: dict[str, str] = field(hash=False)
    status: int | None = None
    fault: Fault | None = None
    body: bytes = b""


Predicate: TypeAlias = Callable[[Exchange], bool]


def is_write(exchange: Exchange) -> bool:
    """The request could change something."""
    return exchange.method in {"PUT", "POST", "DELETE"} and exchange.path not in V3_READS


def is_any(exchange: Exchange) -> bool:
    """Every request."""
    return True


@dataclass(slots=True)
class _Rule:
    fault: Fault
    when: Predicate
    skip: int
    left: int
    seconds: float
    gate: threading.Event = field(default_factory=threading.Event)


class _ClosedError(Exception):
    """The other side has closed."""


class FaultProxy:
    """Listens on 127.0.0.1 and forwards to ``upstream`` (host, port) until closed.

    ``reserved``: a bound socket, to listen on; None: ``find_free_port``.
    """

    def __init__(self, upstream: tuple[str, int], reserved: socket.socket | None = None) -> None:
        self._upstream = upstream
        self._changed = threading.Condition()
        self._rules: list[_Rule] = []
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
        """HOST:PORT for clients."""
        return f"{self.host}:{self.port}"

    def order(
        self, fault: Fault, when: Predicate = is_write, *, nth: int = 1, times: int = 1, seconds: float = 60.0
    ) -> threading.Event:
        """From now on, do ``fault`` to the ``nth`` request for which ``when`` holds, and ``times - 1`` after it.

        ``seconds``: how long a delay lasts at most. Returns its gate: set it to let go at once what is delayed.
        Of several rules the first that still has something to do decides.
        """
        rule = _Rule(fault, when, nth - 1, times, seconds)
        with self._changed:
            self._rules.append(rule)
        return rule.gate

    def seen(self) -> list[Exchange]:
        """All requests so far, in the order in which they came in."""
        with self._changed:
            return list(self._seen)

    def await_seen(self, when: Predicate, timeout: float = 10.0) -> Exchange:
        """Wait for a request for which ``when`` holds (its ``status`` is there once etcd has replied).

        Raises TimeoutError.
        """
        with self._changed:
            found: list[Exchange] = []

            def there() -> bool:
                found[:] = [one for one in self._seen if when(one)]
                return bool(found)

            if not self._changed.wait_for(there, timeout):
                raise TimeoutError(f"no such request among the {len(self._seen)} that came in")
            return found[0]

    def cut(self) -> None:
        """Close all connections; new ones are welcome."""
        with self._changed:
            for sock in self._sockets:
                _shut(sock)

    def silence(self) -> None:
        """Open watches over v3 tell nothing any more, and do not end: so does a proxy that forgets them."""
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
        """Listen (again) on the same port."""
        if self._listener is not None or self._closing.is_set():
            return
        listener = socket.socket()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((self.host, self.port))
        self._listen(listener)

    def _listen(self, listener: socket.socket) -> None:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # for ``admit`` after ``refuse``
        listener.listen(256)
        self._listener = listener
        self._start(self._accept, listener)

    def close(self) -> None:
        """End everything. Raises RuntimeError if a thread does not end in 10 s."""
        self._closing.set()
        with self._changed:
            for rule in self._rules:
                rule.gate.set()
        self.refuse()
        deadline = time.monotonic() + ENDING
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
            self._threads = [one for one in self._threads if one.is_alive()]
            thread.start()
            self._threads.append(thread)

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                client, _ = listener.accept()
            except OSError:
                return
            with self._changed:
                if self._listener is not listener:  # refused since: nobody would cut it, nor wait for its thread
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
        """One client connection, with one of its own to etcd."""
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
                if decided is Fault.DROP_REQUEST or (rule is not None and rule.fault is Fault.DROP_REQUEST):
                    return
                if rule is not None and rule.fault is Fault.DELAY_REQUEST:
                    rule.gate.wait(rule.seconds)
                if server is None:
                    server = socket.create_connection(self._upstream, timeout=5)
                    server.settimeout(None)
                    self._keep(server)
                server.sendall(request)
                if exchange.path == V3_WATCH:
                    self._pass_on(exchange, server, client)
                    return
                late = rule is not None and rule.fault is not Fault.DELAY_REPLY
                status, reply = self._reply(exchange, _Reader(server, None if late else client))
                self._update(exchange, status, reply)
                if decided is Fault.DROP_REPLY or (rule is not None and rule.fault is Fault.DROP_REPLY):
                    return
                if rule is not None and rule.fault is Fault.DELAY_REPLY:
                    rule.gate.wait(rule.seconds)
                client.sendall(reply)
        except (OSError, _ClosedError):
            pass
        finally:
            self._drop(client, server)

    def _request(self, reader: _Reader, server: socket.socket | None) -> tuple[bytes, Exchange]:
        """The client's next one: as it came, and as it is shown."""
        request = reader.message()
        return request, _read_request(request)

    def _reply(self, exchange: Exchange, reader: _Reader) -> tuple[int, bytes]:
        """The server's, after its status."""
        reply = reader.message()
        return int(reply.split(b" ", 2)[1]), reply

    def _drop(self, *sockets: socket.socket | None) -> None:
        for sock in sockets:
            if sock is not None:
                with self._changed:  # first: ``cut`` must not shut what has its number by then
                    self._sockets.discard(sock)
                _shut(sock)
                sock.close()

    def _pass_on(self, exchange: Exchange, server: socket.socket, client: socket.socket) -> None:
        """A reply without an end."""
        while client not in select.select([client, server], [], [])[0] and (data := server.recv(1 << 16)):
            self._update(exchange, 200, data)
            if client not in self._silent:
                client.sendall(data)

    def _decide(self, exchange: Exchange, client: socket.socket) -> Fault | bytes | None:
        """What happens to a request, decided by a subclass, which may take its time.

        A fault that drops; bytes: the answer in etcd's place; None: what the rules say.
        """
        return None

    def _record(self, request: Exchange | bytes) -> tuple[Exchange, _Rule | None]:
        with self._changed:
            exchange = replace(
                _read_request(request) if isinstance(request, bytes) else request, number=len(self._seen)
            )
            rule = None
            for one in self._rules:
                if one.left and one.when(exchange):
                    if one.skip:
                        one.skip -= 1
                        continue
                    one.left -= 1
                    rule = one
                    break
            exchange = replace(exchange, fault=rule.fault if rule else None)
            self._seen.append(exchange)
            self._changed.notify_all()
            return exchange, rule

    def _update(self, exchange: Exchange, status: int, reply: bytes) -> None:
        with self._changed:
            self._seen[exchange.number] = replace(exchange, status=status)
            self._changed.notify_all()


class _Reader:
    """Reads whole HTTP messages from a socket; gives up when the ``partner`` socket closes."""

    def __init__(self, sock: socket.socket, partner: socket.socket | None = None) -> None:
        self.sock = sock
        self._partner = partner
        self.buffer = b""

    def message(self) -> bytes:
        """Head and body as they came, or _ClosedError."""
        head = self.until(b"\r\n\r\n")
        headers = {
            name.strip().lower(): value.strip().lower()
            for name, _, value in (line.partition(b":") for line in head.split(b"\r\n")[1:])
        }
        if headers.get(b"transfer-encoding") == b"chunked":
            return head + self._chunks()
        return head + self.exactly(int(headers.get(b"content-length", b"0")))

    def _chunks(self) -> bytes:
        body = b""
        while True:
            line = self.until(b"\r\n")
            size = int(line.split(b";")[0], 16)
            body += line
            if size == 0:
                break
            body += self.exactly(size + 2)
        while line != b"\r\n":  # trailers, and the empty line after them
            line = self.until(b"\r\n")
            body += line
        return body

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
        self._fill()
        return self.exactly(len(self.buffer))

    def _fill(self) -> None:
        sockets = [self.sock] + ([self._partner] if self._partner is not None else [])
        readable = select.select(sockets, [], [])[0]
        if self._partner in readable and not self._partner_is_there():
            raise _ClosedError
        if self.sock in readable:
            data = self.sock.recv(1 << 16)
            if not data:
                raise _ClosedError
            self.buffer += data

    def _partner_is_there(self) -> bool:
        if self._partner is None:
            return True
        if self._partner.recv(1, socket.MSG_PEEK):
            self._partner = None  # it has sent the next request already: nothing to watch for
        else:
            return False
        return True


def _read_request(request: bytes) -> Exchange:
    head, _, body = request.partition(b"\r\n\r\n")
    method, target, _ = head.split(b"\r\n", 1)[0].decode("latin-1").split(" ", 2)
    address = urlsplit(target)
    form = dict(parse_qsl(address.query, keep_blank_values=True))
    form.update(parse_qsl(body.decode("utf-8", "replace"), keep_blank_values=True))
    path = unquote(address.path)
    key = path.removeprefix("/v2/keys") if path.startswith("/v2/keys") else ""
    return Exchange(0, method, path, key, form, body=body)


def _shut(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
