"""The fault proxy in front of c10d's TCPStore.

A request is shown as one to etcd is: a PUT if it writes, with "value" and "prevValue". A refused one has status 412.
"""

from __future__ import annotations

import socket
import struct
from multiprocessing.connection import wait

from rallypoint.live.proxies.proxy import Exchange, FaultProxy, _Reader

# What follows the number of each query: 4 or 8 bytes, a text, or a count and so many (pairs of) texts.
FIELDS = ("4", "tt", "ttt", "t", "t8", "*", "*", "", "t", "tt", "*", "#", "", "4")
SET, COMPARE_SET, ADD, DELETE_KEY, APPEND, MULTI_SET, PING = 1, 2, 4, 8, 9, 11, 13
ECHO = b"\xfe\xed\xfa\xcb"


class StoreProxy(FaultProxy):
    def _request(self, reader: _Reader, server: socket.socket | None) -> tuple[bytes, Exchange]:
        """The end of a wait comes whenever it does."""
        while server is not None and not reader.buffer and server in wait([reader.sock, server]):
            reader.sock.sendall(_Reader(server).some())
        data, texts = reader.exactly(1), []
        query, fields = data[0], list(FIELDS[data[0]])
        for kind in fields:
            data += reader.exactly(4 if kind == "4" else 8)
            count = 0 if kind.isdigit() else struct.unpack("=Q", data[-8:])[0]
            if kind == "t":
                texts.append(reader.exactly(count))
                data += texts[-1]
            else:
                fields += "t" * count * (2 if kind == "#" else 1)
        key, *values = [text.decode("latin-1") for text in texts] or [""]
        writes = values[0] != values[1] if query == COMPARE_SET else query in (SET, ADD, DELETE_KEY, APPEND, MULTI_SET)
        form = dict(zip(("value", "prevValue"), reversed(values), strict=False))
        return data, Exchange(0, "PUT" if writes else "GET", str(query), key.removeprefix("/"), form)

    def _reply(self, exchange: Exchange, reader: _Reader) -> tuple[int, bytes]:
        """Many queries have none: it is all that comes before the answer to a ping of our own."""
        reader.sock.sendall(bytes([PING]) + ECHO)
        reply = reader.until(ECHO).removesuffix(ECHO)
        refused = exchange.path == str(COMPARE_SET) and not reply.endswith(exchange.form["value"].encode("latin-1"))
        return 412 if refused else 200, reply + reader.buffer
