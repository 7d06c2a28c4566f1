"""HTTP/1 with one server: connections that stay open between requests, and waits that end by their deadlines.

httptools reads the replies: the standard library took a third of a request's CPU for their headers. Its connections are
not used either: their time-outs begin anew with every piece that arrives, and nobody can ask one whether there is more
without waiting for it.
"""

from __future__ import annotations

import math
import os
import select
import socket
import ssl
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple, TypeAlias

from httptools import HttpParserCallbackError, HttpParserError, HttpParserUpgrade, HttpResponseParser

from rallypoint.impl.core.addresses import connect_in_order
from rallypoint.impl.core.interruption import wait_on
from rallypoint.impl.transport.credentials import Certificates

MAX_IDLE_CONNECTIONS = 32  # So many are kept for the next requests, and used by a store's call for many keys.
RECEIVE_BYTES = 1 << 16  # bytes
HTTP2_SETTINGS_FRAME = b"\x04" + bytes(
    5
)  # what HTTP/2 begins with, after the frame's length: its type, flags and stream
OK = 200
MAX_REPLY_BYTES = 256 << 20

Headers: TypeAlias = Mapping[str, str]


class Reply(NamedTuple):
    """An HTTP reply. The names of its ``headers`` are in lower case."""

    status: int
    headers: Headers
    content: bytes


class Greeting(NamedTuple):
    """The first request on a new connection. Nothing else is sent there if ``check`` raises for its reply."""

    method: str
    path: str
    headers: Headers
    body: bytes
    check: Callable[[Reply], None]
    timeout: float = math.inf


class Alarm(NamedTuple):
    """A function to call once if a reply is still awaited at the monotonic time ``at``. The wait then goes on."""

    at: float
    call: Callable[[], None]


class NotConnectedError(OSError):
    """There was no connection, so nothing was sent."""


class GreetingTimeoutError(NotConnectedError, TimeoutError):
    """The greeting has had no reply in time, so the request was not sent."""


class ClosedWithoutReplyError(ConnectionError):
    """The server has closed the connection without a reply."""


class Http2Error(ConnectionError):
    """The server speaks HTTP/2 only, as for gRPC."""


