"""A problem of a device is reported with its remedy and is never a violation, whereas wrong ranks still are one."""

import os
import time
from contextlib import closing

import pytest
from real_settings import KILLED_NODE

from rallypoint.cli.check.devices import describe_duration
from rallypoint.cli.main import main
from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler
from rallypoint.model.errors import UnusableError
from rallypoint.npu import worker
from rallypoint.npu.pool import RELEASE, TIMEOUT, lease_devices
from rallypoint.npu.worker import DeviceError, Phase
from rallypoint.testing import ClusterError, EtcdMachine, RealCluster, run_machine
from rallypoint.testing.agent.jobs.idle import run_job
from rallypoint.testing.agent.run import replay
from rallypoint.testing.handlers.machine import ROUND
from rallypoint.testing.handlers.machines import MACHINES
from rallypoint.testing.handlers.session import open_session

pytestmark = pytest.mark.ci
START = "RALLYPOINT_EMULATED_START"


@pytest.fixture
def emulated(cann):
    if not cann.emulated:
        pytest.skip("not checked: only an emulated device can be made to fail")
    return cann.environment | {START: "0"}


@pytest.mark.parametrize(
    ("phases", "ending", "is_of_device"),
    [
        ([], RuntimeError("507033"), True),
        ([], "hang", True),
        ([], "die", True),
        ([Phase.WAITING], RuntimeError("no such key"), False),
        ([Phase.WAITING], "hang", False),
        ([Phase.WAITING, Phase.GATHERING], RuntimeError("EJ0001"), True),
        ([Phase.WAITING, Phase.GATHERING], LookupError("no such key"), False),
    ],
)
def test_a_worker_blames_its_device_only_for_what_happens_within_cann(phases, ending, is_of_device):
    def work(begin):
        for phase in phases:
            begin(phase)
        if ending == "hang":
            time.sleep(60)
        elif ending == "die":
            os._exit(1)
        raise ending

    with pytest.raises(RuntimeError, match="rank 3 has") as raised:
        worker._in_fork(work, 3, 2 if ending == "hang" else 60)
    assert isinstance(raised.value, DeviceError) == is_of_device


def test_the_backends_take_turns_unless_there_are_devices_and_processes_for_several():
    def minutes(devices, processes):
        text = describe_duration(MACHINES.values(), 2, 15, devices, processes)
        return int(text.partition("about ")[2].split()[0])

    assert minutes(32, 8) < minutes(16, 8) < minutes(8, 8) == minutes(32, 1)


class HandlerOnSlowDevice(EtcdRendezvousHandler):
    def next_rendezvous(self, timeout=None):
        os.environ |= {START: "60", TIMEOUT: "1"}
        return super().next_rendezvous(timeout)


class HandlerWithoutNetworkForHccl(EtcdRendezvousHandler):
    def next_rendezvous(self, timeout=None):
        os.environ["HCCL_SOCKET_IFNAME"] = "missing"
        return super().next_rendezvous(timeout)


@pytest.mark.slow
def test_a_first_group_that_fails_ends_the_test_before_any_example(emulated):
    examples = []
    environment = emulated | {"HCCL_HOST_SOCKET_PORT_RANGE": "none"}
    with pytest.raises(UnusableError, match=r"plain hccl group.*npu-smi info"):
        run_machine(EtcdMachine, 1, device="npu", environment=environment, on_example=examples.append)
    assert examples == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("handler", "remedy"), [(HandlerOnSlowDevice, TIMEOUT), (HandlerWithoutNetworkForHccl, "npu-smi")]
)
def test_a_device_that_fails_later_ends_the_test_without_shrinking(emulated, handler, remedy):
    machine, examples = type("Mine", (EtcdMachine,), {"handler_class": handler}), []
    with pytest.raises(UnusableError, match=f"work with gloo.*{remedy}"):
        run_machine(machine, 2, device="npu", environment=emulated, on_example=examples.append)
    assert examples == [1]


@pytest.mark.slow
def test_a_group_that_fails_because_of_its_ranks_is_a_violation(emulated, monkeypatch):
    monkeypatch.setenv(TIMEOUT, "3")
    machine = type("Mine", (EtcdMachine,), {"bug": "rank_always_zero"})
    with (
        open_session(EtcdMachine.backend, "", "npu", emulated | {TIMEOUT: "3"}, max_nodes=2) as session,
        closing(machine(session)) as state,
    ):
        state.run_begins((2, 2), 0, 0)
        state.run.checker.stop_checking("RankUnique", "OneAddress", "Model")
        state.node_joins(ROUND)
        assert state.run.checker.violation.invariant == "Group"


@pytest.mark.slow
def test_check_ends_before_its_parts_if_the_devices_are_too_slow(emulated, monkeypatch, capsys):
    monkeypatch.setenv(START, "60")
    monkeypatch.setenv(TIMEOUT, "1")
    assert main(["check", "--only", "stateful", "--device", "npu", "--nproc", "2"]) == 2
    assert TIMEOUT in capsys.readouterr().err


@pytest.mark.slow
def test_a_whole_job_on_a_slow_device_is_no_violation(emulated, etcd_server):
    environment = emulated | {START: "600", TIMEOUT: "1", RELEASE: "0"}
    with pytest.raises(ClusterError, match=TIMEOUT):
        replay(KILLED_NODE, RealCluster(KILLED_NODE.job, device="npu", environment=environment))
    with lease_devices(environment, 1) as leased, pytest.raises(UnusableError, match=TIMEOUT):
        run_job("rallypoint", etcd_server.get_endpoint(), "slow", timeout=45, device="npu", environment=leased, nodes=1)
