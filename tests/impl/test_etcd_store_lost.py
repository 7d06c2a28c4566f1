"""EtcdStore when requests and replies are lost: every update takes effect once (defect S-B)."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any, TypeAlias

import etcd
import pytest
from torch.distributed import DistStoreError

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.store import exactly_once
from rallypoint.impl.store.v2 import KeyValue
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.live.proxies.proxy import Fault, FaultProxy, is_write

Connect: TypeAlias = Callable[[str, int], Any]


@pytest.fixture(params=["v2", pytest.param("v3", marks=pytest.mark.v3)])
def connect(request: pytest.FixtureRequest) -> Connect:
    """A client of either API for HOST, PORT."""
    connect: Connect = etcd.Client if request.param == "v2" else lambda host, port: Etcd3Http(Access(((host, port),)))
    return connect


@pytest.fixture
def etcd_store(connect: Connect, server: EtcdServer, prefix: str) -> EtcdStore:
    """A store that loses nothing."""
    return EtcdStore(connect("127.0.0.1", server.get_port()), prefix, timedelta(seconds=20))


def behind(proxy: FaultProxy, connect: Connect, prefix: str) -> EtcdStore:
    """A new store of the same keys behind the proxy."""
    return EtcdStore(connect(proxy.host, proxy.port), prefix, timedelta(seconds=15))


def test_a_lost_set_is_repeated_although_a_peer_has_set_that_value_earlier(
    proxy: FaultProxy, connect: Connect, prefix: str, etcd_store: EtcdStore
) -> None:
    store = behind(proxy, connect, prefix)
    store.set("k", "first")
    etcd_store.set("k", "free")
    etcd_store.set("k", "taken")
    proxy.order(Fault.DROP_REQUEST, is_write)
    store.set("k", "free")
    assert etcd_store.get("k") == b"free"


FAULTS = [(fault, nth) for fault in (Fault.DROP_REPLY, Fault.DROP_REQUEST) for nth in (1, 2, 3)]


@pytest.mark.covers("S-B")
@pytest.mark.parametrize("present", [False, True], ids=["absent", "present"])
@pytest.mark.parametrize("lose", FAULTS, ids=[f"{fault.name}-{nth}" for fault, nth in FAULTS])
def test_an_update_takes_effect_once_whichever_message_is_lost(
    proxy: FaultProxy, connect: Connect, prefix: str, etcd_store: EtcdStore, lose: tuple[Fault, int], present: bool
) -> None:
    """Every kind of update loses each of its first three requests or replies in turn."""
    fault, nth = lose
    lost = 0
    calls: list[tuple[str, Callable[[Any, str], object], bytes, bytes]] = [
        ("add", lambda store, key: store.add(key, 1), b"1", b"8"),
        ("append", lambda store, key: store.append(key, "x"), b"x", b"7x"),
        ("compare_set", lambda store, key: store.compare_set(key, "7" if present else "", "y"), b"y", b"y"),
        ("set", lambda store, key: store.set(key, "z"), b"z", b"z"),
    ]
    for name, call, absent, existing in calls:
        if present:
            etcd_store.set(name, "7")
        proxy.order(fault, lambda one: True, nth=nth)
        store = behind(proxy, connect, prefix)
        result = call(store, name)
        assert etcd_store.get(name) == (existing if present else absent)
        assert result in (None, int(etcd_store.get(name)) if name == "add" else etcd_store.get(name))
        store.check(["x"])  # use up the fault if the call needed fewer requests
        lost = sum(one.fault is fault for one in proxy.seen())
    assert lost >= 3


@pytest.mark.covers("S-B")
@pytest.mark.parametrize("present", [False, True], ids=["absent", "present"])
@pytest.mark.parametrize(
    "calls",
    [
        (lambda store: store.add("k", 1), lambda store: store.add("k", 10)),
        (lambda store: store.add("k", 1), lambda store: store.set("k", "5")),
        (lambda store: store.append("k", "1"), lambda store: store.append("k", "2")),
        (lambda store: store.set("k", "1"), lambda store: store.add("k", 1)),
        (lambda store: store.set("k", "1"), lambda store: store.set("k", "2")),
        (lambda store: store.add("k", 1), lambda store: store.delete_key("k")),
        (lambda store: store.set("k", "1"), lambda store: store.delete_key("k")),
    ],
    ids=["add-add", "add-set", "append-append", "set-add", "set-set", "add-delete", "set-delete"],
)
def test_an_update_takes_effect_once_if_another_client_writes_after_its_reply_is_lost(
    proxy: FaultProxy,
    connect: Connect,
    prefix: str,
    etcd_store: EtcdStore,
    calls: tuple[Callable[[EtcdStore], object], Callable[[EtcdStore], object]],
    present: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The written value is gone when the writer reads again, so only etcd's history shows that the write happened."""
    call, then = calls
    monkeypatch.setattr(exactly_once, "HISTORY_WAIT_S", 10)
    if present:
        etcd_store.set("k", "7")
    reference = EtcdStore(etcd_store.client, prefix + "/reference", timedelta(seconds=5))
    if present:
        reference.set("k", "7")
    call(reference)
    then(reference)
    store = behind(proxy, connect, prefix)
    proxy.order(Fault.DROP_REPLY, is_write)
    gate = proxy.order(Fault.DELAY_REQUEST, lambda one: one.number > 0 and proxy._seen[-1].fault is Fault.DROP_REPLY)
    with ThreadPoolExecutor() as pool:
        result = pool.submit(call, store)
        proxy.await_seen(lambda one: one.fault is Fault.DROP_REPLY and one.status is not None)
        then(etcd_store)
        gate.set()
        result.result(10)
    assert etcd_store.check(["k"]) == reference.check(["k"])
    if reference.check(["k"]):
        assert etcd_store.get("k") == reference.get("k")


