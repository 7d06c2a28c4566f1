"""Our client of c10d's TCPStore gives the same answers as torch's own, and every call ends in time."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from multiprocessing.connection import Connection

import pytest
import torch.distributed as dist

from rallypoint.impl.core.addresses import is_this_host
from rallypoint.impl.transport import tcpstore
from rallypoint.impl.transport.notifier import KeyNotifier
from rallypoint.impl.transport.tcpstore import NotAStoreError, TcpStore
from rallypoint.impl.transport.tcpstore_server import serve
from rallypoint.testing.processes import child
from rallypoint.testing.processes.network import PORT, isolated

SHORT = timedelta(seconds=0.3)


def host() -> child.Child:
    """Start a store in a process of its own."""

    def serve_store(parent: Connection) -> None:
        store = dist.TCPStore("127.0.0.1", PORT, is_master=True, wait_for_workers=False)
        parent.send(store.port)
        parent.recv()

    process = child.fork(serve_store)
    assert process.receive(60) == PORT
    return process


@pytest.mark.parametrize("libuv", [True, False])
@isolated(60)
def test_both_clients_agree(libuv: bool) -> None:
    torchs = dist.TCPStore("127.0.0.1", PORT, is_master=True, wait_for_workers=False, use_libuv=libuv)
    ours = TcpStore("127.0.0.1", PORT, timedelta(seconds=10))
    ours.set("k", b"\xff\n")
    torchs.set("long", "x" * 100_000)
    assert (torchs.get("k"), ours.get("long")) == (b"\xff\n", b"x" * 100_000)
    assert (ours.add("n", 5), torchs.add("n", 2), ours.add("n", -8)) == (5, 7, -1)
    ours.append("k", "more")
    assert torchs.get("k") == b"\xff\nmore"
    assert ours.compare_set("absent", "x", "y") == torchs.compare_set("absent", "x", "y") == b"x"
    assert ours.compare_set("new", "", "y") == b"y"
    assert ours.compare_set("new", "z", "w") == b"y"
    assert (ours.check(["k", "new"]), ours.check(["k", "absent"]), ours.read("absent")) == (True, False, None)
    assert ours.num_keys() == torchs.num_keys()
    assert (ours.delete_key("new"), ours.delete_key("new")) == (True, False)
    ours.multi_set(["a", "b"], ["1", "2"])
    assert ours.multi_get(["b", "a"]) == [b"2", b"1"]


@isolated(60)
def test_a_wait_ends_with_the_key_or_in_time() -> None:
    server = serve(PORT)
    ours, other = TcpStore("127.0.0.1", PORT), TcpStore("127.0.0.1", PORT)
    for _ in range(2):  # the connection goes on
        with pytest.raises(dist.DistStoreError, match=r"not there after 0\.3 s: never"):
            ours.wait(["never"], SHORT)
    with pytest.raises(dist.DistStoreError, match="not there after 0 s"):
        ours.wait(["never"], timedelta(0))
    threading.Timer(0.2, other.set, ["soon", "v"]).start()
    assert ours.get("soon") == b"v"
    assert server is not None


@isolated(60)
def test_a_fork_has_a_connection_of_its_own() -> None:
    server, store = serve(PORT), TcpStore("127.0.0.1", PORT)
    store.multi_set(["parent", "fork"], ["parent", "fork"])
    me = "parent" if (fork := os.fork()) else "fork"
    right = all(store.get(me) == me.encode() for _ in range(500))
    if not fork:
        os._exit(not right)
    assert (right, os.waitpid(fork, 0)[1], server is None) == (True, 0, False)


def keep_silent(connection: socket.socket) -> None:
    time.sleep(60)


def hang_up(connection: socket.socket) -> None:
    connection.close()


def speak_http(connection: socket.socket) -> None:
    connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")


@pytest.mark.parametrize("answer", [keep_silent, hang_up, speak_http])
@isolated(60)
def test_a_server_that_is_no_tcpstore_is_a_network_error(answer: Callable[[socket.socket], None]) -> None:
    if answer is keep_silent:
        tcpstore.REPLY_TIMEOUT_S = 0.5
    with socket.create_server(("127.0.0.1", PORT)) as server:

        def listen() -> None:
            while True:
                answer(server.accept()[0])

        threading.Thread(target=listen, daemon=True).start()
        said = {keep_silent: "has not answered for", hang_up: "cannot be reached", speak_http: "as c10d's TCPStore"}
        with pytest.raises(dist.DistNetworkError, match=said[answer]) as caught:
            TcpStore("127.0.0.1", PORT).get("k")
        assert isinstance(caught.value, NotAStoreError) == (answer is speak_http), "a proxy hangs up for a late store"


@pytest.mark.ci
@isolated(300)
def test_the_client_notices_a_host_that_hangs_dies_or_comes_back() -> None:
    first = host()
    store = TcpStore("127.0.0.1", PORT)
    store.set("k", "v")
    connection = store._line
    os.kill(first.pid, signal.SIGSTOP)
    os.waitpid(first.pid, os.WUNTRACED)
    usual, tcpstore.REPLY_TIMEOUT_S = tcpstore.REPLY_TIMEOUT_S, 1.0
    for _ in range(2):
        with pytest.raises(dist.DistNetworkError, match="has not answered"):
            store.get("k")
    tcpstore.REPLY_TIMEOUT_S = usual
    os.kill(first.pid, signal.SIGCONT)
    assert (store.get("k"), store._line) == (b"v", connection)
    first.close()
    with pytest.raises(dist.DistNetworkError, match="cannot be reached"):
        store.get("k")
    second = host()
    assert store.read("k") is None
    second.close()


@isolated(60)
@pytest.mark.ci
def test_the_first_node_on_the_endpoints_machine_serves_the_store() -> None:
    assert is_this_host("localhost")
    assert is_this_host(socket.gethostname())
    assert not is_this_host("192.0.2.1")  # an address that no machine has
    first = serve(PORT)
    assert first is not None
    script = f"from rallypoint.impl.transport.tcpstore_server import serve; print(serve({PORT}))"
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "None\n"


@isolated(60)
def test_an_idle_connection_that_was_cut_loses_no_add():
    server, store = serve(PORT), TcpStore("127.0.0.1", PORT)
    store.add("n", 1)
    store._line._socket.shutdown(socket.SHUT_RDWR)
    assert (store.add("n", 1), server.add("n", 0)) == (2, 2)


@isolated(60)
def test_reading_an_absent_key_wakes_no_waiter():
    server, store = serve(PORT), TcpStore("127.0.0.1", PORT)
    threading.Timer(0.2, store.clone().read, ["absent"]).start()
    with pytest.raises(dist.DistStoreError, match="not there"):
        store.wait(["absent"], timedelta(seconds=0.6))
    assert server is not None


@pytest.mark.parametrize(("key", "value"), [(9000, 1), (1, 9 << 20)])
@isolated(60)
def test_what_the_server_would_drop_is_refused(key, value):
    with pytest.raises(dist.DistStoreError, match="too long"):
        TcpStore("127.0.0.1", PORT).set("k" * key, "v" * value)


@pytest.mark.parametrize("libuv", [True, False])
@isolated(60)
def test_each_listen_gets_one_notification(libuv: bool) -> None:
    server = dist.TCPStore("127.0.0.1", PORT, is_master=True, wait_for_workers=False, use_libuv=libuv)
    store = TcpStore("127.0.0.1", PORT)
    notifier = KeyNotifier(store, "changed")
    assert notifier.is_notified()
    for notify in (
        notifier.notify,
        lambda: store.compare_set("k", "", "v", pulse="changed"),
        lambda: store.set("changed", ""),
    ):
        notifier.listen()
        assert notifier.is_quiet()
        assert not notifier.is_notified(0.05)
        notify()
        assert notifier.is_notified(30)
        assert not notifier.is_quiet()
        assert notifier.is_notified()
    notifier.listen()  # It finds the key that was left behind, and deletes it.
    notifier.listen()
    assert not notifier.is_notified(0.05)
    assert (store.set_and_read("a", "1", "k"), store.set_and_read("b", "2", "absent")) == (b"v", b"")
    store.add_to_each("bc", 5)
    assert store.read_existing("abc") == [b"1", b"7", b"5"]
    store.delete_keys("ab")
    assert [store.check([key]) for key in "abc"] == [False, False, True]
    assert [store.append_and_count("list", name, "count") for name in "xy"] == [1, 2]
    assert store.read_and_delete("list", "count") == b"xy"
    assert [store.read_and_delete("list", "list") for _ in range(2)] == [b"xy", b""]
    many = [f"many/{number}" for number in range(600)]
    store.multi_set(many, many)
    assert store.multi_get(many) == [key.encode() for key in many]
    assert store.read_many(["count", "c"]) == [None, b"5"]
    del server
    assert notifier.is_notified(30)
