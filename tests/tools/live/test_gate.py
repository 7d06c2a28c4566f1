"""The gate holds, drops and passes exactly the requests that a test chooses."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp
from rallypoint.model.errors import UnusableError
from rallypoint.testing.proxies.gate import Gate, HeldRequest, is_watch
from rallypoint.testing.proxies.proxy import FaultProxy

PATIENCE_S = 120


class Kept(Gate):
    """A gate that hands the requests for keys to the test."""

    def __init__(self, upstream: tuple[str, int]) -> None:
        self._arrivals = queue.SimpleQueue[HeldRequest]()
        super().__init__(upstream, self._arrived)

    def _arrived(self, held: HeldRequest) -> None:
        if held.exchange.key and not is_watch(held.exchange):
            self._arrivals.put(held)
        else:
            held.release()

    def await_request(self, timeout: float = PATIENCE_S) -> HeldRequest:
        return self._arrivals.get(timeout=timeout)

    def await_reply(self, held: HeldRequest, timeout: float = PATIENCE_S) -> int | None:
        return self.await_seen(lambda one: one.number == held.exchange.number and bool(one.status), timeout).status


@pytest.fixture
def gate(etcd_server: EtcdServer) -> Iterator[Kept]:
    """A gate before the shared etcd."""
    with Kept(("127.0.0.1", etcd_server.get_port())) as one:
        yield one


@pytest.fixture
def behind(gate: Kept) -> Iterator[EtcdHttp]:
    """A client behind the gate."""
    connection = EtcdHttp(Access(endpoints=(("127.0.0.1", gate.port),)), attempt_timeout=PATIENCE_S)
    yield connection
    connection.close()


class Doing:
    """One call in a thread of its own."""

    def __init__(self, call: Callable[[], Any]) -> None:
        self.result: Any = None
        self._thread = threading.Thread(target=self._run, args=(call,), daemon=True)
        self._thread.start()

    def _run(self, call: Callable[[], Any]) -> None:
        try:
            self.result = call()
        except Exception as error:
            self.result = error

    def done(self) -> Any:
        """Wait for the call's result."""
        self._thread.join(PATIENCE_S)
        assert not self._thread.is_alive()
        return self.result


def put(http: EtcdHttp, key: str, value: str) -> Doing:
    return Doing(lambda: http.call("PUT", key, {"value": value}, time.monotonic() + PATIENCE_S))


def value_of(http: EtcdHttp, key: str) -> str | None:
    reply = http.call("GET", key, {}, time.monotonic() + PATIENCE_S)
    return reply.node.value if isinstance(reply, Answer) else None


def test_a_request_is_held_until_it_is_released(gate: Kept, behind: EtcdHttp, http: EtcdHttp, prefix: str) -> None:
    doing = put(behind, prefix, "x")
    held = gate.await_request()
    assert (held.exchange.method, held.exchange.key, held.exchange.form) == ("PUT", prefix, {"value": "x"})
    assert value_of(http, prefix) is None
    held.release()
    assert gate.await_reply(held) == 201
    assert isinstance(doing.done(), Answer)
    assert value_of(http, prefix) == "x"


def test_a_request_whose_reply_is_dropped_is_carried_out(
    gate: Kept, behind: EtcdHttp, http: EtcdHttp, prefix: str
) -> None:
    doing = put(behind, prefix, "x")
    gate.await_request().release(drop_reply=True)
    assert isinstance(doing.done(), EtcdUnavailable)
    assert value_of(http, prefix) == "x"


def test_a_refused_request_is_not_carried_out(gate: Kept, behind: EtcdHttp, http: EtcdHttp, prefix: str) -> None:
    doing = put(behind, prefix, "x")
    held = gate.await_request()
    held.refuse()
    held.release()  # too late: the first decision counts
    assert isinstance(doing.done(), EtcdUnavailable)
    assert value_of(http, prefix) is None


def test_a_denied_request_is_a_permanent_error(gate: Kept, behind: EtcdHttp, http: EtcdHttp, prefix: str) -> None:
    doing = put(behind, prefix, "x")
    gate.await_request()
    gate.hand_to(HeldRequest.deny)
    assert isinstance(doing.done(), UnusableError)
    assert isinstance(put(behind, prefix, "y").done(), UnusableError)
    gate.hand_to(HeldRequest.release)
    assert isinstance(put(behind, prefix, "z").done(), Answer)
    assert value_of(http, prefix) == "z"


def test_the_request_of_a_client_that_has_given_up_is_not_carried_out_later(
    gate: Kept, http: EtcdHttp, prefix: str
) -> None:
    with FaultProxy(("127.0.0.1", gate.port)) as line:
        client = EtcdHttp(Access(endpoints=(("127.0.0.1", line.port),)))
        doing = put(client, prefix, "x")
        held = gate.await_request()
        line.cut()
        assert isinstance(doing.done(), EtcdUnavailable)
    held.release()
    with pytest.raises(TimeoutError):
        gate.await_reply(held, 0.2)
    assert value_of(http, prefix) is None


def test_close_ends_all_held_requests(etcd_server: EtcdServer, prefix: str) -> None:
    gate = Kept(("127.0.0.1", etcd_server.get_port()))
    clients = [EtcdHttp(Access(endpoints=(("127.0.0.1", gate.port),)), attempt_timeout=3600) for _ in range(4)]
    never = time.monotonic() + 3600
    doings = [Doing(partial(client.call, "PUT", prefix, {"value": "x"}, never)) for client in clients]
    for _ in doings:
        gate.await_request()
    gate.close()
    assert all(isinstance(doing.done(), EtcdUnavailable) for doing in doings)
    for client in clients:
        client.close()
