"""Notices at once that the process of another node has ended, because its kernel closes its sockets.

Every member listens on one socket and holds a connection to the member with the next rank, and a standby holds one
to some member. No byte is ever sent or read.

The signal is a hint: the node is also asked through the store before it is evicted (``monitor.py``). Where the
connection cannot be made, or a whole machine goes silent, heartbeats decide.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterable
from contextlib import suppress

CONNECT_TIMEOUT_S = 5.0
RECONNECT_PAUSE_S = 0.02
BACKLOG = 128


class LivenessSocket:
    """Listens on the first free one of ``ports`` until it is closed. ``port`` is 0 if none was free."""

    def __init__(self, ports: Iterable[int]) -> None:
        self.port = 0
        self._listener: socket.socket | None = None
        dual = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if dual else socket.AF_INET
        for port in ports:
            with suppress(OSError):
                self._listener = socket.create_server(("", port), family=family, backlog=BACKLOG, dualstack_ipv6=dual)
                self._listener.setblocking(False)
                self.port = self._listener.getsockname()[1]
                break

    def drain_backlog(self) -> None:
        """Make room for the next round's watcher. Connections are never served: they stay in the kernel's backlog."""
        if self._listener is not None:
            with suppress(OSError):
                for _ in range(BACKLOG + 1):
                    self._listener.accept()[0].close()

    def close(self) -> None:
        if self._listener is not None:
            self._listener.close()


def is_refused(host: str, port: int) -> bool:
    """Return whether a connection to this address is refused."""
    try:
        socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
    except (OSError, ValueError, OverflowError) as error:
        return isinstance(error, ConnectionRefusedError)
    return False


class LivenessWatcher:
    """Watches another node's ``LivenessSocket`` from a thread, until it is closed.

    ``refused`` is set when a connection that stood has ended and a new one is refused. A refusal of the first
    connection means nothing, because firewalls refuse, too.
    """

    def __init__(self, host: str, port: int) -> None:
        self.refused = threading.Event()
        self._closed = threading.Event()
        self._connection: socket.socket | None = None
        self._is_watching = bool(port)
        self._alarm: socket.socket | None = None
        if port:
            self._alarm, trigger = socket.socketpair()
            arguments = host, port, trigger
            threading.Thread(target=self._watch, args=arguments, name="rallypoint-liveness", daemon=True).start()

    def descriptor(self) -> int | None:
        """Return a descriptor that becomes readable when ``refused`` is set, or None if the watch is over."""
        return self._alarm.fileno() if self._alarm is not None and self._is_watching else None

    def close(self) -> None:
        """End the thread: at once, or after the attempt to connect that is under way."""
        self._closed.set()
        if self._alarm is not None:
            self._alarm.close()
        if self._connection is not None:
            with suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)

    def _watch(self, host: str, port: int, trigger: socket.socket) -> None:
        with trigger:
            self._reconnect_until_refused(host, port)
            self._is_watching = False
            with suppress(OSError):
                trigger.shutdown(socket.SHUT_WR)  # A forked worker may have a copy, so closing is not enough.

    def _reconnect_until_refused(self, host: str, port: int) -> None:
        pause = 0.0
        while not self._closed.is_set():
            try:
                self._connection = socket.create_connection((host, port), CONNECT_TIMEOUT_S)
            except (OSError, ValueError, OverflowError) as error:
                if self._connection is not None and isinstance(error, ConnectionRefusedError):
                    self.refused.set()
                return
            with self._connection, suppress(OSError):
                host = self._connection.getpeername()[0]  # The name of a dead container may resolve no more.
                self._connection.settimeout(None)
                if not self._closed.is_set():
                    self._connection.recv(1)
            self._closed.wait(pause)
            pause = min(2 * pause + RECONNECT_PAUSE_S, CONNECT_TIMEOUT_S)