class ConnectionPool:
    """HTTP connections to one host and port, with TLS if ``tls`` is given. It is safe for threads and forks.

    Of the host's ``addresses``, it stays with one until that takes no connection, or is passed over.
    All methods raise OSError (NotConnectedError if nothing was sent; SilentError; Http2Error; TimeoutError).
    """

    def __init__(self, host: str, port: int, tls: Certificates | ssl.SSLContext | None, address: str = "") -> None:
        """With an ``address``, only that one of the host's addresses is used."""
        self._host = host
        self._address = (address or host, port)
        self._name = f"[{host}]" if ":" in host else host
        self._tls = tls
        self._idle: list[tuple[int, socket.socket]] = []
        """Each with its process: a fork that used its parent's connection would read the parent's replies."""
        self.addresses = [host]
        self._peer = ""
        self._failures = 0
        self._last_failure: dict[str, int] = {}
        self._unfit: set[str] = set()
        self.is_unfit = False
        """Whether all its addresses of one IP version cannot serve. Few servers listen on both, as for localhost."""

    @property
    def peer(self) -> str:
        """The address in use, or an empty text."""
        return self._peer

    def twin(self) -> ConnectionPool:
        """Return a pool for the address in use, which shares no connection with this one."""
        return ConnectionPool(self._host, self._address[1], self._tls, self._peer)

    def mark_unfit(self) -> None:
        """Note that the address in use answers but cannot serve."""
        self._unfit.add(peer := self._peer)
        self.is_unfit = self._unfit.issuperset(it for it in self.addresses if (":" in it) == (":" in peer))

    def pass_over(self) -> None:
        """Try the address in use last from now on, and reuse no connection.

        A proxy may have forgotten the connections, and a load balancer may lead a new one to a better server.
        """
        self._failures += 1
        self._last_failure[self._peer], self._peer = self._failures, ""
        self.close()

    def close(self) -> None:
        """Close all idle connections. The object stays usable."""
        with suppress(IndexError):
            while True:
                self._idle.pop()[1].close()

    def ask(
        self,
        method: str,
        path: str,
        headers: Headers,
        body: bytes,
        deadline: float,
        on_head: Callable[[Headers], None] | None = None,
        greeting: Greeting | None = None,
        alarm: Alarm | None = None,
    ) -> Reply:
        """Send one request, and return its reply. ``on_head`` gets the headers before the content, and may raise."""
        failures, line = self._failures, self._acquire(deadline, greeting)
        try:
            incoming = _ask(line, self._request(method, path, headers, body, "1.1"), deadline, alarm)
            if on_head is not None:
                on_head(incoming.headers)
            reply = incoming.whole()
        except BaseException:
            line.close()
            raise
        if incoming.stays_open and failures == self._failures and len(self._idle) < MAX_IDLE_CONNECTIONS:
            self._idle.append((os.getpid(), line))
        else:
            line.close()
        return reply

    def stream(
        self, path: str, headers: Headers, body: bytes, deadline: float, greeting: Greeting | None = None
    ) -> Stream | Reply:
        """Send a POST over a new connection. Return a stream of its lines, or else the whole reply.

        A reply with a Content-Length is not a stream. It may be a proxy's own page, after which the connection
        stays open and silent.
        """
        line = self._connect_and_greet(deadline, greeting)
        try:
            # In HTTP/1.0 the content is what comes until the connection ends: there is no other framing to wait for.
            incoming = _ask(line, self._request("POST", path, headers, body, "1.0"), deadline)
            if incoming.status == OK and "content-length" not in incoming.headers:
                return Stream(line, incoming.begun())
            reply = incoming.whole()
        except BaseException:
            line.close()
            raise
        line.close()
        return reply

    def long_poll(self, path: str, headers: Headers, deadline: float, greeting: Greeting | None = None) -> LongPoll:
        """Send a GET, and do not wait for its reply. A proxy may hold back even the headers until there is news."""
        line = self._acquire(deadline, greeting)
        try:
            line.settimeout(_seconds_left(deadline))
            line.sendall(self._request("GET", path, headers, b"", "1.1"))
            return LongPoll(line)
        except BaseException:
            line.close()
            raise

    def _request(self, method: str, path: str, headers: Headers, body: bytes, version: str) -> bytes:
        fields = {"Host": f"{self._name}:{self._address[1]}", "Content-Length": str(len(body)), **headers}
        lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        return f"{method} {path} HTTP/{version}\r\n{lines}\r\n".encode("latin-1") + body

    def _acquire(self, deadline: float, greeting: Greeting | None) -> socket.socket:
        """Return an idle connection that the server has not closed, or a new one."""
        with suppress(IndexError):  # there is none, or another thread has taken the last
            while True:
                pid, line = self._idle.pop()
                if pid == os.getpid() and not _readable(line, 0):
                    return line
                line.close()
        return self._connect_and_greet(deadline, greeting)

    def _connect_and_greet(self, deadline: float, greeting: Greeting | None) -> socket.socket:
        if greeting is None:
            return self._connect(deadline)
        end = time.monotonic() + min(_seconds_left(deadline) / 2, greeting.timeout)  # Another address may answer.
        line = self._connect(end)
        try:
            incoming = _ask(line, self._request(*greeting[:4], "1.1"), end)
            greeting.check(incoming.whole())
        except BaseException as error:
            line.close()
            if isinstance(error, TimeoutError | ConnectionResetError):
                kind = GreetingTimeoutError if isinstance(error, TimeoutError) else NotConnectedError
                raise kind(str(error)) from error
            raise
        if incoming.stays_open:
            return line
        line.close()  # A proxy may allow only one request on a connection.
        return self._connect(deadline)

    def _order_addresses(self, addresses: list[str]) -> list[str]:
        self.addresses = addresses
        return sorted(addresses, key=lambda address: (address != self._peer, self._last_failure.get(address, 0)))

    def _connect(self, deadline: float) -> socket.socket:
        try:
            line, self._peer = connect_in_order(*self._address, _seconds_left(deadline), self._order_addresses)
        except OSError as error:
            raise NotConnectedError(str(error)) from error
        try:
            if self._tls is None:
                return line
            line.settimeout(_seconds_left(deadline))
            return self._tls.wrap_socket(line, server_hostname=self._host)
        except BaseException:
            line.close()
            raise


class Stream:
    """Lines that a server sends when it has some. Not for several threads at once."""

    def __init__(self, line: socket.socket, rest: bytes) -> None:
        self._line = line
        self._rest = rest
        self._ended = not rest

    def lines(self, deadline: float) -> list[bytes]:
        """Return all whole lines that have come, and wait for one until ``deadline``.

        Raises OSError if there will be none.
        """
        while True:
            *whole, self._rest = self._rest.split(b"\n")
            if whole:
                return whole
            if len(self._rest) > MAX_REPLY_BYTES:
                raise ConnectionError(f"a line is longer than the limit of {MAX_REPLY_BYTES} bytes")
            if self._ended:
                raise ConnectionError("the server has ended the stream")
            wait = deadline - time.monotonic()
            if not _readable(self._line, max(0.0, wait)):
                return []
            self._receive()

    def fileno(self) -> int:
        return self._line.fileno()

    def close(self) -> None:
        self._line.close()

    def _receive(self) -> None:
        """Read what has arrived, without waiting. With TLS, that may be nothing although the socket is readable."""
        self._line.settimeout(0)
        pieces = [self._rest]
        try:
            while piece := self._line.recv(RECEIVE_BYTES):
                pieces.append(piece)
            self._ended = True
        except (BlockingIOError, ssl.SSLWantReadError):
            pass
        self._rest = b"".join(pieces)


