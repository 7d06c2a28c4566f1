"""A member of the simulated etcd that hangs or lags does what a follower of a real etcd of three members does.

The real follower hangs because it is paused, and lags because the messages of its peers are held back.
"""

import json
import re
import socket
import threading
from contextlib import ExitStack, closing, suppress

import pytest
from call_history import RecordedCall
from call_testbeds import RealTestbed, SimulatedTestbed

from rallypoint.impl.etcd_server import find_free_port
from rallypoint.impl.server.etcd_cluster import EtcdCluster
from rallypoint.testing.gates.faults import Stall
from rallypoint.testing.gates.simulated import HttpRequest
from rallypoint.testing.handlers import servers
from rallypoint.testing.proxies.proxy import FaultProxy

pytestmark = pytest.mark.ci
FOLLOWER, PATIENCE_S = 1, 30
KEY, LATE_KEY, OLD, NEW = "a2V5", "bGF0ZQ==", "b2xk", "bmV3"
READS = {
    "v2 read": HttpRequest("GET", "/v2/keys/key?quorum=true"),
    "v2 watch": HttpRequest("GET", "/v2/keys/key?wait=true&waitIndex=NEXT"),
    "v3 read": HttpRequest("POST", "/v3/kv/range", json.dumps({"key": KEY})),
    "v3 watch": HttpRequest("POST", "/v3/watch", json.dumps({"create_request": {"key": KEY, "start_revision": 3}})),
}
LOCAL_READS = {
    "v2 local read": HttpRequest("GET", "/v2/keys/key"),
    "v3 local read": HttpRequest("POST", "/v3/kv/range", json.dumps({"key": KEY, "serializable": True})),
}
WRITES = {
    "v2 write": (
        HttpRequest("PUT", "/v2/keys/late", f"value={NEW}"),
        HttpRequest("GET", "/v2/keys/late?wait=true&waitIndex=NEXT"),
    ),
    "v3 write": (
        HttpRequest("POST", "/v3/kv/put", json.dumps({"key": LATE_KEY, "value": NEW})),
        HttpRequest("POST", "/v3/watch", json.dumps({"create_request": {"key": LATE_KEY, "start_revision": 3}})),
    ),
}
"""A write whose client closes the connection, and a watch that shows whether etcd has carried it out."""


class PeerRelay(FaultProxy):
    """Stands before a member's peer port. A member gets its messages as the reply to a request that names its URL."""

    def __init__(self, upstream, reserved, follower_url, is_open):
        self._follower_url, self._is_open = follower_url.encode(), is_open
        super().__init__(upstream, reserved)

    def _serve(self, client):
        server = None
        with suppress(OSError):
            server = socket.create_connection(self.upstream)
            self._keep(server)
            server.sendall(head := client.recv(1 << 16))
            self._start(lambda source: self._copy(source, server, is_held=False), client)
            self._copy(server, client, is_held=b"X-Peerurls: " + self._follower_url in head)
        self._drop(client, server)

    def _copy(self, source, target, is_held):
        with suppress(OSError):
            while (data := source.recv(1 << 16)) and (not is_held or self._is_open.wait(PATIENCE_S)):
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)


class RelayedCluster(EtcdCluster):
    """The member ``FOLLOWER`` never calls an election, and hears its peers only while ``hears_peers`` is set."""

    def __init__(self, size, enable_v2):
        super().__init__(size, enable_v2=enable_v2)
        self.hears_peers, self._relays = threading.Event(), ExitStack()
        self.hears_peers.set()
        follower = self._members[FOLLOWER]
        follower._command += ["--election-timeout=50000", "--initial-election-tick-advance=false"]
        url = f"http://{follower._address}:{follower._peer_port}"
        advertised = [socket.create_server((member._address, member._peer_port)) for member in self._members]
        for member, listener in zip(self._members, advertised, strict=True):
            with find_free_port() as free:
                host, member._peer_port = free.getsockname()
            member._command.append(f"--listen-peer-urls=http://{host}:{member._peer_port}")
            self._relays.enter_context(PeerRelay((host, member._peer_port), listener, url, self.hears_peers))

    def leader(self, timeout=10):
        return FOLLOWER - 1  # The testbed only numbers the members from this one.

    def stop(self):
        self.hears_peers.set()
        with self._relays:
            super().stop()


