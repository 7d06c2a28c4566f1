"""One etcd member behind HTTP, with both of its APIs."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable
from functools import lru_cache

from rallypoint.testing.simulation.etcd2 import V2Api
from rallypoint.testing.simulation.etcd3 import V3Api
from rallypoint.testing.simulation.network import Listener, NetworkProcess, Server, Socket

EXPIRY_PERIOD_S = 0.5
_HEAD = re.compile(rb"(\w+) (\S+) .*?Content-Length: (\d+)", re.DOTALL)
_END_OF_HEAD = b"\r\n\r\n"


@lru_cache(maxsize=1024)
def _parse_request(buffer: bytes) -> tuple[str, str, str, int] | None:
    """Return the method, the target, the body and the size of the first request, or None if it is not complete."""
    head, end_of_head, rest = buffer.partition(_END_OF_HEAD)
    if not end_of_head:
        return None
    match = _HEAD.match(head)
    assert match is not None, head
    if len(rest) < (length := int(match[3])):
        return None
    return match[1].decode(), match[2].decode(), rest[:length].decode(), len(head) + len(end_of_head) + length


class EtcdServer(Server):
    """It keeps its data when it is stopped and started again."""

    def __init__(self, process: NetworkProcess, port: int) -> None:
        super().__init__(process, port)
        self.v2 = V2Api(self)
        self.v3 = V3Api(self)
        self._stops = 0

    def stop(self) -> None:
        self._stops += 1
        for connection in self.listener.connections:
            self.forget(connection)
        self.listener.close()

    def start(self) -> None:
        self._stops -= 1
        if not self._stops:
            self.listener = Listener(self.process, self.listener.port, self)
            self.v3.renew_all_leases()

    def forget(self, connection: Socket) -> None:
        self.v2.watches.pop(connection, None)
        self.v3.watches.pop(connection, None)

    def serve_request(self, connection: Socket) -> bool:
        if (request := _parse_request(bytes(connection.buffer))) is None:
            return False
        method, target, body, size = request
        del connection.buffer[:size]
        if target.startswith("/v3/"):
            self.v3.serve(connection, target.removeprefix("/v3/"), body)
        else:
            self.v2.serve(connection, method, target.removeprefix("/v2/keys"), body)
        return True

    def response(self, status: int, content: object, headers: str = "") -> bytes:
        body = json.dumps(content)
        return f"HTTP/1.1 {status} -\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}".encode()

    def expire_at(self, time: float, expire: Callable[[], None]) -> None:
        """Call ``expire`` at the first of etcd's periodic checks from that time on at which etcd runs."""

        def check() -> None:
            if self.process.pauses or self._stops:
                self.world.call_later(EXPIRY_PERIOD_S, check)
            else:
                expire()

        self.world.call_later((math.floor(time / EXPIRY_PERIOD_S) + 1) * EXPIRY_PERIOD_S - self.world.now, check)
