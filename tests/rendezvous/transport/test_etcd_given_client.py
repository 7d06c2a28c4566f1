"""The settings of a given ``etcd.Client`` are obeyed, or else named in one warning."""

from __future__ import annotations

import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import etcd
import numpy as np
import pytest
import torch
import urllib3
from torch.distributed.elastic.rendezvous import RendezvousConnectionError

from rallypoint.impl.etcd_rendezvous import EtcdRendezvous
from rallypoint.impl.etcd_rendezvous_backend import EtcdRendezvousBackend
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.model.errors import UnusableError
from rallypoint.testing.proxies.proxy import FaultProxy, is_write

Use = Callable[[etcd.Client, str], object]

each_class = pytest.mark.parametrize(
    "use",
    [
        lambda client, prefix: EtcdRendezvousBackend(client, "job", prefix).set_state(b"state", 1),
        lambda client, prefix: EtcdStore(client, prefix).set("k", "v"),
        lambda client, prefix: EtcdRendezvous(client, prefix, "job", 1, 1, 5, 0),
    ],
    ids=["backend", "store", "handler"],
)
with_and_without_members = pytest.mark.parametrize("allow_reconnect", [False, True])


@each_class
@with_and_without_members
def test_a_cluster_with_another_id_than_the_expected_one_gets_no_write(
    use: Use, allow_reconnect: bool, proxy: FaultProxy, etcd_server: EtcdServer, prefix: str
) -> None:
    with pytest.raises(Exception, match="not the expected cluster"):
        use(etcd.Client(proxy.host, proxy.port, expected_cluster_id="abc", allow_reconnect=allow_reconnect), prefix)
    assert not any(map(is_write, proxy.seen()))
    (client := etcd_server.get_client()).read("/")
    use(etcd.Client(proxy.host, proxy.port, expected_cluster_id=client.expected_cluster_id), prefix)


@each_class
@with_and_without_members
def test_a_used_client_serves_for_a_new_etcd_at_its_address(
    use: Use, allow_reconnect: bool, proxy: FaultProxy, prefix: str
) -> None:
    (client := etcd.Client(proxy.host, proxy.port, allow_reconnect=allow_reconnect)).read("/")
    client.expected_cluster_id = "abc"  # This is what a reply of an earlier etcd has left.
    use(client, prefix)


def test_the_replacement_of_the_expected_cluster_is_reported_once(etcd_server: EtcdServer, prefix: str) -> None:
    with EtcdServer() as old, FaultProxy(("127.0.0.1", old.get_port())) as proxy:
        (client := etcd.Client(proxy.host, proxy.port)).read("/")
        http = EtcdHttp.of_client(etcd.Client(proxy.host, proxy.port, expected_cluster_id=client.expected_cluster_id))
        http.call("PUT", prefix, {"value": "old"}, time.monotonic() + 10)
        proxy.upstream = ("127.0.0.1", etcd_server.get_port())
        http.close()
        with pytest.raises(UnusableError, match="not the expected cluster"):
            http.call("PUT", prefix, {"value": "refused"}, time.monotonic() + 10)
        created = http.call("PUT", prefix, {"value": "new", "prevExist": "false"}, time.monotonic() + 10)
        assert created.node.value == "new"


def test_requests_begin_with_the_version_prefix(proxy: FaultProxy) -> None:
    backend = EtcdRendezvousBackend(etcd.Client(proxy.host, proxy.port, version_prefix="/team/v2"), "job", "/jobs")
    with pytest.raises(RendezvousConnectionError, match="version_prefix"):
        backend.get_state()
    assert proxy.seen()[0].path == "/team/v2/keys/jobs/job"


@pytest.mark.parametrize("kind", [np.int64, np.uint32, torch.tensor, str])
def test_any_integer_is_a_token(kind: Callable[[int], Any], http: EtcdHttp, prefix: str) -> None:
    backend = EtcdRendezvousBackend(http, "job", prefix)
    token = kind(backend.set_state(b"old")[1])
    assert backend.set_state(b"new", token)[::2] == (b"new", True)
    assert backend.set_state(b"late", token)[::2] == (b"new", False)


@pytest.mark.parametrize("named", ["write", "api_execute", "ProxyManager", "server_hostname", ""])
def test_what_cannot_be_obeyed_is_named_once(named: str, caplog: pytest.LogCaptureFixture) -> None:
    methods = {"write": lambda *_: None} if named == "write" else {"unrelated": lambda _: None}
    client = type("Tenant", (etcd.Client,), methods)("127.0.0.1", 1)
    if named == "api_execute":
        client.api_execute = lambda *_: None
    elif named == "ProxyManager":
        client.http = urllib3.ProxyManager("http://127.0.0.1:1")
    elif named == "server_hostname":
        client.http.connection_pool_kw["server_hostname"] = "etcd"
    for _ in range(2):
        EtcdHttp.of_client(client)
    assert [named in message and "Tenant" in message for message in caplog.messages] == [True] * bool(named)


def test_a_used_client_may_have_a_wrapped_pool() -> None:
    client = etcd.Client("127.0.0.1", 1, expected_cluster_id="abc")
    client.http = SimpleNamespace(connection_pool_kw=client.http.connection_pool_kw, clear=client.http.clear)
    assert not EtcdHttp.of_client(client).access.expected_cluster_id
