"""A gate before one worker: each request of its rendezvous is held at the proxy until the controller lets it go.

So the order in which requests reach etcd is the controller's, whatever the processes and the machine do. It works for
any client of the etcd v2 API: ours, and PyTorch's own class unchanged.

Renewals are never held: they are time's business, not the protocol's. May live here: holding. Must not live here: what
should come next.
"""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError

from rallypoint.live.proxies.proxy import Exchange, Fault, FaultProxy, is_gone


def is_renewal(exchange: Exchange) -> bool:
    """Only a TTL is renewed."""
    return exchange.method == "PUT" and exchange.form.get("refresh") == "true"


def is_watch(exchange: Exchange) -> bool:
    """A long poll."""
    return exchange.form.get("wait") == "true"


class HeldRequest:
    """One request that waits at the gate. The first decision counts; what follows it does nothing."""

    def __init__(self, exchange: Exchange) -> None:
        self.exchange = exchange
        self.decision: Future[Fault | bytes | None] = Future()

    def release(self, *, drop_reply: bool = False) -> None:
        """Let it through. ``drop_reply``: etcd carries it out, and the connection ends without the reply."""
        self._decide(Fault.DROP_REPLY if drop_reply else None)

    def refuse(self) -> None:
        """Lose it: the connection ends, etcd never sees the request."""
        self._decide(Fault.DROP_REQUEST)

    def answer(self, status: str, body: str) -> None:
        """In etcd's place."""
        self._decide(f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())

    def deny(self) -> None:
        """This user may not. No client repeats that, so its worker comes to its end at once."""
        self.answer("401 Unauthorized", json.dumps({"errorCode": 110, "message": "denied at the gate", "index": 0}))

    def _decide(self, decision: Fault | bytes | None) -> None:
        with contextlib.suppress(InvalidStateError):
            self.decision.set_result(decision)

    def __repr__(self) -> str:
        return f"{self.exchange.method} {self.exchange.key} {self.exchange.form}"


class Gate(FaultProxy):
    """A fault proxy that hands each request to its ``keeper``, in the order of their coming, to decide now or later.

    With ``Held.release`` as its keeper it is open. No request of a connection that was cut is handed over.
    """

    def __init__(
        self, upstream: tuple[str, int], keeper: Callable[[HeldRequest], object] = HeldRequest.release
    ) -> None:
        self._keeper = keeper
        self._held: list[HeldRequest] = []
        super().__init__(upstream)

    def hand_to(self, keeper: Callable[[HeldRequest], object]) -> None:
        """Another one from now on, also for what is held."""
        with self._changed:
            self._keeper = keeper
            for held in self._undecided():
                keeper(held)

    def close(self) -> None:
        """All that is held is lost."""
        self.hand_to(HeldRequest.refuse)
        super().close()

    def _undecided(self) -> list[HeldRequest]:
        return [held for held in self._held if not held.decision.done()]

    def _decide(self, exchange: Exchange, client: socket.socket) -> Fault | bytes | None:
        """What a client has given up on must not reach etcd later."""
        held = HeldRequest(exchange)
        with self._changed:
            if is_gone(client):
                return Fault.DROP_REQUEST
            if is_renewal(exchange):
                return None
            self._held = [*self._undecided(), held]
            self._keeper(held)
        decision = held.decision.result()  # ends with the gate at the latest
        return Fault.DROP_REQUEST if is_gone(client) else decision
