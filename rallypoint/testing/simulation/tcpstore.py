"""PyTorch's TCPStore in memory, behind its wire protocol."""

from __future__ import annotations

import struct
import sys

from rallypoint.impl.transport.tcpstore import Query
from rallypoint.testing.simulation.network import NetworkProcess, Server, Socket

_NUMBER = struct.Struct("=q")
_READY, _NOT_READY = b"\0", b"\1"
_WAIT_CANCELED = b"\1"


class _IncompleteError(Exception):
    pass


class _Request:
    """Reads the fields of the first request in a buffer."""

    def __init__(self, buffer: bytearray) -> None:
        self._buffer = bytes(buffer)
        self.size = 0

    def take(self, size: int) -> bytes:
        start, self.size = self.size, self.size + size
        if self.size > len(self._buffer):
            raise _IncompleteError
        return self._buffer[start : self.size]

    def number(self) -> int:
        return int(_NUMBER.unpack(self.take(8))[0])

    def text(self) -> bytes:
        start = self.size + 8
        self.size = start + int.from_bytes(self._buffer[self.size : start], sys.byteorder)
        if self.size > len(self._buffer):
            raise _IncompleteError
        return self._buffer[start : self.size]

    def texts(self) -> list[bytes]:
        return [self.text() for _ in range(self.number())]


def _encode(value: bytes) -> bytes:
    return _NUMBER.pack(len(value)) + value


class TcpStoreServer(Server):
    """``keys`` is its content. Each key begins with a slash."""

    def __init__(self, process: NetworkProcess, port: int) -> None:
        super().__init__(process, port)
        self.keys: dict[bytes, bytes] = {}
        self._awaited: dict[Socket, set[bytes]] = {}

    def forget(self, connection: Socket) -> None:
        self._awaited.pop(connection, None)

    def serve_request(self, connection: Socket) -> bool:
        request = _Request(connection.buffer)
        try:
            reply = self._perform(request, connection)
        except _IncompleteError:
            return False
        del connection.buffer[: request.size]
        if reply:
            self.reply(connection, reply)
        return True

    def _perform(self, request: _Request, connection: Socket) -> bytes:
        keys = self.keys
        match request.take(1)[0]:
            case Query.COMPARE_SET:
                key, expected, desired = request.text(), request.text(), request.text()
                if keys.get(key, b"") == expected:
                    keys[key] = desired
                self._wake_waiters(key)
                return _encode(keys.get(key, expected))
            case Query.PING:
                return request.take(4)
            case Query.SET:
                key, value = request.text(), request.text()
                self._write(key, value)
            case Query.CHECK:
                return _READY if all(key in keys for key in request.texts()) else _NOT_READY
            case Query.WAIT:
                absent = {key for key in request.texts() if key not in keys}
                if not absent:
                    return _READY
                self._awaited[connection] = absent
            case Query.CANCEL_WAIT:
                self.forget(connection)
                return _WAIT_CANCELED
            case Query.DELETE_KEY:
                return _NUMBER.pack(keys.pop(request.text(), None) is not None)
            case Query.ADD:
                key, amount = request.text(), request.number()
                self._write(key, b"%d" % (int(keys.get(key, b"0")) + amount))
                return _NUMBER.pack(int(keys[key]))
            case Query.APPEND:
                key, value = request.text(), request.text()
                self._write(key, keys.get(key, b"") + value)
            case Query.MULTI_GET:
                return b"".join(_encode(keys.get(key, b"")) for key in request.texts())
            case Query.GETNUMKEYS:
                return _NUMBER.pack(len(keys))
            case Query.LIST_KEYS:
                return _NUMBER.pack(len(keys)) + b"".join(map(_encode, keys))
            case Query.VALIDATE:
                request.take(4)
            case query:
                raise NotImplementedError(f"the simulated TCPStore does not know the query {query}")
        return b""

    def _write(self, key: bytes, value: bytes) -> None:
        self.keys[key] = value
        self._wake_waiters(key)

    def _wake_waiters(self, key: bytes) -> None:
        if not self._awaited:
            return
        for connection in [connection for connection, keys in self._awaited.items() if key in keys]:
            self._awaited[connection].remove(key)
            if not self._awaited[connection]:
                del self._awaited[connection]
                self.notify(connection, _READY)
