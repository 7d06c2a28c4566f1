"""``rallypoint-c10d`` under unmodified torchrun copes with bad input, bad timing, and the end of the store's host."""

import os
import resource
import socket
import threading
import time
from contextlib import suppress

import pytest
import torch.distributed.run  # noqa: F401  (once, for all forks)
from dynamic_stage import stage
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

from rallypoint.impl.core.retry import retry_while_unavailable
from rallypoint.impl.transport.tcpstore_server import serve
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import Find, Publish, Swap
from rallypoint.testing.agent.jobs.idle import Agents
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import PORT, isolated

pytestmark = pytest.mark.ci
C10D = "rallypoint-c10d"
LONG = 60  # seconds for what must happen, on a busy machine


def started(nodes, bounds="2", **more):
    job = Agents(C10D, bounds, **more)
    for node in nodes:
        job.start(node)
    return job


def running(**more):
    job = started("AB", **more)
    assert job.met("AB", LONG)
    return job


def error_of(job, node):
    """Return the error with which an agent fails."""
    assert wait_until(lambda: node in job.ended(), LONG), (node, job.ended(), job.log("A"), job.log(node))
    assert job.ended()[node] == 1
    return job.log(node).splitlines()[-1]


@isolated(200)
def test_a_job_needs_no_id_and_leaves_its_port_free():
    assert running(options=("--rdzv-id=none",), conf="store_type=tcp").let_go(LONG) == {"A": 0, "B": 0}
    socket.create_server(("", PORT)).close()


@isolated(200)
def test_another_service_at_the_endpoint_is_an_error():
    other = socket.create_server(("127.0.0.1", PORT))

    def answer():
        while True:
            with suppress(ConnectionError), other.accept()[0] as client:
                client.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    threading.Thread(target=answer, daemon=True).start()
    job = started("AB", conf="join_timeout=1,read_timeout=600")
    for node in "AB":
        assert "does not answer as c10d's TCPStore does; name a free port in --rdzv-endpoint" in error_of(job, node)


@isolated(100)
def test_an_address_is_not_repeated_into_a_store_that_has_come_back_empty():
    server = serve(PORT)
    with stage(C10D) as run:
        client = run.make(is_host=False)._rdzv_impl._driver.client
        deadline = time.monotonic() + LONG
        client.perform(Swap(Document(), Document(complete=True)), deadline)
        del server
        server = serve(PORT)
        retry_while_unavailable(lambda: client.perform(Publish(0, "old:1"), deadline), deadline)
        assert not server.check(["torch.rendezvous.job.0/MASTER_PORT"])


@isolated(100)
def test_a_late_address_for_a_lost_state_reaches_nobody():
    server = serve(PORT)
    with stage(C10D) as run:
        old, new = (run.make(is_host=False)._rdzv_impl._driver.client for _ in range(2))
        deadline = time.monotonic() + LONG
        old.perform(Swap(Document(), Document(complete=True)), deadline)
        server.delete_key("torch.rendezvous.job")
        time.sleep(0.01)  # states are told apart by the millisecond in which they began
        seen = new.perform(Swap(new.read_view().document, Document(complete=True)), deadline)
        new.perform(Publish(0, "new:1"), deadline)
        old.perform(Publish(0, "old:1"), deadline)
        assert new.perform(Find(0, seen), deadline).value == "new:1"


@isolated(200)
def test_a_job_of_one_node_does_not_depend_on_the_store_of_another():
    first, second = running(), started("A", "1", options=("--rdzv-id=none",))
    assert second.met("A", LONG)
    first.kill("A")
    assert second.let_go(LONG) == {"A": 0}
    assert len(second.told()) == 1


def test_a_file_store_is_refused():
    with pytest.raises(ValueError, match="store_type must be tcp"):
        get_rendezvous_handler(RendezvousParameters(C10D, "/a/file", "job", 1, 2, store_type="file"))


def test_an_invalid_host_name_is_refused():
    with pytest.raises(ValueError, match="correct --rdzv-endpoint"):
        get_rendezvous_handler(RendezvousParameters(C10D, "a..b:29400", "job", 1, 2))


@isolated(100)
def test_the_host_of_a_large_run_may_open_enough_files():
    inherited = len(os.listdir("/proc/self/fd"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (inherited + 100, 4096))
    with stage(C10D) as run:
        run.make(nodes=(100, 100))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert 2 * (100 + 100 * (8 + 5)) <= soft < hard == 4096
