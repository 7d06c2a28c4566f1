"""The gate in front of a real server: a proxy whose requests go to an injector."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from operator import methodcaller
from urllib.parse import quote, urlencode

from rallypoint.testing.gates.faults import RequestKind, Symptom
from rallypoint.testing.gates.injector import Injector, InterceptedRequest
from rallypoint.testing.proxies.gate import Gate
from rallypoint.testing.proxies.proxy import Exchange, is_gone

LATE_REPLY_TIMEOUT_S = 20.0


class RealGate(Gate):
    def __init__(self, server: tuple[str, int], injector: Injector) -> None:
        self.injector = injector
        self._serving = threading.local()  # Each connection has a thread, which serves one request at a time.
        super().__init__(server, methodcaller("arrive"))

    def redirect(self, server: tuple[str, int]) -> None:
        self.upstream = server
        self.cut()

    def _intercept(self, exchange: Exchange, client: socket.socket) -> _RealRequest:
        self._serving.request = request = _RealRequest(self, exchange, client)
        return request

    def _update(self, exchange: Exchange, status: int, reply: bytes) -> None:
        super()._update(exchange, status, reply)
        if request := vars(self._serving).pop("request", None):
            request.exchange = exchange  # Now it tells whether the reply is dropped.
            self.injector.note_performed(request, status, reply)
            self._closing.wait(request.reply_delay_s)


class _RealRequest(InterceptedRequest):
    reply_delay_s = 0.0

    def __init__(self, gate: RealGate, exchange: Exchange, client: socket.socket) -> None:
        super().__init__(exchange)
        self.origin = self._gate = gate
        self.endpoint = gate.endpoint
        self._client = client

    @property
    def is_abandoned(self) -> bool:
        return self.has_failed or is_gone(self._client)

    def arrive(self) -> None:
        self._gate.injector.report_arrival(self)
        self._gate.injector.decide(self)

    def lose_reply(self, symptom: Symptom, on_loss: Callable[[], None]) -> None:
        on_loss()
        if self.kind is not RequestKind.WRITE:
            self.fail(symptom)
        elif symptom is Symptom.RESET:
            self.release(drop_reply=True)
        else:
            self._gate.injector.note_performed(self, *self.perform_without_sender())
            self.fail(symptom)

    def delay_reply(self, seconds: float) -> None:
        self.reply_delay_s = seconds
        self.release()

    def perform_without_sender(self) -> tuple[int, bytes]:
        exchange = self.exchange
        query = f"?{urlencode(exchange.form)}" if exchange.key else ""  # Only the v2 API has keys in its paths.
        with closing(HTTPConnection(*self._gate.upstream, timeout=LATE_REPLY_TIMEOUT_S)) as connection:
            connection.request(exchange.method, quote(exchange.path) + query, None if query else exchange.body)
            response = connection.getresponse()
            return response.status, response.read()
