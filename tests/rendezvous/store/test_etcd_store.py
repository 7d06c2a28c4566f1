"""EtcdStore stores values as PyTorch's does, waits reliably, and works with torch's own classes."""

from __future__ import annotations

import gc
import math
import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from base64 import b64encode
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import etcd
import pytest
import torch.distributed as dist
from torch.distributed import DistStoreError
from torch.distributed.distributed_c10d import PrefixStore
from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.elastic.rendezvous.etcd_store import EtcdStore as UpstreamStore

import rallypoint.impl.etcd_store
from rallypoint.impl.core.retry import OutOfTimeError
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore, StoreTimeoutError, cas_delay
from rallypoint.impl.store import running, v2_format
from rallypoint.impl.store.v2 import AgentKeyValue, KeyValue
from rallypoint.impl.store.v3 import KeyValue3
from rallypoint.impl.transport.credentials import PasswordRefusedError
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.testing.processes.child import call_in_fork
from rallypoint.testing.proxies.proxy import Exchange, FaultProxy, ProxyFault, is_write


@pytest.fixture
def large_store(monkeypatch):
    """Let each store read its keys one by one, as it does after a listing that has found it large."""
    monkeypatch.setattr(KeyValue, "_listing_cost", math.inf)


# The wire


@pytest.mark.covers("S-A")
@pytest.mark.parametrize("spelling", ["{}", "{}/", "/{}", "//{}//"])
def test_the_prefix_may_be_written_in_any_way(http: EtcdHttp, prefix: str, spelling: str) -> None:
    store = EtcdStore(http, spelling.format(prefix[1:]))
    store.set("k", "v")
    assert store.check(["k"])
    assert EtcdStore(http, prefix).get("k") == b"v"
    assert store.prefix == f"{prefix}/"


def test_unusable_prefixes_are_refused(http: EtcdHttp) -> None:
    for prefix, reason in (("", "of its own"), ("/", "of its own"), ("a/../b", "not a usable etcd key")):
        with pytest.raises(ValueError, match=reason):
            EtcdStore(http, prefix)


def test_our_store_and_pytorchs_read_each_others_values(
    etcd_server: EtcdServer, etcd_store: EtcdStore, prefix: str
) -> None:
    client = etcd_server.get_client()
    theirs: Any = UpstreamStore(client, prefix, timedelta(seconds=5))
    for value in (b"u", b"v", b"v"):
        etcd_store.set("k", value)
        assert client.read(f"{prefix}/{b64encode(b'k').decode()}").value == b64encode(value).decode()
    assert theirs.get("k") == b"v"
    for value in ("", "a", "ab", "abc", b"\x00\xff\xfe"):  # every length of padding, before a mark
        etcd_store.append("a", value)
        assert theirs.get("a") == etcd_store.get("a")
    assert [theirs.add("n", 1), etcd_store.add("n", 1), theirs.add("n", 1), etcd_store.add("n", 1)] == [1, 2, 3, 4]
    assert theirs.get("n") == etcd_store.get("n") == b"4"
    theirs.set("t", b"\x00")
    assert etcd_store.get("t") == b"\x00"
    theirs.wait(["k", "n", "t"])


@pytest.mark.covers("S-F")
def test_keys_that_pytorchs_store_has_set_are_found(
    etcd_server: EtcdServer, etcd_store: EtcdStore, prefix: str
) -> None:
    theirs: Any = UpstreamStore(etcd_server.get_client(), prefix)
    for key in ("ab?", "xy?z"):
        theirs.set(key, "theirs")
        assert etcd_store.get(key) == b"theirs"
        assert [theirs.add(f"n{key}", 1), etcd_store.add(f"n{key}", 1), theirs.add(f"n{key}", 1)] == [1, 2, 3]
    assert sorted(etcd_store.list_keys()) == ["ab?", "nab?", "nxy?z", "xy?z"]


def test_a_key_with_many_slashes_in_its_base64_can_be_listed(etcd_store):
    etcd_store.set("???" * 1000, "v")
    assert etcd_store.list_keys() == ["???" * 1000]


