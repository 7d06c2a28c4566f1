"""``--device cuda``: a missing or broken GPU is named and never passes, and workers can share one GPU.

Most of these tests need no GPU. They hide the real ones, or let gloo stand in for a GPU and its NCCL.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from rallypoint.cli.check.devices import describe_duration, time_first_group
from rallypoint.cli.check.live import check_torchrun
from rallypoint.cli.main import main
from rallypoint.model.errors import UnusableError
from rallypoint.testing import EtcdMachine, RealCluster, run_machine
from rallypoint.testing.cluster import JobSpec
from rallypoint.testing.devices.kinds import CPU, GPU, Gpu, kind_of
from rallypoint.testing.handlers.events import Gathered
from rallypoint.testing.handlers.machines import MACHINES
from rallypoint.testing.handlers.session import open_session
from rallypoint.testing.jobs.idle import run_job
from rallypoint.testing.processes.network import why_unavailable

pytestmark = pytest.mark.ci
TESTS = Path(__file__).parents[1]
STAND_IN = """
from rallypoint.testing.devices.kinds import DeviceKind, Gpu
Gpu.select, Gpu.create_group = DeviceKind.select, DeviceKind.create_group
"""


@pytest.fixture
def no_gpu(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


@pytest.fixture
def listed_gpu(no_gpu, monkeypatch):
    """A GPU is listed, but no worker can open it."""
    monkeypatch.setattr(Gpu, "LISTING", "print('GPUs: 1 x Planted, torch 2, NCCL 3')")


@pytest.fixture
def stand_in(listed_gpu, monkeypatch, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(STAND_IN)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)


@pytest.fixture(scope="module")
def gpus():
    try:
        return GPU.find()
    except UnusableError as error:
        pytest.skip(f"not checked: GPU workers: {error}")


@pytest.mark.parametrize("command", [["check", "--only", "torchrun"], ["live", "jobs"]], ids=["check", "live"])
def test_a_command_without_a_gpu_names_the_cause(no_gpu, capsys, command):
    assert main([*command, "--device", "cuda"]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert re.search(r"no GPU can be used \(\w+Error: .+\).*nvidia-smi", line)


@pytest.mark.parametrize(
    "test",
    [
        "stateful/test_rendezvous.py::test_rendezvous[rallypoint-etcd3]",
        "training/survivors/test_training_is_right.py::test_the_training_is_right_or_the_job_says_that_it_is_not",
    ],
    ids=["rendezvous", "keep_workers"],
)
def test_a_property_without_a_gpu_does_not_pass(no_gpu, test):
    command = [sys.executable, "-m", "pytest", str(TESTS / test), "--device", "cuda", "-p", "no:cacheprovider"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode == 1
    assert "no GPU can be used" in ran.stdout
    assert "UnusableError" not in ran.stdout


def test_a_cluster_without_a_gpu_names_the_cause(no_gpu):
    with pytest.raises(UnusableError, match="no GPU can be used"):
        RealCluster(JobSpec("rallypoint-etcd3", 1, 1), device="cuda")


def test_a_driver_that_hangs_is_named(monkeypatch):
    monkeypatch.setattr(Gpu, "LISTING", "import signal; signal.pause()")
    monkeypatch.setattr(Gpu, "LISTING_TIMEOUT_S", 0.1)
    with pytest.raises(UnusableError, match="the GPUs do not answer"):
        GPU.find()


def test_an_unknown_kind_is_refused():
    with pytest.raises(UnusableError, match="choose one of cpu, cuda, npu"):
        kind_of("gpu")


def test_the_summary_says_what_was_shared_and_what_was_not_checked(listed_gpu):
    found = GPU.find()
    assert found.text == "devices: 1 x Planted, torch 2, NCCL 3; the ranks share the GPUs, and NCCL uses its sockets"
    assert "NVLink and RDMA" in found.not_checked
    assert "GPUs" in CPU.find().not_checked
    assert "take turns" not in describe_duration(MACHINES.values(), 1, 5, found, processes=1)


def test_each_worker_is_a_host_of_its_own_on_one_of_the_gpus(monkeypatch):
    selected = []
    monkeypatch.setattr(os, "environ", {"NCCL_SOCKET_IFNAME": "eth0"})
    for name, value in {"init": int, "synchronize": int, "device_count": lambda: 2}.items():
        monkeypatch.setattr(torch.cuda, name, value)
    monkeypatch.setattr(torch.cuda, "set_device", selected.append)
    assert [GPU.select(rank) for rank in range(3)] == ["cuda:0", "cuda:1", "cuda:0"]
    assert selected == [0, 1, 0]
    assert os.environ.items() >= {("NCCL_HOSTID", str(os.getpid())), ("NCCL_SOCKET_IFNAME", "lo")}


def test_a_broken_gpu_ends_the_test_before_any_example(no_gpu):
    examples = []
    with pytest.raises(UnusableError, match=r"GPUs cannot form a plain nccl group.*opening its device.*nvidia-smi"):
        run_machine(EtcdMachine, 1, device="cuda", on_example=examples.append)
    assert examples == []


def test_a_broken_gpu_ends_check_before_its_parts(listed_gpu, capsys):
    assert main(["check", "--only", "torchrun", "--device", "cuda"]) == 2
    assert "the GPUs cannot form a plain nccl group" in capsys.readouterr().err


def test_a_whole_job_on_a_broken_gpu_is_no_violation(no_gpu, etcd_server):
    with pytest.raises(UnusableError, match=r"a worker cannot open its GPU.*nvidia-smi"):
        run_job("rallypoint", etcd_server.get_endpoint(), "broken-gpu", timeout=240, device="cuda", nodes=1)


def gather_on_two_nodes(devices):
    """Return the ranks that a worker has seen."""
    with open_session(EtcdMachine.backend, "", devices.kind, devices.environment) as session:
        state = EtcdMachine(session)
        state.run_begins(nnodes=(2, 2), late_nodes=0, then="complete a round", workers=2)
        state.world_size_agrees()
        rows = state.cluster.history.of(Gathered)[-1].results[0].outcome["rows"][0]
        state.teardown()
    return [rank for _, rank, _ in rows]


def test_workers_share_a_stand_in(stand_in):
    assert time_first_group(GPU.find()) > 0
    assert gather_on_two_nodes(GPU.find()) == [0, 1, 2, 3]


def test_workers_share_the_gpus(gpus):
    assert time_first_group(gpus) > 0
    assert gather_on_two_nodes(gpus) == [0, 1, 2, 3]


@pytest.mark.slow
def test_torchrun_jobs_all_reduce_by_nccl(gpus):
    rows = check_torchrun(gpus, why_unavailable()).rows
    assert [row.detail for row in rows if row.verdict != "holds"] == []