class LaggingTestbed(RealTestbed):
    def stall_member(self, member, how, seconds):
        if how is Stall.LAGS:
            self.etcd.cluster.hears_peers.clear()
        else:
            super().stall_member(member, how, seconds)

    def recover_members(self):
        self.etcd.cluster.hears_peers.set()
        super().recover_members()


def start_request(testbed, name, request, member, seconds=PATIENCE_S, awaited=f"{OLD}|{NEW}"):
    """Send a request straight to a member. The call's result is the first of the two values that comes in time."""
    call = RecordedCall(name, "request")
    if testbed.is_simulated:
        host, port = testbed.endpoints(name, member)[0].split(":")
    else:
        host, port = testbed.addresses[member]
    form = "Content-Type: application/x-www-form-urlencoded\r\n" * (request.method == "PUT")
    head = f"{request.method} {request.target} HTTP/1.1\r\nHost: etcd\r\n{form}Content-Length: {len(request.body)}"

    def ask():
        connect, reply = testbed.module("socket").create_connection, ""
        with closing(connect((host, int(port)), seconds)) as connection, suppress(TimeoutError):
            connection.sendall(f"{head}\r\n\r\n{request.body}".encode())
            while not (value := re.search(awaited, reply)) and (data := connection.recv(1 << 16)):
                reply += data.decode()
            call.result = value[0] if value else reply
        call.end = testbed.now

    testbed.start_thread(call, ask)
    return call


def write(testbed, value):
    for request in (
        HttpRequest("PUT", "/v2/keys/key", f"value={value}"),
        HttpRequest("POST", "/v3/kv/put", json.dumps({"key": KEY, "value": value})),
    ):
        call = start_request(testbed, "writer", request, member=0, awaited="}")
        testbed.run_until(lambda: call.has_ended, PATIENCE_S)  # noqa: B023


def ask_stalled_member(testbed, how, awaited):
    """Return the values that come during a stall, and those that come after it. ``awaited`` names the former.

    The value changes from OLD to NEW just after the stall has begun.
    """

    def start(name, request, member=FOLLOWER, seconds=PATIENCE_S):
        request = request._replace(target=request.target.replace("NEXT", str(next_index)))
        return start_request(testbed, name, request, member, seconds)

    def wait_for(calls):
        testbed.run_until(lambda: all(call.has_ended for call in calls), PATIENCE_S)

    write(testbed, OLD)
    next_index = testbed.etcd.get("/key").modified + 1
    wait_for([start(f"earlier {name}", READS[name]) for name in ("v2 read", "v3 read")])
    testbed.stall_member(FOLLOWER, how, 10 * PATIENCE_S)
    write(testbed, NEW)
    calls = [start(name, request) for name, request in (READS | LOCAL_READS).items()]
    calls += [start(name, watch, member=0) for name, (_, watch) in WRITES.items()]
    abandoned = [start(f"abandoned {name}", request, seconds=1) for name, (request, _) in WRITES.items()]
    wait_for(abandoned + [call for call in calls if call.client in awaited])
    during = {call.client: call.result for call in calls + abandoned if call.result}
    testbed.recover_members()
    wait_for([call for call in calls if call.client not in uncertain(how)])
    return during, {call.client: call.result for call in calls if call.client not in {*during, *uncertain(how)}}


def uncertain(how):
    """Return the requests whose outcome is a race in a real member that goes on after a pause.

    It may serve a local read before it has caught up, as a member that lags does. And it may notice that the client of
    a v3 write has gone before it proposes the write, which is then merely lost.
    """
    return {*LOCAL_READS, "v3 write"} if how is Stall.HANGS else set()


@pytest.mark.parametrize(
    ("how", "during", "after"),
    [
        (Stall.HANGS, {}, dict.fromkeys([*READS, "v2 write"], NEW)),
        (Stall.LAGS, dict.fromkeys(LOCAL_READS, OLD) | dict.fromkeys(WRITES, NEW), dict.fromkeys(READS, NEW)),
    ],
    ids=["hangs", "lags"],
)
@pytest.mark.parametrize("testbed_type", [SimulatedTestbed, LaggingTestbed], ids=["simulated", "real"])
def test_a_stalled_member(testbed_type, how, during, after, monkeypatch):
    monkeypatch.setattr(servers, "EtcdCluster", RelayedCluster)
    with closing(testbed_type(3)) as testbed:
        assert ask_stalled_member(testbed, how, during) == (during, after)
