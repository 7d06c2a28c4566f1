"""The real stores on which handlers run, and their faults: etcd with one or three members, and c10d's TCPStore."""

from __future__ import annotations

import signal
import time
from multiprocessing.connection import Connection
from typing import Any

from rallypoint.impl.core.retry import retry_while_unavailable
from rallypoint.impl.etcd3.client import put_fields
from rallypoint.impl.server.etcd_cluster import EtcdCluster
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp, Node
from rallypoint.impl.transport.tcpstore import TcpStore
from rallypoint.impl.transport.tcpstore_server import serve
from rallypoint.model.etcd3.store import Put
from rallypoint.testing.cluster import ClusterError, FaultKind
from rallypoint.testing.gates.faults import HISTORY_EVENTS
from rallypoint.testing.processes.fork_server import ForkServer
from rallypoint.testing.processes.shared_etcd import SharedEtcd

ANSWER_TIMEOUT_S = 20.0  # That includes the election of a new leader.
SCRATCH_KEY = "/live-harness"


class _Etcd:
    run_name = "machine"
    prefix = "/torchelastic/p2p"
    faults: tuple[FaultKind, ...] = ()
    _http: Any

    def get(self, key: str) -> Node | None:
        answer = self.call("GET", key, {})
        return answer.node if isinstance(answer, Answer) else None

    def delete(self, key: str) -> int:
        return int(self.call("DELETE", key, {"recursive": "true"}).index)

    def call(self, *request: Any) -> Any:
        """Repeat a request until it is answered, so it may take effect twice."""
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        return retry_while_unavailable(lambda: self._http.call(*request, deadline), deadline)


class RunningEtcd(_Etcd):
    """The user's etcd. The runs have a prefix of their own, and no fault touches the server."""

    def __init__(self, endpoint: str, client_type: Any) -> None:
        self._shared = SharedEtcd(endpoint, {}, needs_v2=client_type is EtcdHttp)
        self.run_name = self._shared.name
        self.prefix = self._shared.prefix
        self.address = self._shared.access.endpoints[0]
        self._http = client_type(self._shared.access)

    def close(self) -> None:
        self._http.close()
        self._shared.remove_keys()


class OwnEtcd(_Etcd):
    client_type: Any = EtcdHttp
    faults: tuple[FaultKind, ...] = (FaultKind.STORE_RESTART, FaultKind.STORE_CLEAR_HISTORY)

    def __init__(self, members: int, fork_server: ForkServer | None = None) -> None:
        self.cluster = EtcdCluster(members, enable_v2=self.client_type is EtcdHttp)
        self.cluster.start()
        self._http = self.client_type(Access(endpoints=self.cluster.endpoints))
        self.address = self.cluster.endpoints[0]
        if members > 1:
            self.faults += (FaultKind.STORE_KILL_LEADER,)

    def close(self) -> None:
        self._http.close()
        self.cluster.stop()

    def restart(self) -> None:
        """Kill each member in turn, and start it with its data."""
        self._write()  # A killed etcd 3.5.1 may lose the very last write.
        for member in range(len(self.cluster.endpoints)):
            self.cluster.kill(member)
            self.cluster.restart(member)
        self._write()

    def kill_leader(self) -> None:
        leader = self.cluster.leader()
        self.cluster.kill(leader)
        self.address = self.cluster.endpoints[leader - 1]
        self.cluster.leader(ANSWER_TIMEOUT_S)
        self._write()
        self.cluster.restart(leader)

    def clear_history(self, events: int = HISTORY_EVENTS) -> None:
        for _ in range(events + 10):
            self._write()

    def _write(self) -> Any:
        return self.call("PUT", SCRATCH_KEY, {"value": "x"})


class OwnEtcd3(OwnEtcd):
    client_type = Etcd3Http

    def clear_history(self, events: int = HISTORY_EVENTS) -> None:
        self.call("/kv/compaction", {"revision": self._write().revision})

    def _write(self) -> Any:
        return self.call("/kv/put", put_fields(Put(SCRATCH_KEY, "x", None)))


class OwnTcpStore:
    """PyTorch's TCPStore in a process of its own. It needs an isolated network, in which its usual port is free."""

    run_name = "machine"
    address = ("127.0.0.1", 29400)
    faults = (FaultKind.STORE_RESTART,)

    def __init__(self, members: int, fork_server: ForkServer) -> None:
        self._fork_server = fork_server
        self.client = TcpStore(*self.address)
        self._start()

    def _start(self) -> None:
        self._pid, pipe = self._fork_server.start(_host_store, self.address[1])
        with pipe:
            if not pipe.poll(ANSWER_TIMEOUT_S):
                raise ClusterError(f"the TCPStore has not started within {ANSWER_TIMEOUT_S:g} s")

    def close(self) -> None:
        self.client.close()
        self._fork_server.end(self._pid)

    def restart(self) -> None:
        self.close()
        self._start()


def _host_store(port: int, pipe: Connection) -> None:
    store = serve(port)
    assert store is not None
    pipe.send("ready")
    signal.pause()
