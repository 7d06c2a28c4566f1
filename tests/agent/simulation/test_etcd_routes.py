"""A job gets on whatever stands between its nodes and etcd, as long as plain requests reach one member."""

import pytest
from scripted_jobs import ETCD, ETCD3, ETCD_V2, log_of, seconds_until_training, start, with_rare_polls

from rallypoint.testing import EtcdRoute, Fault, FaultKind, JobSpec
from rallypoint.testing.simulation import SimulatedCluster

pytestmark = pytest.mark.ci
POLLS = "this node polls"


@pytest.mark.parametrize("route", list(EtcdRoute)[1:], ids=lambda route: route.name)
@pytest.mark.parametrize("backend", [ETCD3, ETCD, ETCD_V2])
@with_rare_polls
def test_a_job_restarts_rides_out_an_outage_and_replaces_a_node(backend, route):
    with SimulatedCluster(JobSpec(backend, 2, 2, 3, route=route)) as cluster:
        start(cluster, "AB", "S")
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        seconds_until_training(cluster, "AB", limit_s=20)
        cluster.inject(Fault(FaultKind.STORE_RESTART, seconds=2))
        cluster.advance(15)
        assert len(cluster.workers()) == 4, cluster.timeline()
        cluster.inject(Fault(FaultKind.KILL, "A"))
        seconds_until_training(cluster, "BS", limit_s=20)
        cluster.advance(5)
        cluster.finish_training()
        assert cluster.wait_until(lambda: cluster.exit_codes() == {"A": -9, "B": 0, "S": 0}, 20), cluster.timeline()
        has_watches = not route.hinders_watches or route is EtcdRoute.LATE_EVENTS
        has_watches |= route is EtcdRoute.BUFFERED and backend != ETCD3
        assert max(log_of(cluster, node).count(POLLS) for node in "ABS") == (not has_watches), cluster.timeline()


@pytest.mark.parametrize("route", [EtcdRoute.BUFFERED, EtcdRoute.NO_EVENTS], ids=lambda route: route.name)
def test_nodes_stop_polling_when_the_proxy_is_mended(route):
    def count_idle_requests():
        before = cluster.requests
        cluster.advance(20)
        return cluster.requests - before

    with SimulatedCluster(JobSpec(ETCD3, 2, 2, 3, route=route)) as cluster:
        start(cluster, "AB")
        polling, cluster.etcd.route = count_idle_requests(), EtcdRoute.DIRECT
        cluster.advance(60)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        seconds_until_training(cluster, "AB")
        assert count_idle_requests() < polling / 2


@pytest.mark.parametrize("route", [EtcdRoute.BAD_ENDPOINT, EtcdRoute.BAD_ADDRESS], ids=lambda route: route.name)
@pytest.mark.parametrize("backend", [ETCD3, "rallypoint"])
def test_nodes_wait_for_an_etcd_that_starts_late_although_another_address_answers(backend, route):
    with SimulatedCluster(JobSpec(backend, 2, 2, route=route)) as cluster:
        cluster.inject(Fault(FaultKind.STORE_RESTART, seconds=10))
        start(cluster, "AB")
