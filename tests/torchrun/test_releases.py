"""An agent of release fe4b8a2 and one of today in one job, with gloo groups. The release comes from git."""

import shutil
from pathlib import Path

import pytest
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.live.network import isolated
from rallypoint.live.torchrun_agents import Agents, wait_until

ROOT = Path(__file__).parents[2]
RELEASE = "fe4b8a2"


@pytest.fixture
def release(unpack_release):
    return unpack_release(RELEASE)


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
def test_they_meet_and_meet_again_after_a_failed_worker(release, backend, nodes):
    with EtcdServer() as server:
        worker = [shutil.copy(ROOT / "tests/harness/live/torchrun_worker.py", release)]
        same = {"endpoint": server.get_endpoint(), "gloo": True, "options": ("--max-restarts=1",), "worker": worker}
        old, new = Agents(backend, "2", environment={"PYTHONPATH": release}, **same), Agents(backend, "2", **same)
        old.path = new.path
        old.start(nodes[0])
        new.start(nodes[1])
        assert new.met("AB", 180), (new.log("A"), new.log("B"))
        assert [RELEASE in new.log(node) for node in nodes] == [True, False]
        assert new.met("AB", 180, old.kill_worker(nodes[0])), (new.log("A"), new.log("B"))
        assert new.let_go(90) == {nodes[1]: 0}
        assert wait_until(lambda: old.ended() == {nodes[0]: 0}, 90)
