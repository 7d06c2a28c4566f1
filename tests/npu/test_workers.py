"""NPU workers all-gather the right ranks and world sizes with hccl, also after kills and rejoins."""

from __future__ import annotations

import uuid
from pathlib import Path

import pytest
from real_settings import KILLED_NODE

from rallypoint.cli.main import main
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.npu.cann import Cann
from rallypoint.npu.pool import lease_devices
from rallypoint.testing.agent.jobs.idle import WORKER, run_job
from rallypoint.testing.agent.real import RealCluster
from rallypoint.testing.agent.run import replay

HERE = Path(__file__).parent


@pytest.mark.slow
def test_a_whole_job_with_hccl_survives_a_killed_node(cann: Cann) -> None:
    cluster = RealCluster(KILLED_NODE.job, device="npu", environment=cann.environment)
    run, violation = replay(KILLED_NODE, cluster)
    assert (violation, run.counts["rounds"] >= 2) == (None, True), cluster.timeline()


ON_V3 = pytest.param("rallypoint-etcd3", marks=pytest.mark.v3)
BACKENDS = ("rallypoint", ON_V3, "rallypoint-etcd-v2", "etcd", "etcd-v2")
TORCHRUN = 200.0  # A job may take so many seconds, because each agent and worker imports torch_npu.


def job(backend: str, cann: Cann, etcd_server: EtcdServer, *worker: str, **variables: str) -> str:
    """Run a job of two torchrun agents, which load torch_npu, too."""
    where = (backend, etcd_server.get_endpoint(), uuid.uuid4().hex)
    with lease_devices(cann.environment | {"TORCH_DEVICE_BACKEND_AUTOLOAD": "1"} | variables, 2) as environment:
        return run_job(*where, device="npu", environment=environment, timeout=TORCHRUN, worker=worker or WORKER)


@pytest.mark.slow
def test_two_torchrun_agents_all_reduce_by_hccl(cann: Cann, etcd_server: EtcdServer, tmp_path: Path) -> None:
    assert job("rallypoint", cann, etcd_server, TMPDIR=str(tmp_path)) == ""
    assert list(tmp_path.iterdir()) == [], "something is left behind"


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_torchrun_agents_all_reduce_again_by_hccl_after_a_worker_was_killed(
    backend: str, cann: Cann, server: EtcdServer
) -> None:
    # In PyTorch's shared store, a restarted worker may read what the last round has left there (defect C-B).
    variables = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"} if backend == "etcd-v2" else {}
    result = job(backend, cann, server, "--max-restarts=2", str(HERE / "again.py"), **variables)
    assert result == ""


def test_a_number_of_npus_without_npus_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["check", "--nproc", "2"]) == 2
    assert "--device npu" in capsys.readouterr().err
