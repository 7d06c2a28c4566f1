"""etcd behind HTTP, with both of its APIs: one server, and the old keys of a member that lags behind it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from functools import lru_cache

from rallypoint.testing.cluster import EtcdRoute
from rallypoint.testing.simulation.etcd2 import V2Api
from rallypoint.testing.simulation.etcd3 import V3Api
from rallypoint.testing.simulation.etcd_process import EtcdProcess
from rallypoint.testing.simulation.network import Listener, NetworkProcess, Socket

CLUSTER_ID = "1"
_HEAD = re.compile(rb"(\w+) (\S+) (?:.*?Content-Length: (\d+))?", re.DOTALL)
_END_OF_HEAD = b"\r\n\r\n"
_UNFIT_REPLIES = (
    (502, "Bad Gateway"),
    (404, "404 page not found"),
    (200, "Welcome"),
    (403, {"message": "Forbidden"}),
    (404, {"code": 5, "message": "Not Found"}),
    (503, {"code": 14, "message": "etcdserver: no leader"}),
    (400, {"code": 9, "message": "etcdserver: rpc not supported for learner"}),
)


@lru_cache(maxsize=1024)
def _parse_request(buffer: bytes) -> tuple[str, str, str, int] | None:
    """Return the method, the target, the body and the size of the first request, or None if it is not complete."""
    head, end_of_head, rest = buffer.partition(_END_OF_HEAD)
    if not end_of_head:
        return None
    match = _HEAD.match(head)
    assert match is not None, head
    if len(rest) < (length := int(match[3] or 0)):
        return None
    return match[1].decode(), match[2].decode(), rest[:length].decode(), len(head) + len(end_of_head) + length


class SimulatedEtcd(EtcdProcess):
    """A simulated etcd, which keeps its data when it is stopped and started again."""

    def __init__(self, process: NetworkProcess, port: int) -> None:
        super().__init__(process, port)
        self.v2 = V2Api(self)
        self.v3 = V3Api(self)

    def list_members(self, target: str, endpoints: Iterable[str]) -> bytes:
        """Return the reply to a request for the members, of either API or of python-etcd."""
        urls = [f"http://{endpoint}" for endpoint in endpoints]
        if target == "/v2/machines":
            return f"HTTP/1.1 200 -\r\nContent-Length: {len(', '.join(urls))}\r\n\r\n{', '.join(urls)}".encode()
        members = [{"clientURLs": [url]} for url in urls]
        return self.response(200, {"header": {"cluster_id": self.cluster_id}, "members": members})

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
        self.perform(connection, method, target, body)
        return True

    def perform(self, connection: Socket, method: str, target: str, body: str) -> None:
        if self.route is EtcdRoute.BUFFERED and target == "/v3/watch":
            return
        if self.route is EtcdRoute.NO_WATCHES and (target == "/v3/watch" or "wait=true" in target):
            self.reply(connection, self.response(403, "Forbidden"))
        elif target.startswith("/v3/"):
            self.v3.serve(connection, target.removeprefix("/v3/"), body)
        else:
            self.v2.serve(connection, method, target.removeprefix("/v2/keys"), body)


def is_local_read(method: str, target: str, body: str) -> bool:
    """Return whether a member answers this request from its own keys, without asking the others."""
    if target == "/v3/kv/range":
        return bool(json.loads(body).get("serializable"))
    return method == "GET" and target.startswith("/v2/keys") and not re.search("(quorum|wait)=true", target)


class OldKeys(EtcdProcess):
    """A member that lags. It answers local reads from the keys that ``etcd`` has now."""

    def __init__(self, etcd: SimulatedEtcd) -> None:
        self.world, self.cluster_id, self.reply_delay = etcd.world, etcd.cluster_id, 0.0
        self._v2, self._v3 = etcd.v2.snapshot(self), etcd.v3.snapshot(self)

    def serve(self, connection: Socket, method: str, target: str, body: str) -> None:
        if method == "GET":
            self._v2.serve(connection, method, target.removeprefix("/v2/keys"), body)
        else:
            self._v3.serve(connection, "kv/range", body)


class UnfitServer(SimulatedEtcd):
    """Answers every request, and performs none."""

    def perform(self, connection: Socket, method: str, target: str, body: str) -> None:
        self.reply(connection, self.response(*self.world.random.choice(_UNFIT_REPLIES)))
