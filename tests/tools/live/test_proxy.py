"""The fault proxy closes all its connections, even one that arrives while it shuts down."""

from __future__ import annotations

import socket
import threading
import time

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.testing.proxies.proxy import FaultProxy


class Slow(FaultProxy):
    """It takes in a connection until it is told to close, and is slow to serve it."""

    taking = threading.Event()

    def _keep(self, sock: socket.socket) -> None:
        self.taking.set()
        assert self._closing.wait(10)
        time.sleep(0.1)
        super()._keep(sock)

    def _serve(self, client: socket.socket) -> None:
        time.sleep(0.1)
        super()._serve(client)


def test_close_waits_for_a_connection_that_comes_meanwhile(etcd_server: EtcdServer) -> None:
    proxy = Slow(("127.0.0.1", etcd_server.get_port()))
    with socket.create_connection((proxy.host, proxy.port), timeout=10) as client:
        assert proxy.taking.wait(10)
        proxy.close()
        assert client.recv(1) == b""
