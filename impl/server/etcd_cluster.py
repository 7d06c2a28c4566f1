"""An etcd cluster on this machine, to lose members of."""

from __future__ import annotations

import contextlib
import os
import time
from typing import TYPE_CHECKING

from rallypoint.impl.etcd_server import EtcdServer, EtcdStartTimeout, etcd_command, find_free_port
from rallypoint.impl.server.process import SupervisedProcess, fetch_page
from rallypoint.impl.transport.etcd_address import bracketed
from rallypoint.model.errors import UnusableError

if TYPE_CHECKING:
    from typing_extensions import Self


class _Member(EtcdServer):
    """A server on given ports, which is started in two steps: it serves only when a majority runs."""

    def __init__(self, name: str, ports: tuple[str, int, int], cluster: str, enable_v2: bool) -> None:
        super().__init__()
        self._address, self._port, self._peer_port = ports
        self._command = etcd_command(name, f"{self._temporary}/0", ports, cluster, enable_v2=enable_v2, durable=False)

    def launch(self) -> None:
        self._launch(self._command, [self._port, self._peer_port])

    def await_serving(self, deadline: float) -> None:
        self._await(self._port, deadline)


class EtcdCluster:
    """``size`` members on loopback, as a context manager. Members are numbered from 0.

    ``enable_v2``: serve the v2 API, if this etcd has one (3.6 has none).
    In a fork of the process that made it nothing can be started: ports and directories are the parent's.
    """

    def __init__(self, size: int = 3, *, enable_v2: bool = True) -> None:
        if size < 1:
            raise ValueError("a cluster has at least one member")
        with contextlib.ExitStack() as reserved:
            sockets = [reserved.enter_context(find_free_port()) for _ in range(2 * size)]
            address = sockets[0].getsockname()[0]
            ports = [sock.getsockname()[1] for sock in sockets]
        clients, peers = ports[:size], ports[size:]
        host = bracketed(address)
        cluster = ",".join(f"member{i}=http://{host}:{peer}" for i, peer in enumerate(peers))
        self.endpoints: tuple[tuple[str, int], ...] = tuple((address, port) for port in clients)
        self._members = [
            _Member(f"member{i}", (address, clients[i], peers[i]), cluster, enable_v2) for i in range(size)
        ]
        self._pid = os.getpid()

    def start(self, timeout: float = 60) -> None:
        """Start all members and wait until they serve. Raises as ``EtcdServer.start``, and in a fork."""
        try:
            self._start(self._members, timeout)
        except UnusableError:
            self.stop()
            raise

    def kill(self, number: int) -> None:
        """SIGKILL one member; its data stays."""
        self._process(number).kill()

    def restart(self, number: int, timeout: float = 60) -> None:
        """Start a killed member again on its data and wait until it serves (which needs a majority)."""
        self._start([self._members[number]], timeout)

    def pid(self, number: int) -> int:
        """The process id of a running member."""
        if self._process(number).ended() is not None:
            raise UnusableError("this member does not run", f"member {number}", "restart it")
        return self._members[number].pid

    def leader(self, timeout: float = 10) -> int:
        """The number of the member that leads, as it says itself. Raises EtcdStartTimeout if there is none in time."""
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            for number, (host, port) in enumerate(self.endpoints):
                if b"\netcd_server_is_leader 1\n" in fetch_page(host, port, "/metrics", 1):
                    return number
            time.sleep(0.05)
        raise EtcdStartTimeout("the cluster has no leader", str(self.endpoints), "keep a majority of members running")

    def stop(self) -> None:
        """End all members and remove their data. A second call does nothing. In a fork the members go on."""
        for member in self._members:
            member.stop()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _process(self, number: int) -> SupervisedProcess:
        if (process := self._members[number]._process) is None:
            raise UnusableError("this member does not run", f"member {number}", "start the cluster first")
        return process

    def _start(self, members: list[_Member], timeout: float) -> None:
        if self._pid != os.getpid():
            raise UnusableError("this cluster is the parent's", str(self.endpoints), "make an EtcdCluster in the fork")
        deadline = time.monotonic() + timeout
        for member in members:
            member.launch()
        for member in members:
            member.await_serving(deadline)
