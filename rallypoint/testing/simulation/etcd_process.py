"""What the two APIs of the simulated etcd share: its replies, and its periodic check for what has expired."""

from __future__ import annotations

import json
import math
from collections.abc import Callable

from rallypoint.testing.simulation.network import Server

EXPIRY_PERIOD_S = 0.5


class EtcdProcess(Server):
    _stops = 0
    """How many faults keep it stopped."""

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
