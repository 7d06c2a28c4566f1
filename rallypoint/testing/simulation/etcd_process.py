"""What the two APIs of the simulated etcd share: its replies, and its periodic check for what has expired."""

from __future__ import annotations

import json
import math
from collections.abc import Callable

from rallypoint.testing.cluster import EtcdRoute
from rallypoint.testing.simulation.network import Server, Socket

EXPIRY_PERIOD_S = 0.5
LATE_EVENT_S = 0.4


class EtcdProcess(Server):
    _stops = 0
    """How many faults keep it stopped."""
    route = EtcdRoute.DIRECT
    cluster_id = ""
    """If it is empty, no client asks for the members."""

    def notify(self, connection: Socket, data: bytes) -> None:
        if self.route is EtcdRoute.LATE_EVENTS:
            connection.next_delay += self.world.random.random() * LATE_EVENT_S
        if self.route is not EtcdRoute.NO_EVENTS:
            super().notify(connection, data)

    def response(self, status: int, content: object, headers: str = "") -> bytes:
        body = json.dumps(content)
        headers += f"X-Etcd-Cluster-Id: {self.cluster_id}\r\n" * bool(self.cluster_id)
        return f"HTTP/1.1 {status} -\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}".encode()

    def expire_at(self, time: float, expire: Callable[[], None]) -> None:
        """Call ``expire`` at the first of etcd's periodic checks from that time on at which etcd runs."""

        def check() -> None:
            if self.process.pauses or self._stops:
                self.world.call_later(EXPIRY_PERIOD_S, check)
            else:
                expire()

        self.world.call_later((math.floor(time / EXPIRY_PERIOD_S) + 1) * EXPIRY_PERIOD_S - self.world.now, check)