class LongPoll:
    """A request whose reply has no content until the server has news."""

    def __init__(self, line: socket.socket) -> None:
        self._line = line
        self._received = b""
        line.settimeout(0)

    def is_pending(self) -> bool:
        """Return at once whether the connection is open, and has brought at most the headers of a success."""
        try:
            while len(self._received) < RECEIVE_BYTES and (piece := self._line.recv(RECEIVE_BYTES)):
                self._received += piece
        except (BlockingIOError, ssl.SSLWantReadError):
            head, _, content = self._received.partition(b"\r\n\r\n")
            return not content and (not head or head.startswith(b"HTTP/1.1 200"))
        except (OSError, ValueError):  # Another thread may have closed it.
            pass
        return False

    def close(self) -> None:
        self._line.close()


class _ReplyReader:
    """One reply while it arrives, each part by the deadline. The parser calls the methods ``on_...``."""

    def __init__(self, line: socket.socket, deadline: float, alarm: Alarm | None = None) -> None:
        self.headers: dict[str, str] = {}
        self.stays_open = False
        self._line = line
        self._parser = HttpResponseParser(self)
        self._content = bytearray()
        self._received = 0
        self._has_head = self._is_whole = False
        if alarm is not None and not self._receive_head_by(alarm.at):
            alarm.call()
        self._deadline = deadline
        while not self._has_head:
            self._receive()

    def _receive_head_by(self, moment: float) -> bool:
        self._deadline = moment
        with suppress(TimeoutError):
            while not self._has_head:
                self._receive()
        return self._has_head

    @property
    def status(self) -> int:
        return self._parser.get_status_code()

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers[name.decode("latin-1").lower()] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        self._has_head = self.status >= OK  # before that come announcements

    def on_body(self, content: bytes) -> None:
        self._content += content

    def on_message_complete(self) -> None:
        self._is_whole = self._has_head
        self.stays_open = self._parser.should_keep_alive()

    def begun(self) -> bytes:
        """Wait for the first bytes of the content, and return them. They are empty if the reply has no content."""
        while not (self._content or self._is_whole):
            self._receive()
        return bytes(self._content)

    def whole(self) -> Reply:
        while not self._is_whole:
            self._receive()
        return Reply(self.status, self.headers, bytes(self._content))

    def _receive(self) -> None:
        self._line.settimeout(_seconds_left(self._deadline))
        if piece := wait_on(self._line, lambda: self._line.recv(RECEIVE_BYTES)):
            self._received += len(piece)
            if self._received > MAX_REPLY_BYTES:
                raise ConnectionError(f"the reply is longer than the limit of {MAX_REPLY_BYTES} bytes")
            try:
                self._parser.feed_data(piece)
            except (HttpParserError, HttpParserUpgrade) as error:
                if isinstance(error, HttpParserCallbackError) and error.__context__ is not None:
                    raise error.__context__ from None  # Ctrl-C or another signal, which came while our methods ran
                if piece[3:9] == HTTP2_SETTINGS_FRAME:
                    raise Http2Error("the reply is one of HTTP/2") from error
                raise ConnectionError(f"no HTTP reply: {error}") from error
        elif self._has_head and not {"content-length", "transfer-encoding"} & self.headers.keys():
            self._is_whole = True  # its end is that of the connection
        elif self.headers:
            raise ConnectionError("the reply is cut off")
        else:
            raise ClosedWithoutReplyError("the connection was closed without a reply")


def _readable(line: socket.socket, seconds: float) -> bool:
    """Is there something to read, or an end, within this time?"""
    poll = select.poll()
    poll.register(line, select.POLLIN)
    return bool(wait_on(line, lambda: poll.poll(1000 * seconds)) if seconds else poll.poll(0))


def _ask(line: socket.socket, request: bytes, deadline: float, alarm: Alarm | None = None) -> _ReplyReader:
    """Send a request, and return its reply as soon as the headers have arrived."""
    line.settimeout(_seconds_left(deadline))
    # Who refuses a request need not read all of it: the reply says why.
    with suppress(BrokenPipeError, ConnectionResetError):
        line.sendall(request)
    return _ReplyReader(line, deadline, alarm)


def _seconds_left(deadline: float) -> float:
    seconds = deadline - time.monotonic()
    if seconds <= 0:
        raise TimeoutError("no reply in time")
    return seconds
