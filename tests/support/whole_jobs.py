"""Steps that tests with a ``Cluster`` share."""

from rallypoint.live.jobs.cluster import Cluster
from rallypoint.live.jobs.invariants import RESTARTS, find_violations
from rallypoint.live.processes.torchrun_agents import wait_until

PATIENCE_S = 90


class Job(Cluster):
    def until(self, condition):
        assert wait_until(condition, PATIENCE_S), self.logs()

    def started(self, nodes, **more):
        for node in nodes:
            self.start(node, **more)
        return self.trains(nodes)

    def trains(self, nodes, restarts=0):
        """Wait until these nodes train, in this order of ranks."""
        self.until(lambda: self.training_nodes() == list(nodes) and self.events()[-1].number(RESTARTS) == restarts)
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
