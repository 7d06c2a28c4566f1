"""Runs the code of ``drain``, ``restart`` and ``stop`` against the store of a simulated job."""

import time
from functools import cache

from scripted_jobs import C10D, ETCD3

from rallypoint.testing.agent.simulation.program import Program
from rallypoint.testing.simulation.kernel import Task
from rallypoint.testing.simulation.network import NetworkProcess

READERS = {
    C10D: ("dynamic", 1),
    "rallypoint-etcd-v2": ("dynamic", 0),
    "rallypoint-etcd": ("etcd", 0),
    ETCD3: ("etcd3", 0),
}


class Call:
    """A command that runs on the operator's machine while the simulation goes on."""

    def __init__(self, cluster, kind, node="", force=False, timeout_s=300, host=""):
        self.cluster, self.step, module = cluster, None, cluster.program.module
        protocol, index = READERS[cluster.job.backend]
        reader, delivery = (
            module(f"rallypoint.cli.protocols.{protocol}"),
            module("rallypoint.cli.agent.operate.delivery"),
        )
        command = module("rallypoint.model.agent.job.commands").Command(
            kind, timeout_s, host or (node and cluster.host_name(node)), force
        )

        def run():
            settings = module("rallypoint.impl.etcd_options").settings_of({})
            access = module("rallypoint.impl.transport.etcd_access").access_to(cluster.endpoint, "http", settings)
            runs = reader.live(access, settings)[index]
            self.step = delivery.Delivery(runs, "job", command).run(lambda text: None)
            self.running = [worker.node for worker in cluster.workers() if worker.is_running]
            cluster.world.write_log("op", f"{kind}: {self.step.verdict.value}: {self.step.text}")
            runs.close()

        self.process = NetworkProcess(cluster.network, "op", "10.0.9.9")
        cluster.program.prepare(self.process)
        Task(self.process, run)

    def result(self):
        assert self.cluster.wait_until(lambda: self.step or self.cluster.world.crashes, 400), self.cluster.timeline()
        assert self.cluster.world.crashes == []
        return self.step.verdict.value, self.step.text

    def succeeds(self, words=""):
        verdict, text = self.result()
        assert (verdict, words in text) == ("done", True), self.cluster.timeline()

    def fails(self, words):
        verdict, text = self.result()
        assert (verdict, words in text) == ("failed", True), self.cluster.timeline()


@cache
def program_with_commands(*sources):
    """The commands' modules are loaded into it, so other tests do not share it."""
    program = Program(sources=dict(sources))
    vars(program.module("time")).update(localtime=time.gmtime, strftime=time.strftime)  # For the texts of `status`.
    return program
