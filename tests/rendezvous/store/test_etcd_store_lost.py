"""EtcdStore after a lost reply, where the history of a real etcd is odd, slow or gone (defect S-B)."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import etcd
import pytest
from torch.distributed import DistStoreError

from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.store import exactly_once
from rallypoint.impl.store.v2 import KeyValue
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.testing.proxies.proxy import FaultProxy, ProxyFault, is_write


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

    proxy.order(ProxyFault.DROP_REPLY, is_write)
    assert space.update(names, change, deadline) == b"5x"
    assert space.read(names, deadline).value == b"5x"


@pytest.mark.covers("S-B")
def test_a_slow_history_of_a_deleted_key_is_not_taken_for_an_empty_one(
    proxy: FaultProxy, http: EtcdHttp, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exactly_once, "HISTORY_WAIT_S", 0)  # No reply comes as fast as this.
    store = EtcdStore(etcd.Client(proxy.host, proxy.port), prefix, timedelta(seconds=15))
    other = EtcdStore(http, prefix)
    other.set("k", "7")
    proxy.order(ProxyFault.DROP_REPLY, is_write)
    gate = proxy.order(ProxyFault.DELAY_REQUEST, is_write)
    with ThreadPoolExecutor() as pool:
        added = pool.submit(store.add, "k", 1)
        proxy.await_seen(lambda one: one.fault is ProxyFault.DELAY_REQUEST)
        other.delete_key("k")
        gate.set()
        assert added.result(10) == 8
    assert not other.check(["k"])
    other.set("k", "7")
    proxy.order(ProxyFault.DROP_REPLY, is_write)
    assert store.delete_key("k") is True


def test_a_write_with_an_unknown_outcome_is_an_error_and_is_not_repeated(
    proxy: FaultProxy, prefix: str, http: EtcdHttp
) -> None:
    """This can happen only on the v2 API. On v3, each writer has a mark of its own."""
    etcd_store = EtcdStore(http, prefix)
    etcd_store.set("k", "0")
    patient = EtcdHttp(Access(((proxy.host, proxy.port),)), attempt_timeout=120)  # It outwaits the noise below.
    store = EtcdStore(patient, prefix, timedelta(seconds=120))
    proxy.order(ProxyFault.DROP_REPLY, is_write)
    gate = proxy.order(ProxyFault.DELAY_REQUEST, lambda one: one.number > 1, seconds=120)
    with ThreadPoolExecutor() as pool:
        result = pool.submit(store.add, "k", 1)
        proxy.await_seen(lambda one: one.fault is ProxyFault.DROP_REPLY and one.status is not None)
        etcd_store.set("k", "100")
        list(pool.map(lambda number: etcd_store.set(f"noise{number}", ""), range(1010)))
        gate.set()
        with pytest.raises(DistStoreError, match="may or may not"):
            result.result(10)
    assert etcd_store.get("k") == b"100"
