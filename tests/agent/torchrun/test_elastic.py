"""Real torchrun agents come and go, and the training goes on with the right world size each time."""

from __future__ import annotations

import signal
import time
import uuid

import pytest
from whole_jobs import ON_ETCD, Job

from rallypoint.impl.dynamic.wire import document_of, unpickle_state
from rallypoint.impl.etcd3.client import EtcdV3
from rallypoint.impl.etcd_rendezvous_backend import STATE_PREFIX, EtcdRendezvousBackend
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.testing.processes.child import wait_until


def names_of(pid: int, server: EtcdServer, api: str, run: str) -> list[str]:
    """Where etcd names a process that takes part: in keys that it leases, or in the state of a dynamic rendezvous."""
    if api == "v2":
        keys = [node.key or "" for node in server.get_client().read("/", recursive=True).leaves]
        found = EtcdRendezvousBackend(server.get_client(), run, STATE_PREFIX).get_state()
        nodes = document_of(unpickle_state(found[0])).beating if found else ()
        keys += [node.replace("_", "-") for node in nodes]
    else:
        http = Etcd3Http(Access((("127.0.0.1", server.get_port()),)))
        keys = [node.key for node in EtcdV3(http).view("/torchelastic/", time.monotonic() + 5)]
    return [key for key in keys if f"-{pid}-" in key]


@pytest.mark.covers("D-A")
@pytest.mark.slow
@pytest.mark.parametrize("backend", ON_ETCD)
def test_an_agent_joins_later_leaves_and_comes_back(backend: str, server: EtcdServer, api: str) -> None:
    """The signal that ends B neither closes the run nor ends A, and B may come back (reports R01, R06, R33 and R36)."""
    run_id = f"elastic-{uuid.uuid4().hex}"
    with Job(backend, "1:2", conf="last_call_timeout=1", device="cpu", endpoint=server.get_endpoint()) as job:
        job.start("A", f"--rdzv-id={run_id}")
        job.trains("A")
        for _ in range(2):
            job.start("B", f"--rdzv-id={run_id}")
            pid = job.trains("AB").agents["B"].pid
            assert names_of(pid, server, api, run_id) != []
            job.send_signal("B", signal.SIGTERM)
            job.ends(B=1)
            assert names_of(pid, server, api, run_id) == []  # nobody has to wait for its TTL
            job.trains("A")
        job.start("B", f"--rdzv-id={run_id}")
        job.trains("AB").finishes("AB")


@pytest.mark.covers("D-A")
@pytest.mark.slow
def test_pytorchs_own_handler_hangs_when_an_agent_joins_later(own_etcd: EtcdServer) -> None:
    """This is the comparison for the test above. B joins, and 30 s later the two nodes have still not made a step."""
    conf = "last_call_timeout=1,keep_alive_interval=1,keep_alive_max_attempt=5"
    with Job("etcd-v2", "1:2", "--max-restarts=5", conf=conf, device="cpu", endpoint=own_etcd.get_endpoint()) as job:
        job.started("A").start("B")
        assert not wait_until(lambda: len(job.events("connected")) > 1, 30), job.logs()
