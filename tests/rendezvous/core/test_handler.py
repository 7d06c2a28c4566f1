"""The etcd handler keeps its contract and its time limits on a real etcd, and leaves nothing behind."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from timing import Clock, renew_now
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStateError,
    RendezvousTimeoutError,
)

from rallypoint.defects.stage import wait_until
from rallypoint.impl.core.worker_store import WorkerStore
from rallypoint.impl.etcd import rendezvous as etcd_run
from rallypoint.impl.etcd3 import rendezvous as etcd3_run
from rallypoint.impl.etcd3.client import EtcdV3
from rallypoint.impl.etcd_rendezvous import (
    Etcd3RendezvousHandler,
    EtcdRendezvous,
    EtcdRendezvousHandler,
    create_etcd3_handler,
    create_handler,
    create_rdzv_handler,
)
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.transport.connections import ConnectionPool
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp
from rallypoint.impl.transport.etcd_keys import joined_key
from rallypoint.model.etcd import document
from rallypoint.model.etcd3 import document as document3

Make = Callable[..., EtcdRendezvousHandler]
Create = Callable[[RendezvousParameters], EtcdRendezvousHandler]
Leases = Callable[[], list[str]]
on_both = pytest.mark.parametrize("api", ["v2", pytest.param("v3", marks=pytest.mark.v3)])


def params(endpoint: str, run_id: str, lowest: int, highest: int, **config: Any) -> RendezvousParameters:
    return RendezvousParameters("etcd", endpoint, run_id, lowest, highest, "127.0.0.1", **config)


def meet(*handlers: EtcdRendezvousHandler) -> list[RendezvousInfo]:
    """Let all handlers join at once, and return their results in the same order."""
    with ThreadPoolExecutor(len(handlers)) as pool:
        return list(pool.map(lambda handler: handler.next_rendezvous(), handlers))


@pytest.fixture
def leases(api: str, server: EtcdServer, prefix: str) -> Iterator[Callable[[], list[str]]]:
    """Provide a function that lists the keys with a TTL below the prefix, except for the markers of closed runs."""
    access = Access((("127.0.0.1", server.get_port()),))

    def over_v2() -> list[str]:
        reply = v2.call("GET", prefix, {"recursive": "true"}, time.monotonic() + 5)
        nodes, found = [reply.node] if isinstance(reply, Answer) else [], []
        while nodes:
            node = nodes.pop()
            nodes += node.children
            if node.ttl is not None and "closed" not in (node.value or ""):
                found.append(node.key)
        return found

    def over_v3() -> list[str]:
        v3.drop_watch()  # What a running watch has told may be out of date.
        view = v3.view(f"{prefix}/", time.monotonic() + 60)
        return [node.key for node in view if "/rdzv3/" in node.key and node.lease and not node.key.endswith("/closed")]

    with closing(EtcdHttp(access)) as v2, closing(EtcdV3(Etcd3Http(access))) as v3:
        yield over_v2 if api == "v2" else over_v3


@on_both
def test_members_get_dense_ranks_one_world_one_address_and_a_working_store(make: Make) -> None:
    infos = meet(*(make(3, 3) for _ in range(3)))
    assert sorted(info.rank for info in infos) == [0, 1, 2]
    assert {info.world_size for info in infos} == {3}
    addresses = {str(vars(info.bootstrap_store_info)) for info in infos}
    assert len(addresses) == 1
    assert "master_addr" in addresses.pop()
    infos[0].store.set("key", "value")
    assert infos[2].store.get("key") == b"value"


@on_both
def test_a_new_handler_returns_the_documented_values(make: Make) -> None:
    handler = make(run_id="an-id")
    assert handler.get_backend() == "etcd"
    assert handler.get_run_id() == "an-id"
    assert handler.use_agent_store is False
    assert handler.num_nodes_waiting() == 0
    assert handler.is_closed() is False


def test_the_api_is_the_one_that_etcd_offers(etcd_server: EtcdServer, prefix: str, dead_ports: tuple[int, int]) -> None:
    nobody = f"127.0.0.1:{dead_ports[0]}"
    with EtcdServer(enable_v2=False) as other:
        for endpoint, kind in (
            (etcd_server.get_endpoint(), EtcdRendezvousHandler),
            (other.get_endpoint(), Etcd3RendezvousHandler),
            (f"{nobody},{other.get_endpoint()}", Etcd3RendezvousHandler),
        ):
            asked = RendezvousParameters("rallypoint", endpoint, "job", 1, 1, "127.0.0.1", etcd_prefix=prefix)
            handler = create_handler(asked)
            assert isinstance(handler, kind)
            handler._rdzv_impl.leave()
        assert create_handler(RendezvousParameters("rallypoint", other.get_endpoint(), "j", 1, 1)).shutdown()
        # It is an error if only some endpoints have the v2 API, so that nodes cannot choose different APIs.
        both = f"{other.get_endpoint()},{etcd_server.get_endpoint()}"
        with pytest.raises(RendezvousConnectionError, match=f"no v2 API.*{other.get_port()}"):
            create_handler(RendezvousParameters("rallypoint", both, "job", 1, 1))
    with pytest.raises(RendezvousConnectionError, match="cannot be reached"):
        create_handler(RendezvousParameters("rallypoint", nobody, "job", 1, 1, timeout=1))


@on_both
def test_the_documents_of_past_rounds_are_not_cached(make: Make) -> None:
    parsers = (document.parse, document3.parse)
    for parse in parsers:
        parse.cache_clear()
    handler = make(1, 1)
    for _ in range(3):
        handler.next_rendezvous()
    assert sum(parse.cache_info().currsize for parse in parsers) <= 1
    handler.shutdown()


def test_a_newcomer_counts_as_waiting_and_is_admitted_to_the_next_round(make: Make) -> None:
    first = make(last_call_timeout=0)
    assert first.next_rendezvous().world_size == 1
    first._rdzv_impl._last_call_timeout = 10  # the second time, wait for the one that is known to come
    second = make(last_call_timeout=10)
    with ThreadPoolExecutor(2) as pool:
        waiting = pool.submit(second.next_rendezvous)
        deadline = time.monotonic() + 10
        while first.num_nodes_waiting() == 0 and time.monotonic() < deadline:
            time.sleep(0.02)
        assert first.num_nodes_waiting() == 1
        again = pool.submit(first.next_rendezvous)
        assert [again.result(15).world_size, waiting.result(15).world_size] == [2, 2]


@pytest.mark.covers("L-P")
@on_both
def test_members_that_join_again_do_not_wait_for_a_ttl(make: Make) -> None:
    handlers = [make(4, 4, timeout=60) for _ in range(4)]  # Their TTL is ten times as long.
    for _ in range(4):
        assert sorted(info.rank for info in meet(*handlers)) == [0, 1, 2, 3]


@pytest.mark.ci
@on_both
def test_the_others_learn_of_a_lost_member_within_its_ttl(make: Make) -> None:
    handlers = [make(2, 2), make(2, 2, keep_alive_ttl=2)]
    meet(*handlers)
    assert handlers[0].num_nodes_waiting() == 0
    handlers[1]._rdzv_impl._driver.release()  # what a killed process does: it renews no more
    assert wait_until(lambda: handlers[0].num_nodes_waiting() > 0, 60)  # The other TTL is ten times as long.


@on_both
@pytest.mark.parametrize("step", ["core.handler.RendezvousInfo", "etcd_store.EtcdStore.__init__"])
def test_a_node_that_is_interrupted_after_its_round_is_final_leaves_it(make: Make, step: str) -> None:
    interrupted = make(1, 1)
    with mock.patch(f"rallypoint.impl.{step}", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        interrupted.next_rendezvous()
    assert make(1, 1).next_rendezvous(timeout=20).rank == 0


@pytest.mark.v3
def test_a_waiting_node_that_has_just_lost_its_lease_answers_a_second_thread(make: Make) -> None:
    handler = make()
    handler._rdzv_impl._driver.lease_lost = lambda: True
    with ThreadPoolExecutor(1) as pool, handler._rdzv_impl._client._lock:  # A node holds it for as long as it waits.
        assert pool.submit(handler.num_nodes_waiting).result(20) == 0


@pytest.mark.covers("L-D")
@on_both
def test_a_run_can_be_closed_before_any_node_has_joined(make: Make) -> None:
    make().set_closed()
    assert make().is_closed()
    with pytest.raises(RendezvousClosedError, match="job"):
        make().next_rendezvous()


@on_both
def test_shutdown_closes_for_everybody_and_frees_the_keep_alive(make: Make, api: str) -> None:
    handlers = [make(2, 2) for _ in range(2)]
    meet(*handlers)
    [lease] = handlers[0]._rdzv_impl._driver._tickets
    assert handlers[0].shutdown() is True
    assert wait_until(handlers[1].is_closed, 60 * (api == "v3"))  # On v3 a watch tells it.
    with pytest.raises(RendezvousClosedError):
        handlers[1].next_rendezvous()
    assert not handlers[0]._rdzv_impl._driver.client.renew(lease, time.monotonic() + 5)


@on_both
def test_a_rendezvous_ends_at_its_timeout_and_says_what_it_waited_for(make: Make, leases: Leases, clock: Clock) -> None:
    handler = make(2, 2, timeout=60)
    clock.time_out(handler, "1 of 2 nodes joined")
    started = time.monotonic()
    with pytest.raises(RendezvousTimeoutError, match=r"while waiting for nodes: 1 of 2 nodes joined"):
        handler.next_rendezvous()
    assert time.monotonic() - started >= 60
    assert leases() == [], "the worker that gave up left a keep-alive"


@pytest.mark.covers("L-T")
def test_extra_data_reaches_all_members_and_a_wait_for_it_times_out(make: Make) -> None:
    one, other = make()._rdzv_impl, make()._rdzv_impl
    version = one.rendezvous_barrier()[0]
    one.store_extra_data(version, "a", "1")
    other.store_extra_data(version, "b", "2")
    assert (other.load_extra_data(version, "a"), one.load_extra_data(version, "b")) == ("1", "2")
    with ThreadPoolExecutor(1) as pool:
        late = pool.submit(one.load_extra_data, version, "c", 10)
        other.store_extra_data(version, "c", "3")
        assert late.result(10) == "3"
    with pytest.raises(RendezvousTimeoutError, match="nobody"):
        one.load_extra_data(version, "nobody", timeout=1)


@pytest.mark.parametrize(
    "text", ["[1]", "null", "5", '"text"', "no json", "[" * 100_000], ids=["list", "null", "5", "text", "none", "deep"]
)
def test_foreign_extra_data_is_a_state_error(make: Make, http: EtcdHttp, prefix: str, text: str) -> None:
    run = make()._rdzv_impl
    version = run.rendezvous_barrier()[0]
    http.call("PUT", joined_key(prefix, f"run_job/rdzv/v_{version}/extra_data"), {"value": text}, time.monotonic() + 5)
    with pytest.raises(RendezvousStateError, match="extra data is"):
        run.store_extra_data(version, "a", "1")
    with pytest.raises(RendezvousStateError, match="extra data is"):
        run.load_extra_data(version, "a", 20)


def test_a_directory_in_place_of_the_extra_data_is_a_state_error(make: Make, prefix: str, http: EtcdHttp) -> None:
    handler = make()
    http.call("PUT", joined_key(prefix, "run_job/rdzv/v_1/extra_data"), {"dir": "true"}, time.monotonic() + 5)
    with pytest.raises(RendezvousStateError, match="is a directory"):
        handler._rdzv_impl.store_extra_data("1", "a", "1")


def test_the_pause_after_a_refusal_does_not_outlast_the_deadline(make: Make, pauses: list[float]) -> None:
    driver = make()._rdzv_impl._driver
    driver._refusals = 8
    pauses.clear()
    for _ in range(20):
        driver._back_off(time.monotonic())
    assert pauses == [0] * 20


@on_both
def test_a_long_run_id_is_accepted(make: Make) -> None:
    assert make(1, 1, run_id="n" * 1000).next_rendezvous().rank == 0


@pytest.mark.ci
@on_both
@pytest.mark.parametrize("run_id", ["job?1", "job#3", "../other", "a/b", "..", "%2e", "zwölf", "a b", "{}"])
def test_any_run_id_is_a_run_of_its_own(make: Make, run_id: str) -> None:
    assert make(1, 1, run_id=run_id).next_rendezvous().rank == 0
    assert make(1, 1, run_id=run_id + "x").next_rendezvous().rank == 0


def test_a_number_is_accepted_as_a_run_id_as_in_pytorch(etcd_server: EtcdServer, prefix: str) -> None:
    run = EtcdRendezvous(etcd_server.get_client(), prefix, 1, 1, 1, 10, 0)
    assert run.rendezvous_barrier()[1:] == (0, 1)
    assert EtcdRendezvousHandler(run, None).get_run_id() == "1"
    run.leave()


@pytest.mark.covers("L-H")
@pytest.mark.parametrize("slashes", ["rel{}", "/abs{}", "/trail{}/", "//double{}//"])
def test_a_prefix_works_with_and_without_slashes(etcd_server: EtcdServer, prefix: str, slashes: str) -> None:
    name = slashes.format(prefix.rpartition("/")[2])
    run = EtcdRendezvous(etcd_server.get_client(), name, "job", 1, 1, 10, 0)
    version, rank, world = run.rendezvous_barrier()
    assert (rank, world) == (0, 1)
    store = run.setup_kv_store(version)
    store.set("key", "value")
    assert store.get("key") == b"value"
    run.leave()


@pytest.mark.covers("L-F")
def test_an_invalid_document_is_a_state_error_in_every_call(
    make: Make, own_etcd: EtcdServer, http: EtcdHttp, prefix: str
) -> None:
    handler = make()
    document = joined_key(prefix, "run_job/rdzv/active_version")
    for text in ("no json", json.dumps({"status": "odd"}), json.dumps({"status": "final", "version": "1"})):
        http.call("PUT", document, {"value": text}, time.monotonic() + 5)
        for ask in (handler.is_closed, handler.num_nodes_waiting, handler.next_rendezvous, handler.set_closed):
            with pytest.raises(RendezvousStateError, match="not a rendezvous document"):
                ask()


@pytest.mark.covers("L-F")
def test_a_malformed_address_of_rank_0_is_a_state_error(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    handler = make(1, 1)
    monkeypatch.setattr(WorkerStore, "address", lambda _: "host:none")
    with pytest.raises(RendezvousStateError, match="address is 'host:none', not HOST:PORT"):
        handler.next_rendezvous()


@pytest.mark.covers("L-F")
def test_a_directory_in_place_of_the_document_is_a_state_error(make: Make, http: EtcdHttp, prefix: str) -> None:
    handler = make()
    http.call("PUT", joined_key(prefix, "run_job/rdzv/active_version"), {"dir": "true"}, time.monotonic() + 5)
    for ask in (handler.is_closed, handler.num_nodes_waiting, handler.next_rendezvous, handler.set_closed):
        with pytest.raises(RendezvousStateError, match="a directory is in its place"):
            ask()


@on_both
def test_an_unreachable_etcd_is_a_connection_error(
    create: Create, dead_ports: tuple[int, int], pauses: list[float]
) -> None:
    with pytest.raises(RendezvousConnectionError, match="cannot be reached"):
        create(params(f"127.0.0.1:{dead_ports[0]}", "job", 1, 1, timeout=5))
    assert 0 < sum(pauses) <= 5


@on_both
def test_endpoints_that_hang_leave_time_for_the_last(
    server: EtcdServer, prefix: str, monkeypatch: pytest.MonkeyPatch, create: Create, clock: Clock
) -> None:
    """Two of five etcd members may be gone, and a machine that is switched off does not refuse connections."""
    ask = ConnectionPool.ask

    def without_the_wait(pool: ConnectionPool, *request: Any) -> Any:
        if pool._address[1] != server.get_port():
            clock.approach(request[4])
        return ask(pool, *request)

    monkeypatch.setattr(ConnectionPool, "ask", without_the_wait)
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        silent = [f"127.0.0.1:{sock.getsockname()[1]}" for sock in (one, other)]
        endpoints = ",".join([*silent, server.get_endpoint()])
        assert create(params(endpoints, "job", 1, 1, etcd_prefix=prefix)).shutdown()


@pytest.mark.ci
@pytest.mark.parametrize(
    "create",
    [
        create_rdzv_handler,
        create_handler,
        *(pytest.param(one, marks=pytest.mark.v3) for one in (create_etcd3_handler, create_handler)),
    ],
    ids=["v2", "any-v2", "v3", "any-v3"],
)
def test_an_agent_may_start_before_its_etcd(
    own_etcd: EtcdServer, create: Create, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("core.rendezvous", "etcd_rendezvous"):
        monkeypatch.setattr(f"rallypoint.impl.{module}.REQUEST_TIMEOUT_S", 60)
    own_etcd.kill()
    with ThreadPoolExecutor(1) as pool:
        early = pool.submit(create, params(own_etcd.get_endpoint(), "job", 1, 1))
        time.sleep(0.5)
        own_etcd.start()
        assert early.result(60).shutdown()


@pytest.mark.covers("L-V", "G-A")
@on_both
def test_a_member_survives_an_outage_that_is_shorter_than_its_ttl(
    own_etcd: EtcdServer, monkeypatch: pytest.MonkeyPatch, create: Create
) -> None:
    options = {"keep_alive_ttl": 600, "timeout": 60, "last_call_timeout": 0}
    member = create(params(own_etcd.get_endpoint(), "job", 1, 1, **options))
    assert member.next_rendezvous().rank == 0
    [ticket] = member._rdzv_impl._driver._tickets.values()
    own_etcd.kill()
    renewals = renew_now(member._rdzv_impl._driver.keeper, ticket)
    assert wait_until(lambda: member._rdzv_impl._driver.keeper._held[ticket].cut_off, 20)
    with monkeypatch.context() as patch:
        for module in (etcd_run, etcd3_run):
            patch.setattr(module, "POLL_TIMEOUT_S", 0.3)
        assert member.num_nodes_waiting() == 0, "an outage is no reason to meet again"
        assert member.is_closed() is False
    own_etcd.start()
    assert wait_until(lambda: renewals == [True], 20), "the keep-alive was not renewed after the outage"
    assert member.membership_status().waiting == 0
    assert member.shutdown()


@pytest.mark.covers("D-I")
def test_no_call_hangs_when_etcd_hangs(own_etcd: EtcdServer) -> None:
    handler = create_rdzv_handler(params(own_etcd.get_endpoint(), "job", 2, 2, timeout=2))
    run = handler._rdzv_impl
    own_etcd.pause()
    with ThreadPoolExecutor(6) as pool:
        try:
            calls = [
                pool.submit(handler.is_closed),
                pool.submit(handler.num_nodes_waiting),
                pool.submit(handler.next_rendezvous),
                pool.submit(handler.set_closed),
                pool.submit(run.load_extra_data, "1", "key", timeout=timedelta(seconds=0.5)),
                pool.submit(run.store_extra_data, "1", "key", "value"),
            ]
            errors = [call.exception(60) for call in calls]
            assert all(isinstance(error, RendezvousError | None) for error in errors[:2])
            assert all(isinstance(error, RendezvousError) for error in errors[2:])
            pool.submit(handler.shutdown).result(60)
        finally:
            own_etcd.resume()


@pytest.mark.covers("D-I")
def test_next_rendezvous_returns_although_etcd_hangs_once_the_round_is_final(
    own_etcd: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler = create_rdzv_handler(
        params(own_etcd.get_endpoint(), "job", 1, 1, timeout=3600, last_call_timeout=0, keep_alive_ttl=600)
    )
    made = handler._rdzv_impl.setup_kv_store
    hung: list[EtcdStore] = []

    def made_then_hung(version: str | int) -> EtcdStore:
        store = made(version)
        own_etcd.pause()
        hung.append(store)
        return store

    monkeypatch.setattr(handler._rdzv_impl, "setup_kv_store", made_then_hung)
    try:
        assert handler.next_rendezvous().bootstrap_store_info is not None, "the address came with the final document"
        assert hung
    finally:
        own_etcd.resume()


@on_both
def test_nothing_is_left_behind(server: EtcdServer, prefix: str, leases: Leases, create: Create, clock: Clock) -> None:
    assert leases() == []  # opens its connection
    threads = set(threading.enumerate())
    sockets = _sockets()
    for end in ("shutdown", "leave", "forget", "forget in the midst"):
        options = {"etcd_prefix": f"{prefix}/{end[-5:]}", "timeout": 60, "last_call_timeout": 0}
        lowest = 2 if end.endswith("midst") else 1
        handler = create(params(server.get_endpoint(), "job", lowest, 2, **options))
        if lowest == 2:
            clock.time_out(handler, "1 of 2 nodes joined")
            with pytest.raises(RendezvousTimeoutError):
                handler.next_rendezvous()
        else:
            handler.next_rendezvous()
            assert leases() != []
        if end == "shutdown":
            handler.shutdown()
        elif end == "leave":
            handler._rdzv_impl.leave()
        del handler
        gc.collect()
    deadline = time.monotonic() + 20
    while set(threading.enumerate()) - threads and time.monotonic() < deadline:
        time.sleep(0.02)
    assert set(threading.enumerate()) - threads == set()
    assert [key for key in leases() if "active_version" not in key] == []
    assert len(_sockets()) <= len(sockets)


def test_a_half_built_handler_leaves_nothing_behind(etcd_server: EtcdServer, prefix: str) -> None:
    threads = set(threading.enumerate())
    sockets = _sockets()
    caught = []
    with EtcdServer(enable_v2=False) as server:
        before = _sockets()
        for change in ({"keep_alive_ttl": 0}, {"timeout": -1}, {}):
            with pytest.raises((ValueError, RendezvousConnectionError)) as error:
                create_rdzv_handler(params(server.get_endpoint(), "job", 1, 1, etcd_prefix=prefix, **change))
            caught.append(error.value)  # whoever keeps the error keeps no connection
        assert "no v2 API" in str(caught[-1])
        assert _sockets() <= before
    assert set(threading.enumerate()) <= threads
    assert _sockets() <= sockets


def _sockets() -> set[str]:
    """The open sockets of this process. Those of earlier tests may be closed at any moment."""
    targets = set()
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            targets.add(os.readlink(link))
    return {target for target in targets if target.startswith("socket:")}
