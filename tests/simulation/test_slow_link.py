"""Only one node gets its replies late, so the others apply the usual timeout to its heartbeat."""

import pytest
from samples import slow_except
from scripted_jobs import C10D, punctual_cluster, round_sizes, start

from rallypoint.testing.cluster import JobSpec
from rallypoint.testing.simulation.network import Server


@pytest.mark.ci
@pytest.mark.parametrize("node", "ABC")
@pytest.mark.parametrize("delay_s", slow_except([2, 4], 4))
def test_a_node_behind_a_slow_link_keeps_its_place(node, delay_s, monkeypatch):
    reply, delayed = Server.reply, []

    def reply_late(server, connection, data):
        if connection.peer.process.name == node:
            connection.next_delay += delay_s
            delayed.append(data)
        reply(server, connection, data)

    with punctual_cluster(JobSpec(C10D, 2, 3)) as cluster:
        start(cluster, "ABC")
        monkeypatch.setattr(Server, "reply", reply_late)
        cluster.advance(60)
        assert delayed
        assert round_sizes(cluster) == [3], cluster.timeline()
