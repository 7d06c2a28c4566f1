"""The pool gives each job devices of its own, also across processes."""

import os
import signal
import subprocess
import sys

import pytest

from rallypoint.model.errors import UnusableError
from rallypoint.npu import cann, pool
from rallypoint.npu.pool import LOCKS, TIMEOUT, VISIBLE, lease_devices

HOLDER = """
import os, signal
from rallypoint.npu.pool import VISIBLE, lease_devices
with lease_devices(os.environ, 3) as job:
    print(job[VISIBLE], flush=True)
    signal.pause()
"""


@pytest.fixture
def environment(tmp_path):
    return {VISIBLE: "2,3,5,7", LOCKS: str(tmp_path / "locks")}


def fake_driver(count, folder, monkeypatch):
    monkeypatch.setattr(cann, "DRIVER", folder)
    monkeypatch.setattr(cann, "find_torch_npu", lambda: folder / "torch_npu")
    monkeypatch.setattr(cann, "_ask_driver", lambda _: (count, "Ascend910B4"))
    monkeypatch.setenv(LOCKS, str(folder))
    monkeypatch.delenv(VISIBLE, raising=False)


def test_jobs_get_different_devices_and_ports(environment):
    with lease_devices(environment, 2) as first, lease_devices(environment, 2) as second:
        assert (first[VISIBLE], second[VISIBLE]) == ("2,3", "5,7")
        assert first["HCCL_HOST_SOCKET_PORT_RANGE"] == "61032-61047,61048-61063"
        assert second["HCCL_HOST_SOCKET_PORT_RANGE"] == "61080-61095,61112-61127"
        assert second["HCCL_NPU_SOCKET_PORT_RANGE"] == "63080-63095,63112-63127"
    with lease_devices(environment, 4, wait_s=0) as third:
        assert third[VISIBLE] == "2,3,5,7"


def test_a_job_waits_for_another_process_until_that_is_killed(environment):
    with subprocess.Popen([sys.executable, "-c", HOLDER], env=environment, stdout=subprocess.PIPE, text=True) as holder:
        try:
            assert holder.stdout.readline() == "2,3,5\n"
            with pytest.raises(UnusableError, match="no 2 free NPUs"), lease_devices(environment, 2, wait_s=0):
                pass
            with lease_devices(environment, 1, wait_s=0) as job:
                assert job[VISIBLE] == "7"
        finally:
            holder.kill()
        with lease_devices(environment, 4, wait_s=60) as job:
            assert job[VISIBLE] == "2,3,5,7"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_fork_does_not_prolong_a_lease(environment):
    with lease_devices(environment, 4):
        if (pid := os.fork()) == 0:
            signal.pause()
    try:
        with lease_devices(environment, 4, wait_s=0) as job:
            assert job[VISIBLE] == "2,3,5,7"
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def test_a_job_uses_loopback_and_the_ports_that_the_user_has_chosen(environment):
    own = {"HCCL_IF_IP": "192.0.2.1", "HCCL_SOCKET_IFNAME": "eth7", "HCCL_NPU_SOCKET_PORT_RANGE": "auto"}
    with lease_devices(environment | own, 1) as job:
        assert [job.get(name) for name in own] == ["127.0.0.1", "lo", "auto"]


def test_a_job_that_can_never_fit_is_refused_at_once(environment):
    with pytest.raises(UnusableError, match="4 NPUs where 5 are needed"), lease_devices(environment, 5):
        pass


def test_a_folder_that_cannot_hold_locks_is_named(environment):
    with pytest.raises(UnusableError, match=LOCKS), lease_devices(environment | {LOCKS: __file__}, 1):
        pass


@pytest.mark.parametrize(
    ("variable", "text"),
    [
        *((VISIBLE, text) for text in ("", "1, 2", "3,1", "1,1", "0-3", "all")),
        *((TIMEOUT, text) for text in ("soon", "0", "nan", "inf")),
    ],
)
def test_a_bad_variable_is_named(variable, text, monkeypatch):
    monkeypatch.setenv(variable, text)
    with pytest.raises(UnusableError, match=variable):
        cann.find_cann()


@pytest.mark.parametrize(
    ("visible", "count", "asked", "expected"),
    [(None, 8, None, "0,1,2,3,4,5,6,7"), (None, 1, None, "0"), ("4,5,6", 3, 2, "4,5"), ("1,3,8", 2, None, "1,3")],
)
def test_the_pool_is_the_visible_devices_of_a_real_machine(visible, count, asked, expected, tmp_path, monkeypatch):
    fake_driver(count, tmp_path, monkeypatch)
    monkeypatch.setenv(TIMEOUT, "300")
    if visible:
        monkeypatch.setenv(VISIBLE, visible)
    found = cann.find_cann(asked)
    assert (found.environment[VISIBLE], found.environment["HCCL_CONNECT_TIMEOUT"]) == (expected, "300")
    assert found.devices == pool.pool_size(found.environment)
    with pytest.raises(UnusableError, match=f"{count} NPUs where 9 are needed"):
        cann.find_cann(9)


@pytest.mark.parametrize(("user", "expected"), [(0, "0"), (1000, "0,1,2")])
def test_on_a_real_machine_only_root_runs_jobs_side_by_side(user, expected, tmp_path, monkeypatch):
    fake_driver(3, tmp_path, monkeypatch)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    with lease_devices(cann.find_cann().environment, 1) as job:
        assert job[VISIBLE] == expected


@pytest.mark.parametrize("version", ["2.9.0rc1", "2.9.0.dev20260101", "2.9.0+git1a2b3c4", "2.9.0.post2+gitab", "2.9"])
def test_any_build_of_a_release_is_that_release(version):
    assert cann.release_of(version) == "2.9.0"
