"""The servers that jobs are played on, and what is done to them: etcd, alone or as a cluster, and c10d's TCPStore.

May live here: restarts, lost leaders, lost histories. Must not live here: what the keys mean, and what comes next.
"""

from __future__ import annotations

import signal
import time
from multiprocessing.connection import Connection
from typing import Any

from rallypoint.impl.core.retry import retry_while_unavailable
from rallypoint.impl.etcd3.client import put_fields
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.server.cluster import EtcdCluster
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_http import Access, Answer, EtcdHttp, Node
from rallypoint.impl.transport.tcpstore import TcpStore, serve
from rallypoint.live.processes.fork_server import ForkServer
from rallypoint.live.processes.shared_etcd import SharedEtcd
from rallypoint.model.etcd3.store import Put

ANSWER = 20.0  # seconds for a server to answer the harness, a new leader's election included
HISTORY = 1000  # events that etcd's v2 API remembers
PREFIX = "/torchelastic/p2p"
RUN_NAME = "machine"  # Each run id begins with it.
ASIDE = "/live-harness"  # a key of no run


class LiveEtcd:
    """With its v2 API. ``members``: 1 or 3."""

    client: Any = EtcdHttp
    run_name = RUN_NAME
    prefix = PREFIX
    _etcd: Any

    def __init__(self, members: int, _: ForkServer) -> None:
        self.members = members
        v2 = self.client is EtcdHttp
        self._etcd = EtcdServer(enable_v2=v2) if members == 1 else EtcdCluster(members, enable_v2=v2)
        self._etcd.start()
        self._endpoints = (("127.0.0.1", self._etcd.get_port()),) if members == 1 else self._etcd.endpoints
        self.address = self._endpoints[0]
        self._http = self.client(Access(endpoints=self._endpoints))

    def close(self) -> None:
        self._http.close()
        self._etcd.stop()

    def restart(self) -> None:
        """Kill etcd and start it on its data; the members of a cluster one after the other."""
        self._write()  # a killed etcd 3.5.1 may lose the very last one
        if self.members == 1:
            self._etcd.kill()
            self._etcd.start()
        else:
            for number in range(self.members):
                self._etcd.kill(number)
                self._etcd.restart(number)
        self._write()

    def kill_leader(self) -> None:
        """Kill the member of a cluster that leads; it is started again once another one does."""
        leader = self._etcd.leader()
        self._etcd.kill(leader)
        self.address = self._endpoints[leader - 1]
        self._etcd.leader(ANSWER)
        self._write()
        self._etcd.restart(leader)

    def clear_history(self) -> None:
        """Etcd forgets the events until now."""
        for _ in range(HISTORY + 10):
            self._write()

    def node(self, key: str) -> Node | None:
        """The key, with what is in it; None: absent."""
        answer = self.call("GET", key, {})
        return answer.node if isinstance(answer, Answer) else None

    def call(self, *request: Any) -> Any:
        """Repeated until it is answered: etcd may be electing. What it does it may do twice."""
        deadline = time.monotonic() + ANSWER
        return retry_while_unavailable(lambda: self._http.call(*request, deadline), deadline)

    def _write(self) -> Any:
        return self.call("PUT", ASIDE, {"value": "x"})


class LiveEtcd3(LiveEtcd):
    """With its v3 API alone."""

    client = Etcd3Http

    def clear_history(self) -> None:
        self.call("/kv/compaction", {"revision": self._write().revision})

    def _write(self) -> Any:
        return self.call("/kv/put", put_fields(Put(ASIDE, "x", None)))


class RunningEtcd(LiveEtcd):
    """Somebody else's etcd. The runs have a prefix of their own, and the server is not harmed."""

    members = 1

    def __init__(self, endpoint: str, client: Any) -> None:
        self._shared = SharedEtcd(endpoint, {}, needs_v2=client is EtcdHttp)
        self.run_name = self._shared.name
        self.prefix = self._shared.prefix
        self.address = self._shared.access.endpoints[0]
        self._http = client(self._shared.access)

    def close(self) -> None:
        self._http.close()
        self._shared.remove_keys()

    def restart(self) -> None:
        """It is not ours to restart."""

    def clear_history(self) -> None:
        """Others may need its history."""


class LiveStore:
    """torch's TCPStore in a process of its own. For a network of its own, in which its usual port is free."""

    members = 1
    run_name = RUN_NAME
    prefix = PREFIX
    address = ("127.0.0.1", 29400)

    def __init__(self, _: int, nursery: ForkServer) -> None:
        self._nursery = nursery
        self.client = TcpStore(*self.address)
        self._start()

    def _start(self) -> None:
        self._pid, pipe = self._nursery.start(host_store, self.address[1])
        with pipe:
            if not pipe.poll(ANSWER):
                raise TimeoutError(f"no TCPStore within {ANSWER:g} s")

    def close(self) -> None:
        self.client.close()
        self._nursery.end(self._pid)

    def restart(self) -> None:
        """Kill it. The next one is empty."""
        self.close()
        self._start()

    def clear_history(self) -> None:
        """It has none."""


def host_store(port: int, pipe: Connection) -> None:
    """The process of a ``LiveStore``."""
    store = serve(port)
    assert store is not None
    pipe.send("ready")
    signal.pause()
