"""python-etcd on the simulated network, for PyTorch's handlers.

Only the socket is replaced. python-etcd and urllib3 are the real ones, because several of PyTorch's defects come from
the way in which they repeat a request.
"""

from __future__ import annotations

import io
from typing import Any

import etcd
import urllib3
from urllib3.connection import HTTPConnection
from urllib3.exceptions import NewConnectionError

from rallypoint.testing.simulation.kernel import PROCESSOR
from rallypoint.testing.simulation.network import Socket, create_connection


class _Reader(io.RawIOBase):
    def __init__(self, socket: Socket) -> None:
        self._socket = socket

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._socket.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)


class _FileSocket:
    """What ``http.client`` needs of a socket."""

    def __init__(self, socket: Socket) -> None:
        self._socket = socket
        self.sendall, self.settimeout, self.is_readable = socket.sendall, socket.settimeout, socket.is_readable

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(_Reader(self._socket))

    def close(self) -> None:
        if PROCESSOR.task is not None:  # The garbage collector would close it at a moment that no seed decides.
            self._socket.close()


class _Connection(HTTPConnection):
    def _new_conn(self) -> Any:
        try:
            return _FileSocket(create_connection((self.host, self.port)))
        except OSError as error:
            raise NewConnectionError(self, str(error)) from error

    @property
    def is_connected(self) -> bool:
        return isinstance(self.sock, _FileSocket) and not self.sock.is_readable()


class _Pool(urllib3.HTTPConnectionPool):
    ConnectionCls = _Connection


class Client(etcd.Client):  # type: ignore[misc]
    def __setattr__(self, name: str, value: Any) -> None:
        """Make each pool manager use the simulated network as soon as it is assigned.

        The constructor creates its pools, and at once sends a request through them.
        """
        if isinstance(value, urllib3.PoolManager):
            value.pool_classes_by_scheme = {"http": _Pool}
        super().__setattr__(name, value)