def test_a_foreign_key_is_ignored_and_a_foreign_value_is_an_error(
    etcd_server: EtcdServer, etcd_store: EtcdStore, prefix: str
) -> None:
    client = etcd_server.get_client()
    client.write(f"{prefix}/{b64encode(b'k').decode()}", "@@@@?")
    with pytest.raises(DistStoreError, match="not base64"):
        etcd_store.get("k")
    client.write(f"{prefix}/what is this", "x")
    assert etcd_store.list_keys() == ["k"]
    etcd_store.set("text", "no number")
    with pytest.raises(ValueError, match="invalid literal"):
        etcd_store.add("text", 1)


@pytest.mark.ci
def test_a_value_too_large_for_etcd_is_an_error(etcd_store: EtcdStore) -> None:
    etcd_store.set("k", b"x" * 3_000_000)
    assert len(etcd_store.get("k")) == 3_000_000
    with pytest.raises(dist.DistNetworkError, match=r"too large for etcd: 12000000 bytes .* within 7864000"):
        etcd_store.set("k", b"x" * 12_000_000)


@pytest.mark.ci
@pytest.mark.parametrize("size", [1_600_000, 5_000_000])
def test_a_value_too_large_for_etcd_is_an_error_at_once_over_v3(http: EtcdHttp, prefix: str, size: int) -> None:
    """Etcd refuses the first, gRPC the second before etcd sees it."""
    store = EtcdStore(Etcd3Http(http.access), prefix, timedelta(days=1))  # A retry until the timeout would hang.
    with pytest.raises(dist.DistNetworkError, match=rf"large.*about {size // 10**6}\d+ bytes.*1572864 unless"):
        store.set("k", b"x" * size)
    store.set("k", "small")


@pytest.mark.parametrize("client", [EtcdHttp, Etcd3Http])
@pytest.mark.parametrize(("key", "value", "what"), [(1_000_000, 1, "key"), (1, 70_000_000, "value")])
def test_what_is_far_too_large_is_not_sent(proxy, prefix, client, key, value, what):
    store = EtcdStore(client(Access(((proxy.host, proxy.port),))), prefix)
    with pytest.raises(dist.DistNetworkError, match=f"the {what} is too large") as caught:
        store.set("k" * key, b"x" * value)
    assert len(str(caught.value)) < 300
    assert not any(map(is_write, proxy.seen()))


@pytest.mark.v3
def test_a_call_for_many_keys_on_v3_reads_exactly_those_in_one_request(server, prefix):
    keys = [f"{number}/key" for number in range(64)]
    with FaultProxy(("127.0.0.1", server.get_port())) as proxy:
        store = EtcdStore(Etcd3Http(Access(((proxy.host, proxy.port),))), prefix)
        store.multi_set([*keys, "3/large"], [*keys, "x" * 100_000])
        before = len(proxy.seen())
        assert store.multi_get(keys) == [key.encode() for key in keys]
        [request] = proxy.seen()[before:]
    assert b"range_end" not in request.body


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt(), SignalException("", signal.SIGTERM)], ids=["int", "term"])
@pytest.mark.usefixtures("large_store")
def test_an_interrupt_ends_the_threads_of_a_call_for_many_keys(http, prefix, interrupt, monkeypatch):
    call, sent, interrupted = http.call, [], threading.Event()

    def interrupt_the_caller(*request):
        sent.append(request)
        if threading.current_thread() is threading.main_thread():
            raise interrupt
        interrupted.wait(20)
        return call(*request)

    monkeypatch.setattr(http, "call", interrupt_the_caller)
    with pytest.raises(type(interrupt)):
        EtcdStore(http, prefix).wait(map(str, range(1000)))
    threads = [thread for thread in threading.enumerate() if thread.name == "rallypoint-store"]
    interrupted.set()
    for thread in threads:
        thread.join(20)
    assert threads
    assert not any(thread.is_alive() for thread in threads)
    assert len(sent) <= len(threads) + 1


READ_AT_EXIT = """
import sys, time
from rallypoint.impl.store.v2 import KeyValue
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import EtcdHttp

class Owner:
    def __del__(self, deadline=time.monotonic() + 60):
        print(len(self.keys.read_many([b"a", b"b", b"c"], lambda: deadline)), flush=True)

owner = Owner()
owner.keys = KeyValue(EtcdHttp(Access((("127.0.0.1", int(sys.argv[1])),))), sys.argv[2])
owner.keys._listing_cost = 100
owner.keys.keys(time.monotonic() + 60)
"""


