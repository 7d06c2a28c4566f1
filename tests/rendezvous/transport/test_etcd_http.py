"""Each attempt at an etcd request chooses an endpoint and a connection, and fails over to the next."""

from __future__ import annotations

import itertools
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import etcd
import pytest

from rallypoint.impl.etcd.client import EtcdV2
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.server.etcd_cluster import EtcdCluster
from rallypoint.impl.transport import connections
from rallypoint.impl.transport.etcd_access import access_to
from rallypoint.impl.transport.etcd_address import Access, parse_endpoints
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp
from rallypoint.model.etcd import store as model
from rallypoint.model.etcd.store import (
    Cas,
    Create,
    Done,
    Get,
    Put,
)
from rallypoint.testing.proxies.proxy import FaultProxy


def soon(seconds: float = 10.0) -> float:
    return time.monotonic() + seconds


@pytest.mark.covers("P-A", "R11", "R78")
def test_the_configured_endpoint_is_never_forgotten() -> None:
    """etcd advertises an unreachable address, such as a pod's. After an outage, the configured one still works."""
    server = EtcdServer(extra_args=["--advertise-client-urls", "http://127.0.0.1:1"])
    server.start()
    try:
        v2 = EtcdV2(EtcdHttp.of_client(server.get_client()), "/r")
        v2.perform(Put("/k", "v"), soon())
        v2.perform(Put("/later", "v"), soon())  # see EtcdServer.kill
        server.kill()
        for _ in range(3):
            with pytest.raises(EtcdUnavailable):
                v2.perform(Get("/k"), soon())
        server.start()
        assert v2.perform(Get("/k"), soon()) == Done("v")
    finally:
        server.stop()


@pytest.mark.covers("R78")
def test_endpoints_are_tried_in_turn(etcd_server: EtcdServer, prefix: str, dead_ports: tuple[int, int]) -> None:
    endpoints = tuple(("127.0.0.1", port) for port in (dead_ports[0], etcd_server.get_port(), dead_ports[1]))
    v2 = EtcdV2(EtcdHttp(Access(endpoints)), prefix)
    with pytest.raises(EtcdUnavailable, match=str(dead_ports[0])):
        v2.perform(Put("/k", "v"), soon())
    for _ in range(3):
        assert v2.perform(Put("/k", "v"), soon()) == Done("v")
    EtcdV2(EtcdHttp(Access(endpoints)), prefix).check(soon())
    with pytest.raises(EtcdUnavailable, match=str(dead_ports[1])):
        EtcdV2(EtcdHttp(Access((endpoints[0], endpoints[2]))), prefix).check(soon())


@pytest.mark.covers("R78")
def test_the_first_endpoint_is_tried_again_after_the_last(
    proxy: FaultProxy, prefix: str, dead_ports: tuple[int, int]
) -> None:
    v2 = EtcdV2(EtcdHttp(Access(((proxy.host, proxy.port), ("127.0.0.1", dead_ports[0])))), prefix)
    assert v2.perform(Put("/k", "v"), soon()) == Done("v")
    proxy.refuse()
    for port in (proxy.port, dead_ports[0]):
        with pytest.raises(EtcdUnavailable, match=str(port)):
            v2.perform(Get("/k"), soon())
    proxy.admit()
    assert v2.perform(Get("/k"), soon()) == Done("v")


