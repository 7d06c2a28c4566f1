"""The gate holds, drops and passes exactly the requests that a test chooses, for our nodes and for PyTorch's."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousParameters
from torch.distributed.elastic.rendezvous import etcd_rendezvous as upstream_rendezvous

from rallypoint.impl import etcd_rendezvous
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp
from rallypoint.model.errors import UnusableError
from rallypoint.testing.handlers.etcd import purpose_of
from rallypoint.testing.proxies.gate import Gate, HeldRequest, is_watch
from rallypoint.testing.proxies.proxy import Exchange, FaultProxy

# PyTorch's renewal of the run's directory dies in a thread of its own: etcd 3.5 refuses it (L-A).
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")

UPSTREAM = "upstream"
OURS = "ours"


class Kept(Gate):
    """A gate that hands the requests for keys to the test."""

    def __init__(self, upstream: tuple[str, int], *, hold_watches: bool = False) -> None:
        self._arrivals = queue.SimpleQueue[HeldRequest]()
        self._hold_watches = hold_watches
        super().__init__(upstream, self._arrived)

    def _arrived(self, held: HeldRequest) -> None:
        if held.exchange.key and (self._hold_watches or not is_watch(held.exchange)):
            self._arrivals.put(held)
        else:
            held.release()

    def await_request(self, timeout: float = 10) -> HeldRequest:
        return self._arrivals.get(timeout=timeout)

    def await_reply(self, held: HeldRequest, timeout: float = 10) -> int | None:
        return self.await_seen(lambda one: one.number == held.exchange.number and bool(one.status), timeout).status


@pytest.fixture
def gate(etcd_server: EtcdServer) -> Iterator[Kept]:
    """A gate before the shared etcd."""
    with Kept(("127.0.0.1", etcd_server.get_port())) as one:
        yield one


@pytest.fixture
def behind(gate: Kept) -> Iterator[EtcdHttp]:
    """A client behind the gate."""
    connection = EtcdHttp(Access(endpoints=(("127.0.0.1", gate.port),)), attempt_timeout=10)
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
        """Return the call's result, and wait at most 10 s for it."""
        self._thread.join(10)
        assert not self._thread.is_alive()
        return self.result


def put(http: EtcdHttp, key: str, value: str) -> Doing:
    return Doing(lambda: http.call("PUT", key, {"value": value}, time.monotonic() + 10))


def value_of(http: EtcdHttp, key: str) -> str | None:
    reply = http.call("GET", key, {}, time.monotonic() + 10)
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


def test_renewals_and_watches_pass(gate: Kept, behind: EtcdHttp, http: EtcdHttp, prefix: str) -> None:
    deadline = time.monotonic() + 10
    made = http.call("PUT", prefix, {"value": "x", "ttl": "60"}, deadline)
    watch = Doing(lambda: behind.watch(prefix, made.index + 2, deadline, recursive=False))
    gate.await_seen(lambda one: one.form.get("wait") == "true")
    renewed = behind.call("PUT", prefix, {"refresh": "true", "prevExist": "true", "ttl": "60"}, deadline)
    assert isinstance(renewed, Answer)
    http.call("PUT", prefix, {"value": "y"}, deadline)
    event = watch.done()
    assert isinstance(event, Answer)
    assert event.node.value == "y"
    with pytest.raises(queue.Empty):
        gate.await_request(0.05)


def test_watches_are_held_on_request(etcd_server: EtcdServer, http: EtcdHttp, prefix: str) -> None:
    """The watch begins at the present: etcd answers at once to an index that it has forgotten."""
    index = http.call("GET", prefix, {}, time.monotonic() + 10).index + 1
    with Kept(("127.0.0.1", etcd_server.get_port()), hold_watches=True) as gate:
        behind = EtcdHttp(Access(endpoints=(("127.0.0.1", gate.port),)))
        watch = Doing(lambda: behind.watch(prefix, index, time.monotonic() + 10, recursive=False))
        held = gate.await_request()
        assert is_watch(held.exchange)
        held.release()
        gate.cut()
        assert isinstance(watch.done(), EtcdUnavailable | None)
        behind.close()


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


