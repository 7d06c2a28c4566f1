"""A simulated job with the steps and assertions that the tests of fencing, ports and places share."""

from itertools import combinations

import pytest

from rallypoint.testing.cluster import Fault, JobSpec, NodeSpec
from rallypoint.testing.simulation import BACKENDS, SimulatedCluster

C10D, ETCD3 = "rallypoint-c10d", "rallypoint-etcd3"
both = pytest.mark.parametrize("backend", [C10D, ETCD3])
on_etcd = pytest.mark.parametrize(
    "backend", [ETCD3, *(pytest.param(f"rallypoint-{name}", marks=pytest.mark.ci) for name in ("etcd", "etcd-v2"))]
)
on_all = pytest.mark.parametrize("backend", BACKENDS)
SHORT = {"outage_timeout": "40"}
LIFETIME_S = 40 + 30 + 2
ONE_STORE_PORT = "29500-29501"
"""Two ports: one for the workers' store, and one for liveness connections."""


class Job(SimulatedCluster):
    def __init__(self, backend, low, high, restarts=0, hangs=False, **conf):
        conf = {"last_call_timeout": "2", **conf}
        super().__init__(JobSpec(backend, low, high, restarts, conf, collectives_hang=hangs))

    def started(self, members, standbys="", **spec):
        for name in members:
            self.start_node(name, NodeSpec(**spec))
        self.trains(members, 10)
        for name in standbys:
            self.start_node(name)
        self.advance(5)
        return self

    def trains(self, nodes, within_s):
        assert self.wait_until(lambda: self.training_nodes() == list(nodes), within_s), self.timeline()

    def ends(self, within_s, **codes):
        self.wait_until(lambda: codes.keys() <= self.exit_codes().keys(), within_s)
        assert {node: self.exit_codes().get(node) for node in codes} == codes, self.timeline()
        assert not self.world.crashes, self.world.crashes

    def hit(self, kind, nodes, seconds=0, **more):
        for node in nodes:
            self.inject(Fault(kind, node, seconds, **more))

    def rounds(self):
        return len({worker.environment["RALLYPOINT_ROUND"] for worker in self.workers()})

    def says(self, node, text):
        assert any(text in line.text for line in self.logs() if line.node == node), self.timeline()

    def overlaps(self):
        """Return the pairs of workers of different rounds that were alive at the same time."""
        return [
            (a, b)
            for a, b in combinations(self.workers(), 2)
            if a.environment["RALLYPOINT_ROUND"] != b.environment["RALLYPOINT_ROUND"]
            and (a.ended_at is None or a.ended_at > b.started_at)
        ]
