"""The fault proxy in front of c10d's TCPStore.

A query is recorded like a request to etcd, so that the same predicates work for both. A write is a PUT with the fields
"value" and "prevValue", and a failed compare-and-set has the status 412.
"""

from __future__ import annotations

import socket
import struct
from multiprocessing.connection import wait

from rallypoint.testing.proxies.proxy import Exchange, FaultProxy, _Reader

# The fields of each query, by its number. "4" and "8" are integers of that many bytes, and "t" is a text with its
# length. "*" is a count followed by that many texts, and "#" is a count followed by that many pairs of texts.
FIELDS = ("4", "tt", "ttt", "t", "t8", "*", "*", "", "t", "tt", "*", "#", "", "4")
SET, COMPARE_SET, ADD, DELETE_KEY, APPEND, MULTI_SET, PING = 1, 2, 4, 8, 9, 11, 13
ECHO = b"\xfe\xed\xfa\xcb"


class StoreProxy(FaultProxy):
    def _request(self, reader: _Reader, server: socket.socket | None) -> tuple[bytes, Exchange]:
        """Read the client's next query. Meanwhile, forward the server's late replies to earlier waits."""
        while server is not None and not reader.buffer and server in wait([reader.sock, server]):
            reader.sock.sendall(_Reader(server).some())
        data = reader.exactly(1)
        query = data[0]
        fields = list(FIELDS[query])
        texts = []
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
        """Read the server's reply. Many queries have none, so send a ping and take all that precedes its echo."""
        reader.sock.sendall(bytes([PING]) + ECHO)
        reply = reader.until(ECHO).removesuffix(ECHO)
        refused = exchange.path == str(COMPARE_SET) and not reply.endswith(exchange.form["value"].encode("latin-1"))
        return 412 if refused else 200, reply + reader.buffer
