"""Nodes of an earlier release and of today in one job. The releases come from git."""

import os
import subprocess
import sys
import time
from subprocess import PIPE

import pytest
from dynamic_stage import meet, stage

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.live.jobs.idle import Agents
from rallypoint.live.processes.child import wait_until
from rallypoint.live.processes.network import isolated

RELEASE = "fe4b8a2"


@pytest.fixture(autouse=True)
def outside_the_checkout(tmp_path, monkeypatch):
    """Python looks into its working directory before PYTHONPATH, and would find today's package there."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def release(unpack_release):
    return unpack_release(RELEASE)


@pytest.fixture
def second_release(unpack_release):
    return unpack_release("1e64590")


@pytest.mark.parametrize(
    ("backend", "nodes"),
    [
        pytest.param("rallypoint-etcd-v2", "AB", marks=pytest.mark.ci),
        pytest.param("rallypoint-etcd-v2", "BA", marks=pytest.mark.slow),
        pytest.param("rallypoint-etcd", "AB", marks=pytest.mark.slow),
        pytest.param("rallypoint-etcd3", "AB", marks=pytest.mark.slow),
    ],
)
@isolated(600)
def test_nodes_of_two_releases_form_a_round_and_restart_after_a_failed_worker(release, backend, nodes):
    with EtcdServer() as server:
        same = {"endpoint": server.get_endpoint(), "gloo": True, "options": ("--max-restarts=1",)}
        old, new = Agents(backend, "2", environment={"PYTHONPATH": release}, **same), Agents(backend, "2", **same)
        old.path = new.path
        old.start(nodes[0])
        new.start(nodes[1])
        assert new.met("AB", 180), (new.log("A"), new.log("B"))
        assert [RELEASE in new.log(node) for node in nodes] == [True, False]
        assert new.met("AB", 180, old.kill_worker(nodes[0])), (new.log("A"), new.log("B"))
        assert new.let_go(90) == {nodes[1]: 0}
        assert wait_until(lambda: old.ended() == {nodes[0]: 0}, 90)


LATE_NODE = """
import sys
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

import rallypoint.impl.dynamic_client

sys.stdin.readline()
parameters = RendezvousParameters("rallypoint-c10d", sys.argv[1], "job", 2, 2, "127.0.0.3", is_host=False)
handler = get_rendezvous_handler(parameters)
print(handler.next_rendezvous().world_size, flush=True)
sys.stdin.read()  # An earlier exit could break the round before the other node has seen it.
"""


@pytest.mark.slow
@isolated(300)
def test_a_standby_of_1e64590_finds_the_heartbeats_of_today_and_takes_a_free_place(second_release):
    with stage("rallypoint-c10d") as run:
        stays, leaves = (run.make(nodes=(2, 2), keep_alive_interval=3, keep_alive_max_attempt=3) for _ in range(2))
        command, environment = [sys.executable, "-c", LATE_NODE, run.endpoint], {"PYTHONPATH": second_release}
        with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True, env=os.environ | environment) as late:
            assert late.stdout.readline() == "release 1e64590\n"
            meet(stays, leaves)
            time.sleep(10)  # longer than the TTL, as is the next wait
            print(file=late.stdin, flush=True)
            assert wait_until(lambda: len(stays.rendezvous.living_nodes()) == 3, 60)
            assert not wait_until(lambda: stays.num_nodes_waiting() or leaves.num_nodes_waiting(), 15)
            leaves.rendezvous.leave()
            assert stays.next_rendezvous().world_size == int(late.stdout.readline()) == 2
