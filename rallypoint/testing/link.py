"""A TCP relay that can lose one message. It knows no protocol, so it fits between any backend and its server."""

from __future__ import annotations

import selectors
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

SOCKET_TIMEOUT_S = 60
POLL_S = 0.05
MAX_MESSAGE_BYTES = 1 << 16


class Link:
    """Relays connections from ports on loopback to servers. A message is whatever one read of a socket returns."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_closed = threading.Event()
        self._routes: dict[tuple[str, int], tuple[str, int]] = {}
        self._threads: list[threading.Thread] = []
        self._messages_until_loss = 0
        self.losses = 0

    @property
    def is_used(self) -> bool:
        return bool(self._routes)

    def to(self, host: str, port: int) -> tuple[str, int]:
        """Return the host and port that a client must use in place of the server's."""
        server = host, port
        with self._lock:
            if server not in self._routes:
                listener = socket.create_server(("127.0.0.1", 0))
                self._routes[server] = listener.getsockname()
                self._threads.append(threading.Thread(target=self._accept, args=(listener, server), daemon=True))
                self._threads[-1].start()
            return self._routes[server]

    @contextmanager
    def losing(self, number: int) -> Iterator[None]:
        """End a connection in place of the nth message from now. Requests and replies both count."""
        with self._lock:
            self._messages_until_loss = number
        try:
            yield
        finally:
            with self._lock:
                self._messages_until_loss = 0

    def close(self) -> None:
        self._is_closed.set()
        for thread in self._threads:
            thread.join(SOCKET_TIMEOUT_S)

    def _accept(self, listener: socket.socket, server: tuple[str, int]) -> None:
        with listener:
            listener.settimeout(POLL_S)
            while not self._is_closed.is_set():
                with suppress(TimeoutError, ConnectionError):
                    thread = threading.Thread(target=self._relay, args=(listener.accept()[0], server), daemon=True)
                    thread.start()
                    with self._lock:
                        self._threads.append(thread)

    def _relay(self, client: socket.socket, address: tuple[str, int]) -> None:
        with (
            suppress(OSError),
            client,
            socket.create_connection(address, SOCKET_TIMEOUT_S) as server,
            selectors.DefaultSelector() as selector,
        ):
            for source, target in (client, server), (server, client):
                source.settimeout(SOCKET_TIMEOUT_S)
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(source, selectors.EVENT_READ, (source, target))
            while not self._is_closed.is_set():
                for key, _ in selector.select(POLL_S):
                    source, target = key.data
                    message = source.recv(MAX_MESSAGE_BYTES)
                    if not message or self._loses_next_message():
                        return
                    target.sendall(message)

    def _loses_next_message(self) -> bool:
        with self._lock:
            self._messages_until_loss -= 1
            if self._messages_until_loss != 0:
                return False
            self.losses += 1
            return True
