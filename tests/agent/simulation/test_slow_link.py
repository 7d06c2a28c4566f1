"""Only one node gets its replies late, so the others apply the usual timeout to its heartbeat."""

import pytest
from samples import slow_except
from scripted_jobs import (
    C10D,
    ETCD,
    ETCD3,
    ETCD_V2,
    punctual_cluster,
    round_sizes,
    seconds_until_training,
    start,
    steady_cluster,
)

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec
from rallypoint.testing.simulation.network import Server


def delay_replies(node, delay_s, monkeypatch):
    """Delay each reply to this node from now on. Return a list that gets these replies."""
    reply, delayed = Server.reply, []

    def reply_late(server, connection, data):
        if connection.peer.process.name == node:
            connection.next_delay += delay_s
            delayed.append(data)
        reply(server, connection, data)

    monkeypatch.setattr(Server, "reply", reply_late)
    return delayed


@pytest.mark.ci
@pytest.mark.parametrize("node", "ABC")
@pytest.mark.parametrize("delay_s", slow_except([2, 4], 4))
def test_a_node_behind_a_slow_link_keeps_its_place(node, delay_s, monkeypatch):
    with steady_cluster(JobSpec(C10D, 2, 3)) as cluster:
        start(cluster, "ABC")
        delayed = delay_replies(node, delay_s, monkeypatch)
        cluster.advance(60)
        assert delayed
        assert round_sizes(cluster) == [3], cluster.timeline()


@pytest.mark.ci
@pytest.mark.parametrize("backend", [ETCD, ETCD3, ETCD_V2])
def test_the_doubts_of_a_newcomer_do_not_starve_a_slow_member_that_has_lost_its_heartbeat(backend, monkeypatch):
    with punctual_cluster(JobSpec(backend, 1, 2, conf={"last_call_timeout": "1"})) as cluster:
        start(cluster, "A")
        cluster.inject(Fault(FaultKind.CUT_STORE, "A", seconds=70))
        cluster.advance(15)
        cluster.start_node("B")
        cluster.advance(55)
        delay_replies("A", 0.3, monkeypatch)
        seconds_until_training(cluster, "AB", limit_s=120)
