"""Steps that tests with a ``TorchrunJob`` share."""

import pytest
import torch.distributed.run  # noqa: F401  (once, for all forks)
from worker_events import find_violations

from rallypoint.testing.agent.jobs.torchrun_job import TorchrunJob
from rallypoint.testing.processes.child import wait_until

PATIENCE_S = 90
ON_ETCD = (
    "rallypoint",
    "rallypoint-etcd-v2",
    pytest.param("rallypoint-etcd3", marks=pytest.mark.v3),
    pytest.param("rallypoint", marks=pytest.mark.v3, id="rallypoint-on-v3"),
)
"""For tests with a parameter ``backend``: each of our backends, on an etcd that it is for."""
EACH_API_IN_CI = (
    "rallypoint",
    pytest.param("rallypoint-etcd-v2", marks=pytest.mark.slow),
    pytest.param("rallypoint-etcd3", marks=pytest.mark.v3),
    pytest.param("rallypoint", marks=[pytest.mark.v3, pytest.mark.slow], id="rallypoint-on-v3"),
)


class Job(TorchrunJob):
    def __enter__(self):
        """Outside ``network.isolated``, the ``with`` statement ends the job's processes."""
        return self

    def __exit__(self, *exception):
        for node in self.agents:
            self.kill(node)
        self.close()

    def until(self, condition):
        assert wait_until(condition, PATIENCE_S), self.logs()

    def started(self, nodes, **more):
        for node in nodes:
            self.start(node, **more)
        return self.trains(nodes)

    def trains(self, nodes, restarts=0):
        """Wait until these nodes train, in this order of ranks."""
        self.until(lambda: self.training_nodes() == list(nodes) and self.events()[-1].failures == restarts)
        return self

    def says(self, node, text):
        self.until(lambda: text in self.log(node))

    def add_standby(self, node):
        self.start(node)
        self.says(node, "rallypoint: waiting")

    def ends(self, **codes):
        self.until(lambda: codes.keys() <= self.exit_codes().keys())
        assert {node: self.exit_codes()[node] for node in codes} == codes, self.logs()

    def finishes(self, nodes, failures=0):
        self.touch("finish")
        self.ends(**dict.fromkeys(nodes, 0))
        assert list(find_violations(self.exit_codes(), self.events(), failures)) == []

    def rounds(self):
        return len({event.round for event in self.events()})