def test_many_keys_can_be_read_while_the_interpreter_exits(server, prefix):
    command = [sys.executable, "-c", READ_AT_EXIT, str(server.get_port()), prefix]
    assert subprocess.check_output(command, text=True, timeout=60) == "3\n"


@pytest.mark.usefixtures("large_store")
def test_many_keys_can_be_read_if_no_thread_can_start(etcd_store, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    etcd_store.multi_set(["a", "b", "c"], ["1", "2", "3"])
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        assert etcd_store.multi_get(["a", "b", "c"]) == [b"1", b"2", b"3"]


@pytest.mark.usefixtures("large_store")
def test_a_check_ends_with_the_round_trip_that_finds_an_absent_key(proxy, prefix):
    assert not EtcdStore(etcd.Client(proxy.host, proxy.port), prefix).check(map(str, range(1000)))
    assert len(proxy.seen()) <= 32


def test_the_longest_key_works_on_a_new_connection(http, prefix):
    store, key = EtcdStore(http, prefix, timedelta(seconds=10)), "k" * 65536
    http.close()
    store.set(key, "v")
    http.close()
    assert store.get(key) == b"v"
    store.discard_many([key])


@pytest.mark.parametrize("order", [1, -1], ids=["ascending", "descending"])
@pytest.mark.usefixtures("large_store")
def test_a_wait_for_keys_that_come_one_by_one_reads_each_a_few_times(http, proxy, prefix, order, monkeypatch):
    keys, writer = [f"{number:03}" for number in range(64)], EtcdStore(http, prefix)
    store, coming = EtcdStore(etcd.Client(proxy.host, proxy.port), prefix), iter(keys[::order])
    monkeypatch.setattr(store._kv, "await_change", lambda *_: writer.set(next(coming), ""))
    store.wait(keys)
    assert len(proxy.seen()) <= 5 * len(keys)


@pytest.mark.covers("S-I", "R27")
def test_a_get_or_wait_reads_its_key_and_nothing_else(proxy: FaultProxy, prefix: str) -> None:
    store = EtcdStore(etcd.Client(proxy.host, proxy.port), prefix)
    for number in range(20):
        store.set(f"key{number}", "x" * 1000)
    before = len(proxy.seen())
    store.get("key7")
    store.wait(["key7"])
    store.check(["key7"])
    requests = proxy.seen()[before:]
    assert [one.key for one in requests] == [f"{prefix}/{b64encode(b'key7').decode()}"] * 3


def test_a_call_for_many_keys_of_a_small_store_is_one_request(proxy, prefix, etcd_store):
    keys = [f"key{number}" for number in range(40)]
    etcd_store.multi_set([*keys, "other"], ["x" * 100_000, *keys])
    store = EtcdStore(etcd.Client(proxy.host, proxy.port), prefix)
    store.wait(keys)
    assert store.check(keys)
    assert store.multi_get(keys[:3]) == [b"x" * 100_000, b"key0", b"key1"]
    assert [one.key for one in proxy.seen()] == [prefix] * 3


@pytest.mark.parametrize(("others", "size"), [(1, 100_000), (100, 1)], ids=["a large value", "many keys"])
def test_a_large_store_is_listed_only_once_for_a_few_keys(others, size, proxy, prefix, etcd_store):
    keys = ["a", "b"]
    etcd_store.multi_set([*keys, *map(str, range(others))], keys + ["x" * size] * others)
    store = EtcdStore(etcd.Client(proxy.host, proxy.port), prefix)
    store.wait(keys)
    assert store.check(keys)
    assert store.multi_get(keys) == [b"a", b"b"]
    assert sorted(one.key for one in proxy.seen()) == [prefix, *[f"{prefix}/YQ=="] * 2, *[f"{prefix}/Yg=="] * 2]


@pytest.mark.parametrize(
    "error", [EtcdUnavailable("too long", maybe_applied=True), PasswordRefusedError("", "", "")], ids=["size", "rights"]
)
def test_the_keys_of_a_store_that_cannot_be_listed_are_read_one_by_one(error, http, prefix, monkeypatch):
    store, call, listings = EtcdStore(http, prefix), http.call, []
    store.multi_set(["a", "b", "c"], ["1", "2", "3"])

    def refuse_listing(method, key, *others):
        if key == prefix:
            listings.append(key)
            raise error
        return call(method, key, *others)

    monkeypatch.setattr(http, "call", refuse_listing)
    for _ in range(4):
        assert store.multi_get(["a", "b", "c"]) == [b"1", b"2", b"3"]
    assert len(listings) == 2


def test_a_wait_for_many_keys_decodes_no_value(etcd_store, monkeypatch):
    etcd_store.multi_set(["a", "b", "c"], ["1", "2", "3"])
    etcd_store.delete_key("c")
    monkeypatch.delattr(v2_format, "b64decode")
    etcd_store.wait(["a", "b"])
    assert etcd_store.check(["a", "b"])
    assert not etcd_store.check(["a", "c"])


@pytest.mark.covers("R26")
@pytest.mark.parametrize("members", [2, 4, 8, 16])
def test_the_requests_per_member_do_not_grow_with_the_job(proxy: FaultProxy, prefix: str, members: int) -> None:
    store = EtcdStore(etcd.Client(proxy.host, proxy.port), prefix)
    for number in range(members):
        store.set(f"rank{number}", "address")
        store.add("arrived", 1)
    store.wait([f"rank{number}" for number in range(members)])
    assert len(proxy.seen()) <= 5 * members


@pytest.mark.covers("R27")
def test_a_barrier_reads_two_small_keys(proxy: FaultProxy, prefix: str, etcd_store: Any) -> None:
    for number in range(20):
        etcd_store.set(f"key{number}", "x" * 1000)
    store: Any = EtcdStore(etcd.Client(proxy.host, proxy.port), prefix)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(store.barrier, "b", 2)
        etcd_store.barrier("b", 2)
        waiting.result(10)
    names = {f"{prefix}/{b64encode(key).decode()}" for key in (b"b/num_members", b"b/last_member")}
    assert {one.key for one in proxy.seen()} <= names


# Waiting


def patient_store(proxy: FaultProxy, prefix: str) -> EtcdStore:
    """A store behind the proxy whose requests and watches do not end by themselves while a test waits for them."""
    return EtcdStore(EtcdHttp(Access(((proxy.host, proxy.port),)), attempt_timeout=120), prefix, timedelta(seconds=120))


@pytest.mark.covers("S-G", "R15")
def test_a_wait_for_the_first_key_misses_no_write(proxy: FaultProxy, prefix: str, etcd_store: EtcdStore) -> None:
    """The key is set after the waiter has read "not found" and before its watch reaches etcd."""
    store = patient_store(proxy, prefix)
    gate = proxy.order(ProxyFault.DELAY_REQUEST, lambda one: "wait" in one.form)
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(store.get, "k")
        proxy.await_seen(lambda one: "wait" in one.form)
        etcd_store.set("k", "v")
        gate.set()
        assert waiter.result(30) == b"v"  # sooner than the end of a watch


@pytest.mark.covers("R28")
def test_a_barrier_is_not_opened_by_an_arrival_that_is_sent_twice(
    proxy: FaultProxy, prefix: str, etcd_store: Any
) -> None:
    store: Any = EtcdStore(etcd.Client(proxy.host, proxy.port), prefix, timedelta(seconds=15))
    proxy.order(ProxyFault.DROP_REPLY, is_write)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(store.barrier, "b", 2)
        proxy.await_seen(lambda one: "wait" in one.form)
        assert etcd_store.get("b/num_members") == b"1"
        assert not waiting.done()
        etcd_store.barrier("b", 2)
        waiting.result(10)
    assert any(one.fault is ProxyFault.DROP_REPLY for one in proxy.seen())


@pytest.mark.covers("R25")
def test_the_store_outlives_the_member_that_leaves_first(etcd_server: EtcdServer, prefix: str, etcd_store: Any) -> None:
    """No member serves the store, so a late reader finds the last barrier after all others have gone."""

    def leave() -> None:
        store: Any = EtcdStore(etcd_server.get_client(), prefix)
        store.barrier("end", 1)
        store.set("last words", "v")

    assert call_in_fork(leave) is None
    etcd_store.barrier("end", 1)
    assert etcd_store.get("last words") == b"v"


@pytest.mark.covers("R81")
def test_a_wait_ends_although_etcd_has_cleared_its_history(proxy: FaultProxy, prefix: str, http: EtcdHttp) -> None:
    """More than 1000 events on other keys happen between the read and the watch."""
    store = patient_store(proxy, prefix)
    writer = EtcdStore(http, prefix)
    gate = proxy.order(ProxyFault.DELAY_REQUEST, lambda one: "wait" in one.form)
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(store.get, "k")
        proxy.await_seen(lambda one: "wait" in one.form)
        writer.set("k", "v")
        list(pool.map(lambda number: writer.set("noise", str(number)), range(1010)))
        gate.set()
        assert waiter.result(30) == b"v"


def watches(proxy: FaultProxy) -> int:
    return sum("wait" in one.form for one in proxy._seen)


@pytest.mark.covers("R82")
def test_a_watch_that_is_cut_is_set_up_again(proxy: FaultProxy, prefix: str, etcd_store: EtcdStore) -> None:
    store = EtcdStore(etcd.Client(proxy.host, proxy.port), prefix, timedelta(seconds=15))
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(store.get, "k")
        for number in range(1, 4):
            proxy.await_seen(lambda _: watches(proxy) >= number)  # noqa: B023  (called at once)
            proxy.cut()
        etcd_store.set("k", "v")
        assert waiter.result(10) == b"v"


@pytest.mark.ci
@pytest.mark.covers("S-L")
@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.get("k"),
        lambda store: store.wait(["k"]),
        lambda store: store.set("k", "v"),
        lambda store: store.add("k", 1),
        lambda store: store.check(["k"]),
        lambda store: store.num_keys(),
    ],
    ids=["get", "wait", "set", "add", "check", "num_keys"],
)
def test_calls_time_out_on_a_hung_etcd(own_etcd: EtcdServer, call: Callable[[EtcdStore], object]) -> None:
    store = EtcdStore(own_etcd.get_client(), "/s", timedelta(seconds=0.6))
    own_etcd.pause()
    with pytest.raises(StoreTimeoutError) as caught:
        call(store)
    assert isinstance(caught.value, DistStoreError)
    assert isinstance(caught.value, LookupError)


