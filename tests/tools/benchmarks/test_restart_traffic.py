"""What a restart may cost at the store, counted as the benchmark of large jobs counts it."""

import statistics
import sys
from base64 import b64decode
from collections import Counter
from pathlib import Path

import pytest

from rallypoint.impl.dynamic.shared_state import SharedState

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))

from restart_traffic import FAULTS, restart, training_job

NODES = 32
MEMBERSHIP_BYTES = 50 * NODES  # Every list of all nodes is larger, and at this size no other reply is.
SPECIAL_NODES = 10  # The coordinator, the leaders, the standby, and those that call the roll or watch the lost node.


def count_memberships(messages):
    """Return how many lists of all nodes each node has received, in ascending order."""
    counts = Counter(it.node for it in messages if not it.is_request and len(it.data) > MEMBERSHIP_BYTES)
    assert len(counts) >= NODES
    return sorted(counts.values())


def count_changes(cluster):
    host, port = cluster.endpoint.split(":")
    keys = cluster.network.listeners[host, int(port)].server.keys
    return SharedState(b64decode(keys[b"/torch.rendezvous.job"])).index


@pytest.mark.ci
def test_on_a_tcpstore_a_node_reads_the_membership_once_for_each_change():
    with training_job("rallypoint-c10d", NODES) as cluster:
        for kind in FAULTS.values():
            before = count_changes(cluster)
            counts = count_memberships(restart(cluster, kind))
            assert counts[-SPECIAL_NODES] <= count_changes(cluster) - before


@pytest.mark.ci
def test_on_etcd3_a_node_gets_the_frozen_and_the_final_members_and_nobody_writes_key_by_key():
    with training_job("rallypoint-etcd3", NODES) as cluster:
        for kind in FAULTS.values():
            messages = restart(cluster, kind)
            assert count_memberships(messages)[-SPECIAL_NODES] == 2
            writes = Counter(it.node for it in messages if it.is_request and b"request_put" in it.data)
            assert max(writes.values()) < statistics.median(writes.values()) + NODES / 2
