"""How many requests the clients of the stores need, and what they make of lost or late replies."""

from datetime import timedelta

import pytest
from scripted_jobs import C10D, ETCD

from rallypoint.testing.cluster import JobSpec
from rallypoint.testing.simulation import SimulatedCluster


def open_store(cluster):
    module = cluster.program.module
    access = module("rallypoint.impl.transport.etcd_access").access_to(cluster.endpoint, "http", {})
    client = module("rallypoint.impl.transport.etcd3_http").Etcd3Http(access)
    return module("rallypoint.impl.etcd_store").EtcdStore(client, "/store", timedelta(seconds=300))


def lose_replies(cluster, numbers):
    before_send = cluster.network.before_send

    def lose_reply(connection):
        connection.peer.loses_next_message = cluster.requests in numbers
        before_send(connection)

    cluster.network.before_send = lose_reply


@pytest.mark.parametrize("lost_replies", [(), (0,), (1, 2), (0, 2, 4)])
def test_each_batch_of_writes_takes_effect_once(lost_replies):
    keys = [f"key/{number}" for number in range(300)]
    with SimulatedCluster(JobSpec(ETCD, 1, 1)) as cluster:
        before = cluster.etcd.v3.store.revision
        lose_replies(cluster, lost_replies)
        cluster.call(lambda: open_store(cluster).multi_set(keys, keys))
        assert cluster.etcd.v3.store.revision - before == 3
        assert cluster.requests == 3 + len(lost_replies)
        assert cluster.call(lambda: open_store(cluster).multi_get(keys)) == [key.encode() for key in keys]


def test_is_quiet_detects_a_notification_that_is_still_in_flight():
    with SimulatedCluster(JobSpec(C10D, 1, 1)) as cluster:
        cluster.start_node("host")
        cluster.advance(1)

        def notify_and_ask():
            host, port = cluster.endpoint.split(":")
            store = cluster.program.module("rallypoint.impl.transport.tcpstore").TcpStore(host, int(port))
            notifier = cluster.program.module("rallypoint.impl.transport.notifier").KeyNotifier(store, "changed")
            notifier.listen()
            was_quiet = notifier.is_quiet()
            cluster.network.listeners[host, int(port)].connections[-1].next_delay = 1
            notifier.notify()
            return was_quiet, notifier.is_notified(), notifier.is_quiet(), notifier.is_notified()

        assert cluster.call(notify_and_ask) == (True, False, False, True)