def test_the_store_survives_an_outage(own_etcd: EtcdServer) -> None:
    store = EtcdStore(own_etcd.get_client(), "/s", timedelta(seconds=60))
    store.set("k", "1")
    store.set("last", "")  # see EtcdServer.kill
    own_etcd.kill()
    with ThreadPoolExecutor() as pool:
        calls: list[Future[Any]] = [
            pool.submit(store.add, "k", 1),
            pool.submit(store.get, "late"),
            pool.submit(store.set, "late", "v"),
        ]
        own_etcd.start()
        assert [one.result(60) for one in calls] == [2, b"v", None]


def test_an_etcd_without_v2_is_named() -> None:
    server = EtcdServer(enable_v2=False)
    server.start()
    try:
        with pytest.raises(dist.DistNetworkError, match="no v2 API"):
            EtcdStore(server.get_client(), "/s").get("k")
    finally:
        server.stop()


def test_a_wait_is_aborted_when_the_round_ends(etcd_store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter([False, True])
    monkeypatch.setattr(rallypoint.impl.etcd_store, "ABORT_CHECK_INTERVAL_S", 0.1)
    etcd_store.should_abort = lambda: next(answers)
    with pytest.raises(DistStoreError, match="the round ended while this node waited for k"):
        etcd_store.wait(["k"], timedelta(seconds=60))


# Torch


@pytest.mark.covers("S-J")
def test_a_prefix_store_keeps_its_store_from_being_garbage_collected(etcd_server: EtcdServer, prefix: str) -> None:
    store = PrefixStore("p", EtcdStore(etcd_server.get_client(), prefix))
    gc.collect()
    store.set("k", "v")
    assert store.get("k") == b"v"


@pytest.mark.covers("R22")
def test_the_constructor_sends_no_request(proxy: FaultProxy, prefix: str) -> None:
    """It needs no peer, no port of its own, and no etcd."""
    EtcdStore(etcd.Client(proxy.host, proxy.port), prefix).clone()
    assert proxy.seen() == []


def test_clones_share_their_connections(etcd_server: EtcdServer, prefix: str) -> None:
    store = EtcdStore(etcd_server.get_client(), prefix)
    assert store.clone().clone()._kv.http is store._kv.http
    assert store.clone().client is store.client


def test_a_wait_with_a_timeout_of_zero_does_not_take_that_of_the_store(etcd_store: EtcdStore) -> None:
    with pytest.raises(LookupError, match="after 0ms"):
        etcd_store.wait(["absent"], timedelta(0))


@pytest.mark.covers("R21")
def test_the_timeout_attribute_is_that_of_pytorchs_base_class(etcd_store: EtcdStore) -> None:
    assert etcd_store.timeout == timedelta(seconds=20)
    assert EtcdStore(etcd_store.client, "/x").timeout == timedelta(seconds=300)


def test_cas_delay_pauses_briefly(pauses: list[float]) -> None:
    cas_delay()
    [pause] = pauses
    assert pause <= 0.1


@pytest.mark.covers("R24")
def test_replies_of_many_threads_are_not_mixed_up(etcd_store: EtcdStore) -> None:
    errors: list[BaseException] = []

    def work(number: int) -> None:
        try:
            for turn in range(10):
                key = uuid.uuid4().hex
                etcd_store.set(key, f"{number}.{turn}")
                assert etcd_store.get(key) == f"{number}.{turn}".encode()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []


def test_is_write_distinguishes_a_put_from_a_get() -> None:
    assert is_write(Exchange(0, "PUT", "/v2/keys/a", "/a", {}))
    assert not is_write(Exchange(0, "GET", "/v2/keys/a", "/a", {}))


@pytest.mark.parametrize("api", ["v2", pytest.param("v3", marks=pytest.mark.v3)])
def test_a_pause_after_a_refused_write_ends_by_the_deadline(
    api: str, server: EtcdServer, prefix: str, pauses: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    access = Access((("127.0.0.1", server.get_port()),))
    space = KeyValue(EtcdHttp(access), prefix) if api == "v2" else KeyValue3(Etcd3Http(access), prefix)
    names, deadline = space.names(b"k"), time.monotonic() + 60

    def overtaken(_: bytes | None) -> bytes:
        space.put(names, os.urandom(8), deadline)  # so the write that follows is refused
        return b"mine"

    monkeypatch.setattr(running, "random", SimpleNamespace(uniform=lambda *_: 1 if len(pauses) < 5 else 3600))
    with pytest.raises(OutOfTimeError):
        space.update(names, overtaken, deadline)
    assert len(pauses) > 5
    assert sum(pauses) <= 60


@pytest.mark.parametrize(
    ("api", "client"), [("v2", "v2"), ("v2", "v2 of agents"), pytest.param("v3", "v3", marks=pytest.mark.v3)]
)
@pytest.mark.parametrize(
    "keys", [[b"d/%d" % number for number in range(8, 14)], [b"a", b"a\0", b"b", b"\xc3", b"\xff"]]
)
def test_many_keys_are_read_as_each_of_them_would_be(api, client, keys, server, prefix):
    access = Access((("127.0.0.1", server.get_port()),))
    clients = {"v2": EtcdHttp(access), "v2 of agents": AgentKeyValue(EtcdHttp(access), prefix), "v3": Etcd3Http(access)}
    store = EtcdStore(clients[client], prefix, timedelta(seconds=0.1))
    *present, last = keys
    values = [b"", *present[1:]]
    store.multi_set([*present, "d/2", "aa"], [*values, "not asked for", "not asked for"])
    assert store.read_many(keys) == [*values, None]
    assert not store.check(keys)
    with pytest.raises(StoreTimeoutError):
        store.multi_get(keys)
    store.set(last, "last")
    assert store.check(keys)
    assert store.multi_get([*keys, last]) == [*values, b"last", b"last"]
