"""A fork and its parent do not read each other's replies, give up each other's leases, or stop each other's etcd."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from timing import renew_now

from rallypoint.defects.stage import wait_until
from rallypoint.impl.core.leases import keeper_of
from rallypoint.impl.etcd.client import EtcdV2
from rallypoint.impl.etcd_rendezvous import EtcdRendezvous
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.server.etcd_cluster import EtcdCluster
from rallypoint.impl.server.process import is_healthy
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.impl.transport.etcd_keys import joined_key
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd import store as model
from rallypoint.model.etcd.worker import Lease
from rallypoint.testing.processes.child import ChildError, call_in_fork, fork

BOUND = 60.0  # seconds for what a child does


def soon() -> float:
    return time.monotonic() + 10


def test_a_child_never_sends_on_its_parents_connection(http: EtcdHttp, prefix: str) -> None:
    """On a shared connection, one process could read the other's reply, and take it for the value of its own key."""
    http.call("PUT", prefix, {"value": "v"}, soon())
    [(pid, inherited)] = http._connections[0]._idle
    port = inherited.getsockname()[1]

    def renewed() -> bool:
        http.call("GET", prefix, {}, soon())
        [(_, own)] = http._connections[0]._idle
        return own is not inherited and own.getsockname()[1] != port

    assert call_in_fork(renewed) is True
    http.call("GET", prefix, {}, soon())
    assert http._connections[0]._idle == [(pid, inherited)]


def test_a_request_under_way_at_the_fork_does_not_stop_the_child(http: EtcdHttp, prefix: str) -> None:
    http.call("PUT", prefix, {"value": "v"}, soon())

    def ask() -> str:
        http.call("GET", prefix, {}, soon())
        http.close()
        return "done"

    held, over = threading.Event(), threading.Event()

    def hold(_: object) -> None:
        held.set()
        over.wait(BOUND)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(http._connections[0].ask, "GET", "/health", {}, b"", soon(), hold)
        assert held.wait(BOUND)
        child = fork(lambda _: ask())
        over.set()
    with closing(child):
        assert child.receive(BOUND) == "done"


def test_no_ticket_is_given_twice(http: EtcdHttp, prefix: str) -> None:
    keeper = keeper_of(http.access.endpoints)
    tickets = [keeper.hold(EtcdV2(http, ""), Lease(joined_key(prefix, key), 60)) for key in "abc"]
    child = call_in_fork(lambda: keeper.hold(EtcdV2(http, ""), Lease(joined_key(prefix, "d"), 60)))
    for ticket in tickets:
        keeper.release(ticket)
    assert child not in tickets


@pytest.fixture
def member(etcd_server: EtcdServer, prefix: str) -> Any:
    """The only member of a round."""
    run = EtcdRendezvous(etcd_server.get_client(), prefix, "job", 1, 1, 10, 0, ttls={"keep_alive_ttl": 600})
    run.rendezvous_barrier()
    yield run
    run.leave()


@pytest.mark.parametrize(
    "call",
    [
        lambda run: run.leave(),
        lambda run: run._driver.release(),
        lambda run: run._driver.revoke_leases(),
    ],
    ids=["leave", "release", "revoke_leases"],
)
def test_the_exit_of_a_child_does_not_affect_its_parent(
    call: Callable[[EtcdRendezvous], None], member: EtcdRendezvous, http: EtcdHttp
) -> None:
    lease = member._worker.lease
    assert lease is not None
    assert call_in_fork(lambda: call(member)) is None
    assert isinstance(EtcdV2(http, "").perform(model.Get(lease), soon()), model.Done)
    assert member._driver._tickets
    assert not member.membership_status().stale


def test_a_child_renews_its_leases_with_a_keeper_of_its_own(member: EtcdRendezvous) -> None:
    def held() -> bool:
        driver = member._driver
        driver._hold_leases(tuple(driver._tickets))
        return bool(driver._tickets) and set(driver._tickets.values()) <= set(driver.keeper._held)

    assert call_in_fork(held) is True