@pytest.mark.parametrize("method", ["on_header", "on_headers_complete", "on_body", "on_message_complete"])
def test_ctrl_c_while_a_reply_is_parsed_is_no_outage(
    http: EtcdHttp, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The parser would make an error of its own from it, and the caller would try again."""

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(connections._ReplyReader, method, interrupted)
    with pytest.raises(KeyboardInterrupt):
        http.call("GET", "/", {}, soon())


def test_a_cluster_that_loses_its_leader_answers_again() -> None:
    with EtcdCluster() as cluster:
        v2 = EtcdV2(EtcdHttp(Access(cluster.endpoints)), "/r")
        assert v2.perform(Create("/k", "0"), soon()) == Done("0")
        v2.http.attempt_timeout = 1
        cluster.kill(cluster.leader())
        value, end = 0, soon(60)
        while value < 3:
            assert time.monotonic() < end
            try:
                reply = v2.perform(Cas("/k", str(value), str(value + 1)), soon(2))
            except EtcdUnavailable as error:
                if not error.maybe_applied:
                    continue
                reply = None
            if reply != Done(str(value + 1)):
                reply = read_until_answered(v2, end)
            assert isinstance(reply, Done)
            value = int(reply.value or "")
        assert read_until_answered(v2, end) == Done("3")


def read_until_answered(v2: EtcdV2, end: float) -> model.Reply | None:
    while True:
        try:
            return v2.perform(Get("/k"), end)
        except EtcdUnavailable:
            assert time.monotonic() < end


@pytest.mark.covers("B-M")
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("h", (("h", 2379),)),
        ("h:1", (("h", 1),)),
        ("a:1, b ,[::1]:3", (("a", 1), ("b", 2379), ("::1", 3))),
        ("::1", (("::1", 2379),)),
        ("[::1]", (("::1", 2379),)),
        ("fd00::1:2", (("fd00::1:2", 2379),)),
        ("http://a:1,HTTPS://[::1]:2/,b:3/", (("a", 1), ("::1", 2), ("b", 3))),
        ("", ()),
    ],
)
def test_a_list_of_endpoints_is_parsed(text: str, expected: tuple[tuple[str, int], ...]) -> None:
    assert parse_endpoints(text) == expected


@pytest.mark.covers("B-M")
@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("h:x", "a port is a number"),
        ("h:70000", "up to 65535"),
        (":1", "give a host"),
        ("u@h:1", "options of their own"),
        ("h/p", "without a path"),
        ("[::1", "brackets"),
        ("::1:2479", "put an IPv6 address in brackets"),
        ("unix://h:1", "only http:// or https://"),
    ],
)
def test_an_invalid_endpoint_is_refused(text: str, advice: str) -> None:
    with pytest.raises(ValueError, match=f"not HOST:PORT.*{advice}"):
        parse_endpoints(text)


def test_a_scheme_turns_tls_on_and_never_off() -> None:
    assert access_to("https://a:1,b:1", "http", {"cacert": "ca.pem"}).protocol == "https"
    assert access_to("http://a:1", "http", {}).protocol == "http"
    for endpoint, protocol in ("http://a:1", "https"), ("https://a:1,http://b:1", "http"):
        with pytest.raises(ValueError, match="write https://"):
            access_to(endpoint, protocol, {})


@pytest.mark.covers("B-M")
def test_an_ipv6_endpoint_has_brackets_in_the_host_header(etcd_server: EtcdServer) -> None:
    """The test sends nothing, because the machine may have no IPv6."""
    client = etcd.Client("[::1]", etcd_server.get_port())
    http = EtcdHttp.of_client(client)
    assert http.access.endpoints == (("::1", etcd_server.get_port()),)
    assert f"Host: [::1]:{etcd_server.get_port()}\r\n".encode() in http._connections[0]._request(
        "GET", "/", {}, b"", "1.1"
    )


def test_messages_write_ipv6_endpoints_in_brackets() -> None:
    http = EtcdHttp(Access((("::1", 1),)))
    assert http.endpoint == "http://[::1]:1"
    with pytest.raises(EtcdUnavailable, match=r"etcd at http://\[::1\]:1 cannot be reached"):
        http.call("GET", "/k", {}, soon())


def test_close_closes_the_sockets_at_once(proxy: FaultProxy, prefix: str) -> None:
    """Sockets that wait for the garbage collector can use up the file descriptors of a long run."""
    http = EtcdHttp(Access(((proxy.host, proxy.port),)))
    http.call("GET", prefix, {}, soon())
    [(_, connection)] = http._connections[0]._idle
    assert connection.fileno() != -1
    http.close()
    assert connection.fileno() == -1
    http.call("GET", prefix, {}, soon())
    http.close()


def test_the_given_client_is_left_alone(etcd_server: EtcdServer, prefix: str) -> None:
    client = etcd.Client("127.0.0.1", etcd_server.get_port(), allow_reconnect=True, read_timeout=3)
    EtcdV2(EtcdHttp.of_client(client), prefix).perform(Put("/k", "v"), soon())
    assert client.http.connection_pool_kw.get("retries") is None
    assert client.read(f"{prefix}/k").value == "v"


def test_connections_that_have_gone_silent_cost_one_attempt() -> None:
    """Three pooled connections each answer once and then go silent, as if a proxy had dropped them."""
    body = b'{"action":"get","node":{"key":"/k","value":"v"}}'
    together, numbers = threading.Barrier(3), itertools.count()
    opened: list[socket.socket] = []
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(7) as pool:
        listener.settimeout(10)

        def serve() -> None:
            connection, _ = listener.accept()
            opened.append(connection)
            connection.recv(65536)
            if next(numbers) < 3:
                together.wait(5)
            connection.sendall(b"HTTP/1.1 200 x\r\nContent-Length: %d\r\n\r\n" % len(body) + body)

        serving = [pool.submit(serve) for _ in range(4)]
        http = EtcdHttp(Access((listener.getsockname(),)))
        for asked in [pool.submit(http.call, "GET", "/k", {}, soon()) for _ in range(3)]:
            assert isinstance(asked.result(5), Answer)
        http.attempt_timeout = 0.5
        with pytest.raises(EtcdUnavailable, match="cannot be reached"):
            http.call("GET", "/k", {}, soon())
        http.attempt_timeout = 10
        assert isinstance(http.call("GET", "/k", {}, soon()), Answer)
        for served in serving:
            served.result(5)
    http.close()
    for connection in opened:
        connection.close()


@pytest.mark.parametrize("use_proxies", [False, True])
def test_a_client_of_several_hosts_goes_on_when_one_dies(
    use_proxies: bool, proxy: FaultProxy, etcd_server: EtcdServer, prefix: str
) -> None:
    """Without ``use_proxies``, an advertised address in the client's list may be one that the user has not named."""
    hosts = ((proxy.host, proxy.port), ("127.0.0.1" if use_proxies else "localhost", etcd_server.get_port()))
    client = etcd.Client(host=hosts, allow_reconnect=True, use_proxies=use_proxies)
    store = EtcdStore(client, prefix, timedelta(seconds=5))
    store.set("k", "v")
    asked = len(proxy.seen())
    proxy.refuse()
    assert store.get("k") == b"v"
    assert asked > 0
