"""``rallypoint-c10d`` under unmodified torchrun copes with bad input, bad timing, and the end of the store's host."""

import json
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import torch.distributed.run  # noqa: F401  (once, for all forks)
from dynamic_stage import BACKENDS, STEADY, die, meet, stage
from torch.distributed import DistStoreError
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

from rallypoint.impl.core.retry import retry_while_unavailable
from rallypoint.impl.dynamic import client as dynamic_client
from rallypoint.impl.transport.tcpstore import serve
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import Find, Publish, Swap
from rallypoint.testing.jobs.idle import Agents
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


@isolated(200)
def test_the_error_explains_that_each_machine_takes_itself_for_the_host():
    """This network stands for one of the machines, and cannot reach the other."""
    said = error_of(started("A", conf="join_timeout=2"), "A")
    assert f"This node hosts the store at 127.0.0.1:{PORT} itself" in said


@isolated(200)
def test_nodes_with_two_nnodes_start_together():
    jobs = {"A": started("A", "2", conf="join_timeout=6"), "B": started("B", "3", conf="join_timeout=6")}
    said = [error_of(job, node) for node, job in jobs.items()]
    assert any("give all nodes the same" in one or "the same --rdzv-id" in one for one in said)
    assert not any(job.told() for job in jobs.values())


@pytest.mark.parametrize("backend", BACKENDS)
@isolated(200)
def test_all_options_of_the_handler_are_taken_and_a_short_keep_alive_works(backend):
    options = {"timeout": "60", "close_timeout": "9", "heartbeat": "3", "heartbeat_timeout": "3", "read_timeout": "9"}
    with stage(backend) as run:
        lost, other = run.make(keep_alive_max_attempt=2), run.make(keep_alive_max_attempt="2", **options)
        meet(lost, other)
        die(lost)
        assert wait_until(other.num_nodes_waiting, LONG)


@pytest.mark.parametrize("backend", BACKENDS)
@isolated(100)
def test_notifications_complete_a_round_without_polling(backend):
    dynamic_client.MAX_POLL_INTERVAL_S = 1000
    with stage(backend) as run, ThreadPoolExecutor(8) as pool:
        nodes = [run.make(nodes=(8, 8), keep_alive_interval=100, **STEADY) for _ in range(8)]
        for _ in range(2):
            assert sorted(pool.map(lambda node: node.next_rendezvous().rank, nodes)) == list(range(8))


@isolated(100)
def test_a_host_whose_work_is_done_keeps_the_store_for_those_that_go_on():
    with stage(C10D) as run, ThreadPoolExecutor() as pool:
        host, other = run.make(**STEADY), run.make(is_host=False, **STEADY)
        meet(host, other)
        again = pool.submit(meet, other)
        assert wait_until(host.num_nodes_waiting, LONG)
        ending = pool.submit(host.shutdown)
        assert again.result(LONG)[0].world_size == 1
        assert not wait_until(ending.done, 1)
        assert other.shutdown()
        assert ending.result(LONG)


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


@pytest.mark.parametrize("backend", BACKENDS)
@isolated(100)
def test_no_ranks_are_invented_after_a_broken_exchange(backend):
    with stage(backend) as run:
        nodes = [run.make(f"127.0.0.{number}", nodes=(3, 3), **STEADY) for number in (1, 2, 3)]
        stores = [met.store for met in meet(*nodes)]
        for rank, workers in ((1, 3), (2, 1)):
            stores[rank].set(f"torchelastic/role_info/{rank}", json.dumps({"local_world_size": workers}))
        nodes[0]._rdzv_impl.leave()
        for rank in (1, 2):
            with pytest.raises(DistStoreError, match="the round ended while this node waited"):
                stores[rank].get(f"torchelastic/assigned_ranks/{rank}")


@isolated(200)
def test_a_job_of_one_node_does_not_depend_on_the_store_of_another():
    first, second = running(), started("A", "1", options=("--rdzv-id=none",))
    assert second.met("A", LONG)
    first.kill("A")
    assert not wait_until(lambda: len(second.told()) > 1, 4)
    assert second.let_go(LONG) == {"A": 0}


@pytest.mark.parametrize(("join_timeout", "waits"), [(1, False), (600, True)])
@isolated(100)
def test_a_host_that_is_slow_to_end_is_waited_for_within_the_timeout(join_timeout, waits):
    server = serve(PORT)
    with stage(C10D) as run, ThreadPoolExecutor() as pool:
        run.make(is_host=False).set_closed()
        late = pool.submit(run.make, is_host=False, join_timeout=join_timeout)
        assert wait_until(late.done, 15 if waits else LONG) != waits
        del server
        late.result(LONG)


def test_a_file_store_is_refused():
    with pytest.raises(ValueError, match="store_type must be tcp"):
        get_rendezvous_handler(RendezvousParameters(C10D, "/a/file", "job", 1, 2, store_type="file"))


def test_an_invalid_host_name_is_refused():
    with pytest.raises(ValueError, match="correct --rdzv-endpoint"):
        get_rendezvous_handler(RendezvousParameters(C10D, "a..b:29400", "job", 1, 2))
