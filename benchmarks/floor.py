"""The floor of a rendezvous: as many processes that send the protocol's number of requests, and do nothing else.

The requests are small, ready beforehand, and go over a socket that is open already. Writes and reads take turns, on a
key of the worker's own. Nobody waits for anybody, and of a reply only the status is read.
"""

from __future__ import annotations

import json
import socket
import struct
from base64 import b64encode
from types import SimpleNamespace

from rallypoint.impl.transport.tcpstore import PING, VALIDATION_MAGIC, Query, _encode_key, _encode_value, serve

Exchange = tuple[bytes, bytes]  # a request, and what its reply begins with


def _http(method: str, path: str, body: str = "") -> Exchange:
    return (
        f"{method} {path} HTTP/1.1\r\nHost: etcd\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode(),
        b"HTTP/1.1 20",
    )


def _etcd(key: str) -> tuple[Exchange, Exchange]:
    return _http("PUT", f"/v2/keys/{key}?value=1"), _http("GET", f"/v2/keys/{key}?quorum=true")


def _etcd3(key: str) -> tuple[Exchange, Exchange]:
    body = json.dumps({"key": b64encode(key.encode()).decode()})
    return _http("POST", "/v3/kv/put", body), _http("POST", "/v3/kv/range", body)


def _tcpstore(key: str) -> tuple[Exchange, Exchange]:
    write, read = (
        bytes([Query.COMPARE_SET]) + _encode_key(key) + _encode_value(before) + _encode_value("1")
        for before in ("", "0")
    )
    return (write, _encode_value("1")[:8]), (read, _encode_value("1")[:8])


FLOORS = {
    "rallypoint-c10d": (_tcpstore, 9),
    "rallypoint-etcd-v2": (_etcd, 12),
    "rallypoint-etcd": (_etcd, 6),
    "rallypoint-etcd3": (_etcd3, 4),
}
"""How each backend writes and reads, and the requests of one of many workers, if none of them is refused."""


class Bare:
    """In the place of the handler of worker ``number`` of ``count``."""

    def __init__(self, backend: str, endpoint: str, number: int, count: int) -> None:
        host, port = endpoint.rsplit(":", 1)
        wire, requests = FLOORS[backend]
        self._server = serve(int(port)) if wire is _tcpstore and number == 0 else None
        self._socket = socket.create_connection((host, int(port)))
        if wire is _tcpstore:
            self._ask(struct.pack("=BI", Query.VALIDATE, VALIDATION_MAGIC) + PING, PING[1:])
        self._exchanges = (wire(f"floor{number}") * requests)[:requests]
        self._met = SimpleNamespace(rank=number, world_size=count)

    def next_rendezvous(self) -> SimpleNamespace:
        for exchange in self._exchanges:
            self._ask(*exchange)
        return self._met

    def _ask(self, request: bytes, expected: bytes) -> None:
        self._socket.sendall(request)
        if not (reply := self._socket.recv(4096)).startswith(expected):
            raise ConnectionError(f"a bare request was answered with {reply[:80]!r}")
