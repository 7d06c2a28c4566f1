"""A job of an early release leaves no record, and no mark that today's nodes could have asked for."""

import pytest

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.live.jobs.idle import Agents
from rallypoint.live.processes.child import wait_until
from rallypoint.live.processes.network import isolated


@pytest.fixture
def release(unpack_release, tmp_path, monkeypatch):
    """Python looks into its working directory before PYTHONPATH, and would find today's package there."""
    monkeypatch.chdir(tmp_path)
    return unpack_release("1e64590")


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["rallypoint-etcd3", "rallypoint-etcd", "rallypoint-etcd-v2"])
@isolated(600)
def test_a_standby_of_today_succeeds_with_a_job_of_1e64590(release, backend):
    with EtcdServer() as server:
        old = Agents(backend, "1", environment={"PYTHONPATH": release}, endpoint=server.get_endpoint())
        new = Agents(backend, "1", endpoint=server.get_endpoint())
        old.path = new.path
        old.start("A")
        assert new.met("A", 180), new.log("A")
        assert "release 1e64590" in new.log("A")
        new.start("S")
        assert wait_until(lambda: "waiting" in new.log("S") or "standby" in new.log("S"), 180), new.log("S")
        assert new.let_go(90) == {"S": 0}, new.log("S")
        assert "this node is not needed" in new.log("S")
        assert wait_until(lambda: old.ended() == {"A": 0}, 90)