def test_a_child_that_joins_does_not_make_its_parent_leave(member: EtcdRendezvous, http: EtcdHttp) -> None:
    lease = member._worker.lease
    assert lease is not None
    member._timeout = 0.3
    with pytest.raises(ChildError, match="TimeoutError"):
        call_in_fork(member.rendezvous_barrier)
    assert isinstance(EtcdV2(http, "").perform(model.Get(lease), soon()), model.Done)


def test_an_inherited_driver_keeps_the_childs_own_leases(
    member: EtcdRendezvous, etcd_server: EtcdServer, prefix: str
) -> None:
    def own_lease_after_the_parents_is_given_up() -> bool:
        run = EtcdRendezvous(etcd_server.get_client(), prefix, "child", 1, 1, 10, 0, ttls={"keep_alive_ttl": 600})
        run.rendezvous_barrier()
        member._driver.revoke_leases()
        lease = run._worker.lease
        assert lease is not None
        [ticket] = run._driver._tickets.values()
        renewals = renew_now(run._driver.keeper, ticket)
        assert wait_until(lambda: renewals == [True], 20), renewals
        return isinstance(run._driver.client.perform(model.Get(lease), soon()), model.Done)

    assert call_in_fork(own_lease_after_the_parents_is_given_up) is True


@pytest.mark.parametrize("end", [EtcdServer.stop, EtcdServer.__exit__, EtcdServer.kill])
def test_a_child_does_not_end_its_parents_etcd(end: Callable[[EtcdServer], object], own_etcd: EtcdServer) -> None:
    pid, directory = own_etcd.pid, own_etcd._temporary
    assert call_in_fork(lambda: end(own_etcd)) is None
    assert is_healthy("127.0.0.1", own_etcd.get_port(), 5)
    assert own_etcd.pid == pid
    assert os.path.isdir(directory)


def test_after_stop_a_childs_etcd_is_another_one(own_etcd: EtcdServer) -> None:
    directory, port = own_etcd._temporary, own_etcd.get_port()

    def again() -> tuple[bool, bool]:
        own_etcd.stop()
        own_etcd.start()
        different = own_etcd._temporary != directory, own_etcd.get_port() != port
        own_etcd.stop()
        return different

    assert call_in_fork(again) == (True, True)
    assert os.path.isdir(directory)


@pytest.mark.ci
@pytest.mark.parametrize("state", ["new", "killed", "stopped"])
def test_an_etcd_that_a_child_starts_is_its_own(state: str) -> None:
    """It has another name and another port, even if the parent's etcd was not running at the fork."""
    server = EtcdServer()
    if state != "new":
        server.start()
        server.stop() if state == "stopped" else server.kill()
    directory, port = server._temporary, server.get_port()

    def started_anew() -> tuple[bool, bool]:
        server.start()
        different = server._temporary != directory, server.get_port() != port
        server.stop()
        return different

    try:
        assert call_in_fork(started_anew) == (True, True)
        server.start()
        assert is_healthy("127.0.0.1", server.get_port(), 5)
        assert server._temporary == directory
    finally:
        server.stop()


@pytest.mark.ci
def test_a_child_starts_nothing_of_its_parents_cluster() -> None:
    with EtcdCluster(1) as cluster:
        cluster.kill(0)
        for call in (lambda: cluster.restart(0), cluster.start):
            with pytest.raises(UnusableError, match="make an EtcdCluster in the fork"):
                call_in_fork(call)
        cluster.restart(0)
        assert is_healthy(*cluster.endpoints[0], 5)


def test_a_child_does_not_end_its_parents_cluster() -> None:
    with EtcdCluster(1) as cluster:
        pid = cluster.pid(0)
        assert call_in_fork(cluster.stop) is None
        assert is_healthy(*cluster.endpoints[0], 5)
        assert cluster.pid(0) == pid


def test_the_creator_learns_of_etcds_exit_even_if_a_child_has_asked_first(own_etcd: EtcdServer) -> None:
    process = own_etcd._process
    assert process is not None
    os.kill(own_etcd.pid, signal.SIGKILL)
    assert call_in_fork(lambda: process.ended(1.0)) is None
    end = process.ended(5.0)
    assert end is not None
    assert end.code == -signal.SIGKILL
