"""Our nodes form a round and agree on it although an etcd cluster of three loses its leader, or one member hangs."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Lock
from typing import Any

import pytest
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.defects.stage import Attempt, wait_until
from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler, create_etcd3_handler, create_rdzv_handler
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.server.etcd_cluster import EtcdCluster
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd3 import store as etcd3

COUNT = 3


@pytest.fixture
def cluster(api: str) -> Iterator[EtcdCluster]:
    with EtcdCluster(COUNT, enable_v2=api == "v2") as one:
        yield one


class Assassin:
    """Kills the leader once: right before the first request at ``pc``, or right after its reply."""

    def __init__(self, cluster: EtcdCluster, pc: str, moment: str) -> None:
        self._cluster = cluster
        self._pc = pc
        self._moment = moment
        self._lock = Lock()
        self.victim: int | None = None

    def shadow(self, handler: EtcdRendezvousHandler) -> None:
        rendezvous = handler._rdzv_impl
        note, pc = rendezvous._on_step, ""

        def on_step(worker: Any) -> None:
            nonlocal pc
            pc = worker.pc
            note(worker)
            if self._moment == "before":
                self._strike(pc)

        client = rendezvous._driver.client
        perform = client.perform

        def performed(request: Any, deadline: float) -> Any:
            reply = perform(request, deadline)
            if self._moment == "after" and isinstance(request, etcd.Cas | etcd3.Txn):
                self._strike(pc)
            return reply

        rendezvous._on_step = on_step  # type: ignore[method-assign]
        client.perform = performed  # type: ignore[method-assign]

    def _strike(self, pc: str) -> None:
        with self._lock:
            if pc == self._pc and self.victim is None:
                self.victim = self._cluster.leader()
                self._cluster.kill(self.victim)


on_either = pytest.mark.parametrize(
    "create", [create_rdzv_handler, pytest.param(create_etcd3_handler, marks=pytest.mark.v3)], ids=["v2", "v3"]
)


@pytest.mark.ci
@on_either
@pytest.mark.parametrize(
    ("pc", "moment"),
    [
        ("join", "before"),
        ("confirm", "after"),
        pytest.param("join", "after", marks=pytest.mark.slow),
        pytest.param("confirm", "before", marks=pytest.mark.slow),
    ],
)
def test_the_leader_is_killed_around_a_compare_and_swap(
    cluster: EtcdCluster, pc: str, moment: str, create: Callable[[RendezvousParameters], EtcdRendezvousHandler]
) -> None:
    assassin = Assassin(cluster, pc, moment)
    endpoints = ",".join(f"{host}:{port}" for host, port in cluster.endpoints)
    parameters = RendezvousParameters("etcd", endpoints, f"{pc}-{moment}", COUNT, COUNT, "127.0.0.1", timeout=60)
    handlers = [create(parameters) for _ in range(COUNT)]
    for handler in handlers:
        assassin.shadow(handler)
    with ThreadPoolExecutor(COUNT) as pool:
        infos = list(pool.map(lambda handler: handler.next_rendezvous(), handlers))
    assert assassin.victim is not None
    assert sorted(info.rank for info in infos) == list(range(COUNT))
    assert {info.world_size for info in infos} == {COUNT}
    assert len({str(info.bootstrap_store_info) for info in infos}) == 1
    assert len({handler._rdzv_impl._worker.version for handler in handlers}) == 1
    assert [handler.num_nodes_waiting() for handler in handlers] == [0] * COUNT
    assert handlers[0].shutdown()
    assert all(wait_until(handler.is_closed, 30) for handler in handlers)  # during an election it is not known
    for handler in handlers[1:]:
        handler._rdzv_impl.leave()


@contextmanager
def hung(cluster: EtcdCluster, number: int) -> Iterator[None]:
    """The etcd member keeps its connections and does not answer, as when its disk or its machine hangs."""
    pid = cluster.pid(number)
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def followers_first(cluster: EtcdCluster) -> tuple[int, tuple[tuple[str, int], ...]]:
    """A member that does not lead, and all endpoints, beginning with its own."""
    number = (cluster.leader() + 1) % COUNT
    return number, (*cluster.endpoints[number:], *cluster.endpoints[:number])


@pytest.mark.ci
@on_either
def test_a_node_that_waits_at_a_hung_etcd_member_turns_to_another(
    cluster: EtcdCluster, create: Callable[[RendezvousParameters], EtcdRendezvousHandler]
) -> None:
    number, places = followers_first(cluster)

    def handler(endpoints: tuple[tuple[str, int], ...]) -> EtcdRendezvousHandler:
        names = ",".join(f"{host}:{port}" for host, port in endpoints)
        options = {"timeout": 120, "keep_alive_ttl": 3}
        return create(RendezvousParameters("etcd", names, f"hung-{create.__name__}", 2, 2, "127.0.0.1", **options))

    early, late = handler(places), handler(places[1:])
    waiting = Attempt(early.next_rendezvous)
    assert wait_until(lambda: "1 of 2" in early._rdzv_impl._waited_for, 90)
    with hung(cluster, number):
        assert {late.next_rendezvous().rank, waiting.returned(90) and waiting.value.rank} == {0, 1}, waiting.told()
    for member in (early, late):
        member._rdzv_impl.leave()


@pytest.mark.ci
@pytest.mark.parametrize("connect", [EtcdHttp, pytest.param(Etcd3Http, marks=pytest.mark.v3)], ids=["v2", "v3"])
def test_a_store_that_waits_at_a_member_that_hangs_asks_another(
    cluster: EtcdCluster, connect: Callable[..., EtcdHttp | Etcd3Http]
) -> None:
    number, places = followers_first(cluster)
    reader, writer = (EtcdStore(connect(Access(ends), attempt_timeout=1), "/store") for ends in (places, places[1:]))
    waiting = Attempt(lambda: reader.get("key"))
    assert not waiting.ended(0.3)
    with hung(cluster, number):
        writer.set("key", "value")
        assert waiting.returned(30), waiting.told()
    assert waiting.value == b"value"
