"""Steps that the scripts of simulated jobs share."""

import signal

import pytest

from rallypoint.testing.cluster import NodeSpec, Outcome
from rallypoint.testing.simulation import BACKENDS, SimulatedCluster

C10D, ETCD3, ETCD, ETCD_V2 = BACKENDS
EVERY_BACKEND = [ETCD3, *(pytest.param(backend, marks=pytest.mark.ci) for backend in (C10D, ETCD, ETCD_V2))]
"""The quick run has at most the case on ``ETCD3``."""
with_rare_polls = pytest.mark.usefixtures("rare_polls")
"""For a test of a long timer, in which polls would be nearly all of the work. It does not suit a test of a race."""


def seconds_until_training(cluster, nodes, limit_s=200):
    """Wait for a group of these nodes that has started from now on."""
    began, known = cluster.now, len(cluster.workers())

    def is_training():
        is_new = any(worker.is_running for worker in cluster.workers()[known:])
        return is_new and sorted(cluster.training_nodes()) == sorted(nodes)

    assert cluster.wait_until(is_training, limit_s), cluster.timeline()
    assert cluster.world.crashes == []
    return cluster.now - began


def start(cluster, nodes, standbys="", **specs):
    for name in nodes:
        cluster.start_node(name, specs.get(name, NodeSpec()))
    seconds_until_training(cluster, nodes)
    for name in standbys:
        cluster.start_node(name)
    cluster.advance(3)


def round_sizes(cluster):
    return list({worker.environment["RALLYPOINT_ROUND"]: worker.world_size for worker in cluster.workers()}.values())


def log_of(cluster, node):
    return "\n".join(line.text for line in cluster.logs() if line.node == node)


def punctual_cluster(job, program=None):
    """Return a cluster whose machines are not overloaded, so that a time shows only what the product has waited."""
    cluster = SimulatedCluster(job, program)
    cluster.make_punctual()
    return cluster


def steady_cluster(job, program=None):
    """Return a cluster whose threads never stall. Its idle agents oversleep, which makes a long wait much cheaper."""
    cluster = SimulatedCluster(job, program)
    cluster.world.stall_chance = 0
    return cluster


def heartbeat_timeout(backend, seconds):
    """Return the options with which a silent node is lost after this time."""
    if backend in (C10D, ETCD_V2):
        return {"keep_alive_interval": str(seconds / 3)}
    return {"keep_alive_ttl": str(seconds)}


def catch_signals(cluster, nodes, save_s=2):
    """These nodes' workers save on a signal and exit with 0. Return a list that gets the time of each signal."""
    times = []
    for node in nodes:
        worker = cluster.agents[node].workers[0]

        def handle(number, worker=worker, kill=worker.send_signal):
            if number == signal.SIGKILL:
                kill(number)
            elif worker.record.is_running:
                times.append(cluster.now)
                worker.is_stopping = True
                cluster.world.call_later(save_s, worker.end, Outcome.STOPPED, 0)

        worker.has_handler, worker.send_signal = True, handle
    return times