class Meeting(Doing):
    """The only node of a job, which joins through the gate."""

    def __init__(self, kind: str, gate: Kept, run_id: str) -> None:
        self._parameters = RendezvousParameters(
            backend="etcd",
            endpoint=f"127.0.0.1:{gate.port}",
            run_id=run_id,
            min_nodes=1,
            max_nodes=1,
            local_addr="127.0.0.1",
            timeout=60,
            last_call_timeout=1,
        )
        self._module = etcd_rendezvous if kind == OURS else upstream_rendezvous
        self._handler: Any = None
        super().__init__(self._meet)

    def _meet(self) -> Any:
        self._handler = self._module.create_rdzv_handler(self._parameters)
        return self._handler.next_rendezvous()

    def end(self) -> None:
        """PyTorch's class leaves threads that renew until they are told to stop."""
        for name in ("_lease_run_id_stop", "_lease_this_rank_stop"):
            stop = getattr(self._handler._rdzv_impl, name, None)
            if stop is not None:
                stop.set()


@pytest.mark.parametrize("kind", [OURS, UPSTREAM])
def test_a_whole_rendezvous_can_be_run_step_by_step(kind: str, etcd_server: EtcdServer, prefix: str) -> None:
    with Kept(("127.0.0.1", etcd_server.get_port())) as gate:
        doing = Meeting(kind, gate, prefix.rpartition("/")[2])
        steps: list[str] = []
        deadline = time.monotonic() + 30
        while "confirm" not in steps and time.monotonic() < deadline:
            held = gate.await_request()
            steps.append(purpose_of(held.exchange))
            held.release()
        gate.hand_to(HeldRequest.release)
        info = doing.done()
        assert (info.rank, info.world_size) == (0, 1)
        doing.end()
    wanted = ["create", "publish", *(["join"] if kind == UPSTREAM else []), "confirm"]
    assert [step for step in steps if step in wanted] == wanted


@pytest.mark.parametrize("kind", [OURS, UPSTREAM])
def test_a_lost_reply_comes_back_as_the_same_request(
    kind: str, etcd_server: EtcdServer, http: EtcdHttp, prefix: str
) -> None:
    with Kept(("127.0.0.1", etcd_server.get_port())) as gate:
        doing = Meeting(kind, gate, prefix.rpartition("/")[2])
        takes_a_place = "join" if kind == UPSTREAM else "publish"
        while purpose_of((held := gate.await_request()).exchange) != takes_a_place:
            held.release()
        held.release(drop_reply=True)
        again = gate.await_request()
        assert (purpose_of(again.exchange), again.exchange.form) == (takes_a_place, held.exchange.form)
        again.release()
        assert gate.await_reply(again) == 412  # The comparison fails because the first write succeeded.
        http.call("PUT", held.exchange.key, {"value": '{"status": "closed"}'}, time.monotonic() + 10)
        gate.hand_to(HeldRequest.release)
        assert isinstance(doing.done(), RendezvousClosedError)
        doing.end()


def test_steps_are_named() -> None:
    def step(method: str, form: dict[str, str], key: str = "/r/active_version") -> str:
        return purpose_of(Exchange(0, method, "/v2/keys" + key, key, form))

    assert step("GET", {}) == "GET active_version"
    assert step("DELETE", {"prevValue": "{}"}) == "DELETE active_version"
    assert step("PUT", {"prevValue": '{"status":"setup"}', "value": '{"status":"closed"}'}) == "close"
    assert step("PUT", {"prevValue": "no document", "value": "x"}) == "write"
    assert step("PUT", {"value": "0"}, "/r/version_counter") == "PUT version_counter"
