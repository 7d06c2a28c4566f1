"""An etcd of one's own, and what it has done: requests, CPU seconds, bytes.

May live here: servers and counters. Must not live here: who uses them.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import struct
import threading
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path

from rallypoint.impl.etcd_server import EtcdServer, find_free_port
from results import ON_TCPSTORE

LIMIT = 300  # seconds that a relay lives at most


class Meter:
    """A relay to ``port`` of this machine that counts what clients and etcd send. It ends with the process."""

    def __init__(self, port: int, listener: socket.socket | None = None) -> None:
        self.sent = 0
        self.received = 0
        self.requests = 0
        self._port = port
        self._listener = listener or socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            client, _ = self._listener.accept()
            server = socket.create_connection(("127.0.0.1", self._port))
            for source, sink, from_etcd in ((client, server, False), (server, client, True)):
                threading.Thread(target=self._pump, args=(source, sink, from_etcd), daemon=True).start()

    def _pump(self, source: socket.socket, sink: socket.socket, from_etcd: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if from_etcd:
                    self.received += len(data)
                else:
                    self.sent += len(data)
                    self.requests += data.count(b" HTTP/1.1\r\n")
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)


@dataclass(frozen=True, slots=True)
class Load:
    """What an etcd has done: requests of clients (v2 and v3 together), CPU seconds."""

    requests: int = 0
    cpu: float = 0.0

    def __sub__(self, before: Load) -> Load:
        return Load(self.requests - before.requests, self.cpu - before.cpu)


def messages_sent() -> int:
    """How many packets with data this process has sent on its open connections, as the kernel counts them.

    A TCPStore counts nothing itself. On loopback, a request is one packet.
    """
    sent = 0
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError), socket.fromfd(int(number), socket.AF_INET, socket.SOCK_STREAM) as one:
            sent += struct.unpack("156xI", one.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 160))[0]  # data_segs_out
    return sent


def _load(server: EtcdServer) -> Load:
    """From etcd's own counters; v2 watches have one to themselves. A stream of v3 counts each message of a client."""
    with urllib.request.urlopen(f"http://{server.get_endpoint()}/metrics", timeout=30) as reply:
        lines = reply.read().decode().splitlines()
    counters = (
        "etcd_http_received_total{",
        "etcd_debugging_store_watch_requests_total ",
        "grpc_server_msg_received_total{",
    )
    requests = sum(int(float(line.rpartition(" ")[2])) for line in lines if line.startswith(counters))
    fields = Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()
    return Load(requests, (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"))


@contextlib.contextmanager
def etcd_for(backend: str) -> Iterator[tuple[str, Callable[[], Load]]]:
    """A fresh etcd (for a TCPStore a free port): its endpoint, and what it has done so far."""
    if backend in ON_TCPSTORE:
        with find_free_port() as sock:
            port = sock.getsockname()[1]
        yield f"localhost:{port}", Load
        return
    with EtcdServer() as server:
        yield server.get_endpoint(), lambda: _load(server)


@contextlib.contextmanager
def metered_etcd() -> Iterator[tuple[str, Callable[[], int]]]:
    """A fresh etcd behind a relay, and the bytes that went through it so far. To time anything there would be wrong."""
    fork = get_context("fork")
    with socket.create_server(("127.0.0.1", 0), backlog=512) as listener:
        endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
        # Clients go on to the address that etcd advertises.
        with EtcdServer(extra_args=("--advertise-client-urls", f"http://{endpoint}")) as server:
            ours, theirs = fork.Pipe()
            relay = fork.Process(target=_relay, args=(listener, server.get_port(), theirs), daemon=True)
            relay.start()
            theirs.close()

            def moved() -> int:
                ours.send("?")
                return int(ours.recv())

            try:
                yield endpoint, moved
            finally:
                relay.kill()
                relay.join()
                ours.close()


def _relay(listener: socket.socket, port: int, questions: Connection) -> None:
    signal.alarm(LIMIT)
    meter = Meter(port, listener)
    with contextlib.suppress(EOFError):
        while questions.recv():
            questions.send(meter.sent + meter.received)
