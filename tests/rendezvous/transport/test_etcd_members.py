"""When its endpoints fail, a client goes on with other members of the same cluster. Its errors name the cause."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import etcd
import pytest
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl.etcd_rendezvous import create_etcd3_handler, create_rdzv_handler
from rallypoint.impl.etcd_rendezvous_backend import create_backend
from rallypoint.impl.server.etcd_cluster import EtcdCluster
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.impl.transport.etcd_members import MemberList
from rallypoint.model.errors import UnusableError

on_either_api = pytest.mark.parametrize("kind", [EtcdHttp, Etcd3Http], ids=["v2", "v3"])


def soon(seconds: float = 10.0) -> float:
    return time.monotonic() + seconds


class Member(ThreadingHTTPServer):
    """Answers on both APIs as a member of a cluster does, and records what it is asked."""

    def __init__(self, cluster_id: str) -> None:
        super().__init__(("127.0.0.1", 0), MemberRequest)
        self.address = ("127.0.0.1", self.server_port)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.cluster_id = cluster_id
        self.advertised: list[str] = []
        self.status = 200
        self.writes = self.credentials = 0


class MemberRequest(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Member

    def do_GET(self) -> None:
        content, member = self.rfile.read(int(self.headers.get("Content-Length", 0))), self.server
        member.writes += member.status == 200 and (self.command == "PUT" or self.path == "/v3/kv/put")
        member.credentials += "Authorization" in self.headers or b"secret" in content
        said: dict[str, Any] = {"action": "get", "node": {}, "token": "token"}
        if self.path.endswith(("/members", "/member/list")):
            said["members"] = [{"clientURLs": [url]} for url in member.advertised]
        if self.path.startswith("/v3"):
            said["header"] = {"cluster_id": member.cluster_id}
        is_refused = self.path == "/v3/cluster/member/list" and "Authorization" not in self.headers  # etcd 3.5.28 on
        status = 400 if is_refused and member.status == 200 else member.status
        body = json.dumps(said).encode() if status == 200 else b""
        if self.path.endswith("/machines"):
            body = ", ".join(member.advertised).encode()
        self.send_response(status)
        self.send_header("X-Etcd-Cluster-Id", member.cluster_id)
        self.send_header("Location", "https://root:secret@elsewhere:2379/path?secret")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_PUT = do_POST = do_GET  # noqa: N815

    def log_message(self, *_: Any) -> None:
        pass


Start = Callable[..., list[Member]]


@pytest.fixture
def start() -> Iterator[Start]:
    """Starts a server for each cluster id. All of them advertise all."""

    def members(*cluster_ids: str) -> list[Member]:
        started = [stack.enter_context(Member(cluster_id)) for cluster_id in cluster_ids]
        for member in started:
            member.advertised = [each.url for each in started]
            threading.Thread(target=member.serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(member.shutdown)
        return started

    with ExitStack() as stack:
        yield members


def connect(kind: Any, *members: Member) -> Any:
    http = kind(Access(tuple(member.address for member in members), username="root", password="secret"))
    http.check("/k", soon())
    http.learn_members()
    return http


def write(http: Any, attempts: int = 12) -> str:
    """Repeat a write until it succeeds. Return the reasons of the failed attempts."""
    reasons = []
    for _ in range(attempts):
        try:
            http.call(*(("PUT", "/k", {"value": "v"}) if isinstance(http, EtcdHttp) else ("/kv/put", {})), soon())
            break
        except EtcdUnavailable as error:
            reasons.append(error.reason)
    return "\n".join(reasons)


@on_either_api
def test_other_members_are_used_only_after_all_configured_endpoints(kind: Any, start: Start) -> None:
    first, second, other = start("a", "a", "a")
    http = connect(kind, first, second)
    for failing, serving in (first, second), (second, first), (first, second):
        failing.status, serving.status = 502, 200
        write(http)
    assert (first.writes, second.writes, other.writes) == (1, 2, 0)
    second.status = 502
    write(http)
    assert other.writes == 1
    other.status, first.status = 502, 200
    write(http)
    assert first.writes == 2


@on_either_api
def test_one_quick_failure_is_no_reason_to_leave_the_only_endpoint(kind: Any, start: Start) -> None:
    named, _ = start("a", "a")
    http = connect(kind, named)
    named.status = 502
    write(http, attempts=1)
    named.status = 200
    write(http)
    assert named.writes == 1


@on_either_api
def test_another_cluster_at_an_advertised_address_gets_no_write_and_no_credentials(kind: Any, start: Start) -> None:
    named, foreign = start("a", "b")
    http = connect(kind, named)
    named.status = 502
    reasons = write(http)
    assert (foreign.writes, foreign.credentials) == (0, 0)
    assert f"{foreign.url} belongs to another cluster" in reasons
    assert all(named.url in reason for reason in reasons.splitlines())


@pytest.mark.parametrize("kind", [EtcdHttp, Etcd3Http, etcd.Client], ids=["v2", "v3", "given client"])
def test_a_twin_cluster_with_the_same_id_gets_no_write_and_no_credentials(kind: Any, start: Start) -> None:
    """Both clusters come from one manifest. The user names one by a published port, and it advertises inner names."""
    [named], twins = start("a"), start("a", "a", "a")
    named.advertised = [twin.url for twin in twins]
    if kind is etcd.Client:
        http = EtcdHttp.of_client(etcd.Client(*named.address, username="root", password="secret", allow_reconnect=True))
        http.learn_members()
    else:
        http = connect(kind, named)
    named.status = 502
    write(http)
    assert [(twin.writes, twin.credentials) for twin in twins] == [(0, 0)] * 3


@on_either_api
def test_each_move_is_logged_once(kind: Any, start: Start, caplog: pytest.LogCaptureFixture) -> None:
    named, other = start("a", "a")
    http = connect(kind, named)
    for failing, serving in (named, other), (other, named):
        caplog.clear()
        failing.status, serving.status = 502, 200
        write(http)
        write(http)
        [message] = caplog.messages
        assert f"{failing.url} has failed, so this node goes on with {serving.url}" in message


@on_either_api
def test_each_new_connection_to_a_member_is_confirmed(kind: Any, start: Start) -> None:
    named, other = start("a", "a")
    http = connect(kind, named)
    named.status = 502
    write(http)
    http.close()
    other.cluster_id = "b"
    write(http)
    assert other.writes == 1


@on_either_api
def test_the_members_of_a_replaced_cluster_are_not_used(kind: Any, start: Start) -> None:
    named, old = start("a", "a")
    http = connect(kind, named)
    named.cluster_id = "b"
    write(http)
    named.status = 502
    write(http)
    assert old.writes == 0


@pytest.mark.parametrize(
    ("cluster_id", "settings", "writes"),
    [
        ("a", {"allow_reconnect": True}, 1),
        ("b", {"allow_reconnect": True}, 0),
        ("a", {}, 0),
        ("a", {"allow_reconnect": True, "use_proxies": True}, 0),
    ],
)
def test_a_given_client_decides_whether_members_are_used(
    cluster_id: str, settings: dict[str, bool], writes: int, start: Start
) -> None:
    named, other = start("a", cluster_id)
    http = EtcdHttp.of_client(etcd.Client(*named.address, username="root", password="secret", **settings))
    http.learn_members()
    named.status = 502
    write(http)
    assert (other.writes, other.credentials) == (writes, writes)


def test_no_member_of_an_unexpected_cluster_gets_a_write(start: Start) -> None:
    members = start("a", "a", "a")
    http = EtcdHttp.of_client(etcd.Client(*members[0].address, allow_reconnect=True, expected_cluster_id="b"))
    for _ in members:
        with pytest.raises(UnusableError, match="not the expected cluster"):
            write(http)
    assert [member.writes for member in members] == [0, 0, 0]


@pytest.mark.parametrize(
    ("urls", "protocol", "peer", "hosts"),
    [
        (["https://a:1", "http://b:1", "unix://c:1"], "https", "192.0.2.1", ["a"]),
        (["http://a:1", "http://localhost:1", "http://[::1]:1", "http://0.0.0.0:1"], "http", "192.0.2.1", ["a"]),
        (["http://a:1", "http://localhost:1"], "http", "127.0.0.1", ["a", "localhost"]),
        (["http://b:1", "http://c:1"], "http", "127.0.0.1", []),
        (["http://a:1,http://b:1", "http://a:1,http://c:1"], "http", "127.0.0.1", []),
        (["http://a:1", "http://b:x,http://[b:1,http://a b:1,http://a..b:1,http://:1,"], "http", "127.0.0.1", ["a"]),
    ],
    ids=["other protocols", "another machine", "this machine", "not named", "a shared address", "malformed"],
)
def test_only_addresses_that_can_lead_to_the_same_cluster_are_tried(
    urls: list[str], protocol: str, peer: str, hosts: list[str]
) -> None:
    members = MemberList("a", tuple(tuple(member.split(",")) for member in urls))
    assert [host for host, _ in members.candidates(protocol, [("a", 1)], peer)] == hosts


@on_either_api
def test_an_error_names_a_redirect_and_its_target(kind: Any, start: Start) -> None:
    [front] = start("a")
    front.status = 307
    reason = write(kind(Access((front.address,))), attempts=1)
    assert "redirect" in reason
    assert "https://elsewhere:2379/path" in reason
    assert "secret" not in reason


def test_one_endpoint_is_enough_and_a_lost_quorum_is_named() -> None:
    with EtcdCluster() as cluster:
        gone, second, last = ((cluster.leader() + step) % 3 for step in (1, 2, 3))
        host, port = cluster.endpoints[gone]
        parameters = RendezvousParameters("etcd", f"{host}:{port}", "job", 1, 1, "127.0.0.1")
        backend, store = create_backend(parameters)
        handlers = [create(parameters) for create in (create_rdzv_handler, create_etcd3_handler)]
        cluster.kill(gone)
        backend.set_state(b"state")
        store.set("k", "v")
        for handler in handlers:
            assert handler.next_rendezvous().world_size == 1
            assert handler.shutdown()

        cluster.kill(second)
        access = Access((cluster.endpoints[last], cluster.endpoints[gone]))
        clients = [kind(access, attempt_timeout=0.8) for kind in (EtcdHttp, Etcd3Http)]
        for http in clients:
            deadline = soon(30)
            while "no quorum" not in write(http, attempts=2):
                assert time.monotonic() < deadline
            assert all("no quorum" in reason for reason in write(http, attempts=2).splitlines())

        os.kill(cluster.pid(last), signal.SIGSTOP)
        try:
            for http in clients:
                assert "quorum" not in write(http, attempts=2)
        finally:
            cluster.kill(last)
