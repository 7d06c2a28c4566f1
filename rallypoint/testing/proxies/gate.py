"""A proxy in front of one node that holds each of its requests until a test releases it.

The test thereby decides in which order the requests of several nodes reach etcd, however their processes are scheduled.
It works with any client of etcd's v2 API, including PyTorch's own. Renewals of TTLs are never held, because they are
not steps of the protocol.
"""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError

from rallypoint.testing.proxies.proxy import Exchange, FaultProxy, ProxyFault, is_gone


def is_renewal(exchange: Exchange) -> bool:
    """Return whether the request only renews a TTL."""
    return exchange.method == "PUT" and exchange.form.get("refresh") == "true"


def is_watch(exchange: Exchange) -> bool:
    """Return whether the request is a long poll that waits for a change."""
    return exchange.form.get("wait") == "true"


class HeldRequest:
    """One request that waits at the gate. Only the first decision about it counts."""

    def __init__(self, exchange: Exchange) -> None:
        self.exchange = exchange
        self.decision: Future[ProxyFault | bytes | None] = Future()

    def release(self, *, drop_reply: bool = False) -> None:
        """Let the request through. With ``drop_reply``, etcd carries it out, but the connection closes unanswered."""
        self._decide(ProxyFault.DROP_REPLY if drop_reply else None)

    def refuse(self) -> None:
        """Drop the request: the connection closes, and etcd never sees it."""
        self._decide(ProxyFault.DROP_REQUEST)

    def answer(self, status: str, body: str) -> None:
        """Reply in place of etcd."""
        self._decide(f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())

    def deny(self) -> None:
        """Reply that access is denied. No client repeats such a request, so the node ends at once."""
        self.answer("401 Unauthorized", json.dumps({"errorCode": 110, "message": "denied at the gate", "index": 0}))

    def _decide(self, decision: ProxyFault | bytes | None) -> None:
        with contextlib.suppress(InvalidStateError):
            self.decision.set_result(decision)

    def __repr__(self) -> str:
        return f"{self.exchange.method} {self.exchange.key} {self.exchange.form}"


class Gate(FaultProxy):
    """A fault proxy that passes each request to its ``keeper``, which may decide about it now or later.

    The default keeper releases everything. A request whose connection has already closed is not passed on.
    """

    def __init__(
        self, upstream: tuple[str, int], keeper: Callable[[HeldRequest], object] = HeldRequest.release
    ) -> None:
        self._keeper = keeper
        self._held: list[HeldRequest] = []
        super().__init__(upstream)

    def hand_to(self, keeper: Callable[[HeldRequest], object]) -> None:
        """Replace the keeper, and pass it the requests that are being held."""
        with self._changed:
            self._keeper = keeper
            for held in self._undecided():
                keeper(held)

    def close(self) -> None:
        """Drop the requests that are being held, and close the proxy."""
        self.hand_to(HeldRequest.refuse)
        super().close()

    def _undecided(self) -> list[HeldRequest]:
        return [held for held in self._held if not held.decision.done()]

    def _intercept(self, exchange: Exchange, client: socket.socket) -> HeldRequest:
        return HeldRequest(exchange)

    def _decide(self, exchange: Exchange, client: socket.socket) -> ProxyFault | bytes | None:
        """Wait for the keeper's decision. A request that its client has given up on must not reach etcd later."""
        held = self._intercept(exchange, client)
        with self._changed:
            if is_gone(client):
                return ProxyFault.DROP_REQUEST
            if is_renewal(exchange):
                return None
            self._held = [*self._undecided(), held]
            self._keeper(held)
        decision = held.decision.result()  # Closing the gate ends this wait.
        return ProxyFault.DROP_REQUEST if is_gone(client) else decision
