"""The updates of ``EtcdStore`` on the v3 API take effect exactly once, while writers race and replies are lost."""

from datetime import timedelta

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from scripted_jobs import ETCD

from rallypoint.testing.cluster import JobSpec
from rallypoint.testing.simulation import Program, SimulatedCluster
from rallypoint.testing.simulation.loader import PACKAGE

WRITERS, UPDATES = 3, 3
EVERY_THIRD_REPLY = frozenset(range(0, 60, 3))


def count_together(seed, lost_replies, program=None):
    """Return what all calls of ``add`` have returned. ``lost_replies`` holds numbers of requests."""
    with SimulatedCluster(JobSpec(ETCD, 1, 1, seed=seed), program) as cluster:
        module, before_send, counts = cluster.program.module, cluster.network.before_send, []

        def lose_reply(connection):
            connection.peer.loses_next_message = cluster.requests in lost_replies
            before_send(connection)

        def count():
            access = module("rallypoint.impl.transport.etcd_access").access_to(cluster.endpoint, "http", {})
            client = module("rallypoint.impl.transport.etcd3_http").Etcd3Http(access)
            store = module("rallypoint.impl.etcd_store").EtcdStore(client, "/store", timedelta(seconds=300))
            counts.extend([store.add("counter", 1) for _ in range(UPDATES)])

        def race():
            threads = [module("threading").Thread(target=count) for _ in range(WRITERS)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

        cluster.network.before_send = lose_reply
        cluster.call(race)
        assert cluster.world.crashes == []
        return sorted(counts)


@given(seed=st.integers(0, 999), lost_replies=st.frozensets(st.integers(0, 40), max_size=20))
@example(seed=0, lost_replies=EVERY_THIRD_REPLY)
def test_each_update_takes_effect_once(seed, lost_replies):
    assert count_together(seed, lost_replies) == list(range(1, WRITERS * UPDATES + 1))


@pytest.mark.ci
def test_a_lost_reply_that_is_taken_for_a_success_is_noticed():
    source = (PACKAGE / "impl/etcd3/kv.py").read_text()
    program = Program(sources={"impl/etcd3/kv.py": source.replace("(unsure and written > before)", "unsure")})
    assert any(len(set(count_together(seed, EVERY_THIRD_REPLY, program))) < WRITERS * UPDATES for seed in range(10))
