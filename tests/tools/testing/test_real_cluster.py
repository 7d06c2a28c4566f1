"""``RealCluster`` shows what real agents do, its faults are real, and it leaves nothing behind."""

import os
import sys
import tempfile
import time
from dataclasses import replace

import pytest

from rallypoint.impl.etcd3.client import EtcdV3
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.model.errors import UnusableError
from rallypoint.testing import ClusterError, Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.agent.real import RealCluster
from rallypoint.testing.agent.real_host import _is_guard
from rallypoint.testing.cluster import Outcome
from rallypoint.testing.processes import tree

pytestmark = pytest.mark.ci

JOB = JobSpec("rallypoint-etcd3", 1, 2, max_restarts=1, conf={"last_call_timeout": "1"})


def until(cluster, condition):
    assert cluster.wait_until(condition, 120), cluster.timeline()


def start_two(cluster):
    cluster.start_node("A")
    cluster.start_node("B", NodeSpec(workers=2))
    until(cluster, lambda: len(cluster.training_nodes()) == 2)


def finish(cluster, **exit_codes):
    cluster.finish_training()
    until(cluster, lambda: cluster.exit_codes().keys() == exit_codes.keys())
    assert cluster.exit_codes() == exit_codes, cluster.timeline()


def test_a_job_outlasts_faults_of_a_guard_and_of_the_store_and_loses_a_node_without_power():
    def guards():
        return set(filter(_is_guard, tree.descendants(os.getpid())))

    with RealCluster(JOB) as cluster:
        start_two(cluster)
        before = guards()
        cluster.inject(Fault(FaultKind.KILL_GUARD, "B"))
        until(cluster, lambda: len(before - guards()) == 1)
        for kind in FaultKind.STORE_PAUSE, FaultKind.STORE_RESTART:
            cluster.inject(Fault(kind, seconds=1))
        for kind in FaultKind.CUT_STORE, FaultKind.LOSE_REPLY, FaultKind.DELAY_REPLY, FaultKind.PAUSE:
            cluster.inject(Fault(kind, "A", 1))
        cluster.inject(Fault(FaultKind.POWER_OFF, "B"))
        until(cluster, lambda: cluster.training_nodes() == ["A"])
        finish(cluster, A=0, B=-9)


@pytest.mark.parametrize("backend", ["rallypoint-etcd3", "rallypoint-etcd", "rallypoint-etcd-v2"])
def test_the_users_etcd_is_left_as_it_was_and_no_process_or_file_stays(backend, own_etcd, monkeypatch, tmp_path):
    def keys():
        leaves = own_etcd.get_client().read("/", recursive=True).leaves
        v3 = EtcdV3(Etcd3Http(Access((("127.0.0.1", own_etcd.get_port()),))))
        return [leaf.key for leaf in leaves if not leaf.dir] + v3.list_keys("/", time.monotonic() + 20)

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    others = ["/torch/elastic/rendezvous/job", "/torch/elastic/store/a2V5", "/torchelastic/p2p/run_job/key"]
    for key in others:
        own_etcd.get_client().write(key, "theirs")
    with RealCluster(replace(JOB, backend=backend, min_nodes=2), endpoint=own_etcd.get_endpoint()) as cluster:
        assert not [kind for kind in cluster.supported_faults if kind.name.startswith("STORE")]
        with pytest.raises(ClusterError, match="cannot inject"):
            cluster.inject(Fault(FaultKind.STORE_RESTART))
        start_two(cluster)
        assert set(keys()) > set(others)
        cluster.inject(Fault(FaultKind.HANG_WORKER, "B"))
        processes = [worker.pid for worker in cluster.workers()]
    assert sorted(keys()) == others
    assert not [pid for pid in processes if os.path.exists(f"/proc/{pid}")]
    assert list(tmp_path.iterdir()) == []


def test_a_launcher_is_any_command():
    with RealCluster(replace(JOB, backend="c10d", max_nodes=1), [sys.executable, "-m", "torch.distributed.run"]) as job:
        job.start_node("A")
        finish(job, A=0)
    assert [worker.outcome for worker in job.workers()] == [Outcome.FINISHED]


def test_a_timeout_on_a_starved_machine_is_no_verdict(monkeypatch):
    monkeypatch.setattr(tree, "starved_seconds", lambda pid: 1000 * time.monotonic())
    with RealCluster(replace(JOB, backend="rallypoint-c10d")) as cluster:
        cluster.start_node("A")
        with pytest.raises(ClusterError, match=r"harness failed: .* less busy"):
            cluster.wait_until(lambda: False, 0.3)


def test_what_cannot_be_used_is_said_at_once(dead_ports):
    with pytest.raises(UnusableError, match="does not know this backend"):
        RealCluster(replace(JOB, backend="nothing"))
    with pytest.raises(UnusableError, match="launcher is not installed"):
        RealCluster(JOB, launcher=["no-such-launcher"])
    with pytest.raises(UnusableError, match="cannot use etcd"):
        RealCluster(JOB, endpoint=f"127.0.0.1:{dead_ports[0]}")
