"""On the v2 API, an idle job hardly reads its round and yet notices each change, and old rounds leave no keys."""

import pytest
from scripted_jobs import ETCD, punctual_cluster, seconds_until_training, start, with_rare_polls

from rallypoint.impl.etcd.round_cache import MAX_AGE_S
from rallypoint.testing import EtcdRoute, Fault, FaultKind, JobSpec
from rallypoint.testing.agent.simulation.cluster import installed_program

pytestmark = pytest.mark.ci
NODES = "ABC"
PROMPT_S = 5


@pytest.fixture
def three_nodes_are_many(monkeypatch):
    monkeypatch.setattr(installed_program().module("rallypoint.impl.etcd.rendezvous"), "MAX_POLLED_NODES", 2)


@pytest.mark.usefixtures("three_nodes_are_many")
@with_rare_polls
def test_an_idle_member_reads_its_round_only_to_check_the_watch(monkeypatch):
    with punctual_cluster(JobSpec(ETCD, len(NODES), len(NODES))) as cluster:
        start(cluster, NODES)
        reads, serve = [], cluster.etcd.v2.serve
        monkeypatch.setattr(cluster.etcd.v2, "serve", lambda *request: reads.append(request[1:3]) or serve(*request))
        cluster.advance(MAX_AGE_S + 1)
        of_round = [target for method, target in reads if method == "GET" and "/rdzv" in target]
        assert 0 < len(of_round) <= 2 * 3 * len(NODES)  # Polling takes 60 for each node.


@pytest.mark.parametrize(
    ("first", "later", "limit_s"),
    [
        (EtcdRoute.DIRECT, EtcdRoute.DIRECT, PROMPT_S),
        (EtcdRoute.NO_WATCHES, EtcdRoute.NO_WATCHES, 2 * PROMPT_S),
        (EtcdRoute.DIRECT, EtcdRoute.NO_EVENTS, 2 * PROMPT_S + MAX_AGE_S),
    ],
    ids=["watches work", "they are refused", "they go silent"],
)
@pytest.mark.usefixtures("three_nodes_are_many")
@with_rare_polls
def test_idle_members_notice_a_newcomer(first, later, limit_s):
    with punctual_cluster(JobSpec(ETCD, len(NODES), len(NODES) + 1, route=first)) as cluster:
        start(cluster, NODES)
        cluster.etcd.route = later
        cluster.start_node("Z")
        seconds_until_training(cluster, NODES + "Z", limit_s)


def test_restarts_leave_no_keys_behind():
    with punctual_cluster(JobSpec(ETCD, 3, 3, max_restarts=5)) as cluster:
        start(cluster, "ABC")
        counts = []
        for node in "ABCAB":
            cluster.inject(Fault(FaultKind.FAIL_WORKER, node))
            seconds_until_training(cluster, "ABC")
            cluster.advance(1)
            keys = [key for key, entry in cluster.etcd.v2.store.nodes if "/rdzv/" in key and not entry.is_dir]
            counts.append(len(keys))
        assert counts[-1] <= counts[0], keys
