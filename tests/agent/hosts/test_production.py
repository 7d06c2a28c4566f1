"""The commands of the production guide, on hosts that crash. Its folders, workers and TTL are replaced."""

import os
import re
import shlex
from pathlib import Path

import pytest
from separate_hosts import create_hosts, on_hosts
from whole_jobs import Job

from rallypoint.cli.main import main
from rallypoint.impl.etcd_server import find_etcd
from rallypoint.impl.server.process import is_healthy

pytestmark = pytest.mark.ci
GUIDE = Path(__file__).parents[3] / "docs/guides/production.md"


def commands_of(program):
    """Return the arguments of the guide's commands for several hosts. test_docs.py runs the trial before them."""
    _, deployment = GUIDE.read_text().split("## Deploy without an essential node")
    return re.findall(rf"^{program} (.*)", deployment.replace("\\\n", ""), re.M)


class GuideJob(Job):
    def __init__(self, *names):
        super().__init__("rallypoint-etcd3", "2", endpoint="in the guide")
        self.hosts = {host.name: host for host in create_hosts(*names)}
        for host in self.hosts.values():
            host.knows(*(f"{'127.0.1.1' if it is host else it.address} {it.name}" for it in self.hosts.values()))

    def start_etcd(self, name, options):
        options = options.replace("/var/lib/etcd", f"{self.path}/{name}").replace("$NODE", name)
        self.hosts[name].shell(f"{find_etcd().path} {options} >/dev/null 2>&1 &")

    def start_agent(self, name, *more):
        options = commands_of("torchrun")[0].partition(" train.py")[0].replace("/shared", str(self.path))
        options = options.replace("--rdzv-conf=", "--rdzv-conf=keep_alive_ttl=600,")
        self.launch(name, [*shlex.split(options), "--nproc-per-node=1", *more], self.hosts[name].enter)

    def shows_status_on(self, name):
        arguments = ["status", *commands_of("rallypoint status")[0].split()]
        self.fork("status", lambda: (self.hosts[name].enter(), os._exit(main(arguments))), {})
        self.ends(status=0)
        del self.agents["status"]


@on_hosts
def test_the_job_survives_the_loss_of_each_host_in_turn():
    job, member = GuideJob("node-1", "node-2", "node-3"), commands_of("etcd")[0]
    for name in job.hosts:
        job.start_etcd(name, member)
    job.start_agent("node-1")
    job.start_agent("node-2")
    job.trains(["node-1", "node-2"])
    standby = "node-3"
    for name, host in job.hosts.items():
        (job.path / f"{standby}.log").write_text("")
        job.start_agent(standby)
        job.says(standby, "rallypoint: waiting")
        job.until(lambda: all(is_healthy(it.address, 2379, 1) for it in job.hosts.values()))
        host.kill_processes()
        others = job.hosts.keys() - {name}
        job.until(lambda others=others: set(job.training_nodes()) == others)
        if name != "node-3":
            job.start_etcd(standby := name, member)
    job.shows_status_on("node-1")
    assert "node-3:2379" not in job.log("status")
    job.finishes(others)


@on_hosts
def test_other_hosts_can_use_the_single_member():
    job = GuideJob("etcd-1", "a", "b")
    job.start_etcd("etcd-1", commands_of("etcd")[1])
    for name in "ab":
        job.start_agent(name, "--rdzv-endpoint=etcd-1:2379")
    job.trains("ab").finishes("ab")