@pytest.mark.covers("S-B")
def test_two_equal_adds_both_count_if_the_request_of_one_is_lost(
    proxy: FaultProxy, connect: Connect, prefix: str, etcd_store: EtcdStore
) -> None:
    """Both clients would write the same number. Without a mark, the loser would take the winner's write for its own."""
    etcd_store.set("k", "5")
    store = behind(proxy, connect, prefix)
    proxy.order(Fault.DROP_REQUEST, is_write)
    gate = proxy.order(Fault.DELAY_REQUEST, is_write)
    with ThreadPoolExecutor() as pool:
        result = pool.submit(store.add, "k", 1)
        proxy.await_seen(lambda one: one.fault is Fault.DROP_REQUEST)
        assert etcd_store.add("k", 1) == 6
        gate.set()
        assert result.result(10) == 7
    assert etcd_store.get("k") == b"7"


@pytest.mark.covers("S-B")
def test_the_deletion_of_a_directory_with_a_similar_name_does_not_repeat_an_update(
    proxy: FaultProxy, http: EtcdHttp, prefix: str
) -> None:
    """etcd reports the deletion of run_job-1 in the history of run_job-10.

    Here, it happens between the read and a write whose reply is lost.
    """
    space = KeyValue(EtcdHttp(Access(((proxy.host, proxy.port),))), f"{prefix}-10")
    names, deadline = space.names(b"k"), time.monotonic() + 10
    space.put(names, b"5", deadline)
    http.call("PUT", f"{prefix}-1/x", {"value": "x"}, deadline)

    def change(old: bytes | None) -> bytes:
        http.call("DELETE", f"{prefix}-1", {"recursive": "true"}, deadline)
        return (old or b"") + b"x"

    proxy.order(Fault.DROP_REPLY, is_write)
    assert space.update(names, change, deadline) == b"5x"
    assert space.read(names, deadline).value == b"5x"


@pytest.mark.covers("S-B")
def test_a_slow_history_of_a_deleted_key_is_not_taken_for_an_empty_one(
    proxy: FaultProxy, http: EtcdHttp, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exactly_once, "HISTORY_WAIT_S", 0)  # No reply comes as fast as this.
    store, other = behind(proxy, etcd.Client, prefix), EtcdStore(http, prefix)
    other.set("k", "7")
    proxy.order(Fault.DROP_REPLY, is_write)
    gate = proxy.order(Fault.DELAY_REQUEST, is_write)
    with ThreadPoolExecutor() as pool:
        added = pool.submit(store.add, "k", 1)
        proxy.await_seen(lambda one: one.fault is Fault.DELAY_REQUEST)
        other.delete_key("k")
        gate.set()
        assert added.result(10) == 8
    assert not other.check(["k"])
    other.set("k", "7")
    proxy.order(Fault.DROP_REPLY, is_write)
    assert store.delete_key("k") is True


def test_delete_key_and_queues_take_effect_once_if_a_reply_is_lost(
    proxy: FaultProxy, connect: Connect, prefix: str, etcd_store: EtcdStore
) -> None:
    etcd_store.set("k", "v")
    store = behind(proxy, connect, prefix)
    proxy.order(Fault.DROP_REPLY, is_write)
    assert store.delete_key("k") is True
    proxy.order(Fault.DROP_REPLY, is_write)
    store.queue_push("q", "1")
    assert etcd_store.queue_len("q") == 1
    etcd_store.queue_push("q", "2")
    proxy.order(Fault.DROP_REPLY, is_write)
    assert store.queue_pop("q") == b"1"
    assert etcd_store.queue_pop("q") == b"2"


def test_a_write_with_an_unknown_outcome_is_an_error_and_is_not_repeated(
    proxy: FaultProxy, prefix: str, http: EtcdHttp
) -> None:
    """This can happen only on the v2 API. On v3, each writer has a mark of its own."""
    etcd_store = EtcdStore(http, prefix)
    etcd_store.set("k", "0")
    patient = EtcdHttp(Access(((proxy.host, proxy.port),)), attempt_timeout=120)  # It outwaits the noise below.
    store = EtcdStore(patient, prefix, timedelta(seconds=120))
    proxy.order(Fault.DROP_REPLY, is_write)
    gate = proxy.order(Fault.DELAY_REQUEST, lambda one: one.number > 1, seconds=120)
    with ThreadPoolExecutor() as pool:
        result = pool.submit(store.add, "k", 1)
        proxy.await_seen(lambda one: one.fault is Fault.DROP_REPLY and one.status is not None)
        etcd_store.set("k", "100")
        list(pool.map(lambda number: etcd_store.set("noise", str(number)), range(1010)))
        gate.set()
        with pytest.raises(DistStoreError, match="may or may not"):
            result.result(10)
    assert etcd_store.get("k") == b"100"
