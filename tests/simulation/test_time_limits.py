"""Time limits that a wall clock could only check loosely."""

from datetime import timedelta

import pytest
from scripted_jobs import C10D, ETCD, ETCD3, ETCD_V2, EVERY_BACKEND, start

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec
from rallypoint.testing.simulation import Program, SimulatedCluster
from rallypoint.testing.simulation.loader import PACKAGE

CLIENTS = {"v2": ("etcd_http", "EtcdHttp"), "v3": ("etcd3_http", "Etcd3Http")}
WAITS = {
    "get": lambda store: store.get("absent"),
    "multi_get": lambda store: store.multi_get(["absent", "too"]),
    "wait": lambda store: store.wait(["absent"]),
    "queue_pop": lambda store: store.queue_pop("empty"),
}
TOLERANCE_S = 0.2


def seconds_until_timeout(api, wait, timeout_s, program=None):
    with SimulatedCluster(JobSpec(ETCD, 1, 1), program) as cluster:
        module = cluster.program.module

        def measure():
            access = module("rallypoint.impl.transport.etcd_access").access_to(cluster.endpoint, "http", {})
            client = getattr(module(f"rallypoint.impl.transport.{CLIENTS[api][0]}"), CLIENTS[api][1])(access)
            store = module("rallypoint.impl.etcd_store").EtcdStore(client, "/store", timedelta(seconds=timeout_s))
            began = cluster.now
            with pytest.raises(LookupError):
                WAITS[wait](store)
            return cluster.now - began

        return cluster.call(measure)


@pytest.mark.parametrize("api", CLIENTS)
@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("timeout_s", [1, 60])
def test_a_wait_of_the_etcd_store_takes_its_timeout(api, wait, timeout_s):
    assert timeout_s <= seconds_until_timeout(api, wait, timeout_s) < timeout_s + TOLERANCE_S


@pytest.mark.ci
def test_a_wait_that_takes_too_long_is_noticed():
    source = (PACKAGE / "impl/etcd_store.py").read_text()
    late = source.replace("self.end = time.monotonic() + seconds", "self.end = time.monotonic() + seconds + 2.5")
    assert seconds_until_timeout("v3", "get", 1, Program(sources={"impl/etcd_store.py": late})) >= 3.5


@pytest.mark.parametrize("backend", EVERY_BACKEND)
@pytest.mark.parametrize("seed", range(3))
def test_a_silent_member_is_replaced_within_a_second_of_its_ttl(backend, seed):
    ttl_s = 6
    conf = {"keep_alive_interval": "2"} if backend in (C10D, ETCD_V2) else {"keep_alive_ttl": "6"}
    with SimulatedCluster(JobSpec(backend, 2, 2, conf=conf, collectives_hang=True, seed=seed)) as cluster:
        start(cluster, "AB", standbys="S")
        cluster.advance(seed * ttl_s / 9)
        cluster.inject(Fault(FaultKind.POWER_OFF, "B"))
        is_replaced = cluster.wait_until(lambda: "S" in {worker.node for worker in cluster.workers()}, ttl_s + 1)
        assert is_replaced, cluster.timeline()


@pytest.mark.parametrize("backend", [C10D, ETCD3])
def test_a_node_that_stays_alone_gives_up_at_its_join_timeout(backend):
    with SimulatedCluster(JobSpec(backend, 2, 2, conf={"join_timeout": "40", "last_call_timeout": "1"})) as cluster:
        cluster.start_node("A")
        assert cluster.wait_until(cluster.exit_codes, 100)
        assert cluster.exit_codes() == {"A": 1}
        assert 40 <= cluster.now < 41, cluster.timeline()
