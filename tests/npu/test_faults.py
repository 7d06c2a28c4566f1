"""Real agents and the real torch_npu on emulated devices. Node B is always the culprit, and node A is healthy."""

import os
import re
import resource
import signal
from functools import partial
from typing import NamedTuple

import pytest
from interpreter import with_torch_npu
from warm_starts import WarmJob

from rallypoint.model.agent.workers import devices
from rallypoint.npu.cann import WATCHDOG_VARIABLES
from rallypoint.npu.pool import LOCKS, RELEASE, VISIBLE
from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.child import wait_until

pytestmark = pytest.mark.usefixtures("emulation")
PATIENCE_S = 300
HANG_TIMEOUT_S = 4
WATCHED = f"hang_timeout={HANG_TIMEOUT_S}"
NODES = {"127.0.0.1": "A", "127.0.0.2": "B", "127.0.0.3": "C"}
SCRIPT = """
NODE, FAILURES = os.environ["JOB_NODE"], int(os.environ["RALLYPOINT_FAILURE_COUNT"])
if FAILURES >= {rounds}:
    say("survived", node=NODE), sys.exit()
import atexit
is_slow = False
atexit.register(lambda: is_slow and time.sleep(20))  # It runs after torch_npu has closed HCCL.
import torch, torch_npu, torch.distributed as dist
from stalling import stall_device

torch.npu.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("hccl")
loss = torch.zeros(1, device="npu")

def train(steps, kernel_s=0):
    for _ in range(steps):
        if kernel_s:
            stall_device(kernel_s)
        dist.all_reduce(loss)
    return float(loss)

for _ in range(30):
    train(1), time.sleep(0.1)
say("trained", failures=FAILURES)
"""
FAILING = """
os.environ["HCCL_EXEC_TIMEOUT"] = "{fault.device_timeout_s}"
if NODE == "B" and os.environ["LOCAL_RANK"] == "0":
    {fault.code}
    train(20)  # The culprit is further ahead than its victims.
dist.all_reduce(loss), time.sleep({fault.pause_s})
train({fault.steps_ahead})
"""
PROGRESSING = """
train(8, kernel_s=1)  # The hosts stand still while their devices work off the queues.
busy_until = time.monotonic() + 8 * RANK
while time.monotonic() < busy_until:  # One rank evaluates while the other waits.
    print(float(loss + 1)), time.sleep(0.1)
for _ in range(8):  # No counter shows when these are complete.
    stall_device(1 - RANK)
    (dist.recv if RANK else dist.send)(loss, 1 - RANK)
train(1)
dist.destroy_process_group()
"""
PIPELINE = """
if NODE == "B":
    stall_device(900)
    dist.send(loss, 0)
else:
    dist.recv(loss, 1), float(loss)
train(1)
"""
TRAINING = """
while not FAILURES:
    train(1), time.sleep(0.1)
dist.destroy_process_group()
"""
PAUSING = """
def fail():
    try:
        dist.all_reduce(torch.empty(1, dtype=torch.float64, device="npu"))  # HCCL cannot add this type.
    except RuntimeError:
        return
    sys.exit("the collective has not failed")

def use_a_group():
    group = dist.new_group()
    for _ in range(20):
        dist.all_reduce(loss, group=group)
    float(loss), dist.destroy_process_group(group)

for _ in range(2):
    train(5), {action}
    for _ in range(10):  # This uses the freed memory again.
        train(1), [str(loss.shape) * size for size in range(50)]
    time.sleep(1.5)
dist.destroy_process_group()
"""
TUNED = "TASK_QUEUE_ENABLE=2 COMBINED_ENABLE=1 MULTI_STREAM_MEMORY_REUSE=2 CPU_AFFINITY_CONF=1 HCCL_EXEC_TIMEOUT=7200"
PAUSES = {
    "without the watchdog": (f"HCCL_ASYNC_ERROR_HANDLING=0 {TUNED}", "None"),
    "after a failed collective": ("", "fail()"),
    "after the end of a group": ("", "use_a_group()"),
    "tuned": (f"{TUNED} HCCL_WHITELIST_DISABLE=1 INF_NAN_MODE_ENABLE=1 PTCOPY_ENABLE=1", "None"),
    "with blocking waits": ("HCCL_BLOCKING_WAIT=1", "None"),
    "with blocking launches": ("ASCEND_LAUNCH_BLOCKING=1 TASK_QUEUE_ENABLE=0", "None"),
    "with a report of desyncs": ("HCCL_DESYNC_DEBUG=1 TORCH_HCCL_ENABLE_MONITORING=1", "None"),
    "with a large recorder": ("TORCH_HCCL_ASYNC_ERROR_HANDLING=0 TORCH_HCCL_TRACE_BUFFER_SIZE=20000", "None"),
    "with a setting of the script": ("", "os.environ.update(HCCL_BLOCKING_WAIT='1'), use_a_group()"),
}
"""The variables of the launch script, and what the script does before each pause."""
PAUSES_IN_CI = ("without the watchdog", "after a failed collective")


class WorkerFault(NamedTuple):
    code: str
    is_named: bool | None
    """It is None if that depends on which rank ends first."""
    conf: str = WATCHED
    device_timeout_s: int = 1836
    steps_ahead: int = 3
    pause_s: int = 0
    """For so long the victims do not ask their devices, so that only the watchdog can notice an error."""


FAULTS = {
    "raises": WorkerFault("raise ValueError('a bad batch')", is_named=True, conf=""),
    "raises as a device does": WorkerFault("raise RuntimeError('out of memory')", is_named=None, conf=""),
    "exits slowly": WorkerFault("is_slow = True; sys.exit(3)", is_named=False, conf="", pause_s=900),
    "stays away": WorkerFault("time.sleep(900)", is_named=True),
    "stalls": WorkerFault("stall_device(900)", is_named=False),
    "stalls until HCCL gives up": WorkerFault("stall_device(900)", is_named=False, conf="", device_timeout_s=5),
    "stays away until HCCL gives up": WorkerFault("time.sleep(900)", True, "hang_timeout=600", device_timeout_s=5),
    "stays away without a recorder": WorkerFault("time.sleep(900)", is_named=False, conf="", device_timeout_s=5),
    "stays away while the queues fill": WorkerFault("time.sleep(900)", is_named=True, steps_ahead=10_000),
    "is killed": WorkerFault("os.kill(os.getpid(), signal.SIGKILL)", is_named=True, conf=""),
}
IN_CI = ("raises", "stays away")


class NpuJob(WarmJob):
    """Each node has two devices of its own, which refuse new groups for CANN's 10 s after a kill."""

    def __init__(self, nodes, *options, conf=""):
        super().__init__(C10D, nodes, *options, conf=f"keep_alive_interval=100,{conf}".rstrip(","))

    def until(self, condition):
        assert wait_until(condition, PATIENCE_S), self.logs()

    def run_on(self, nodes, script, rounds, **settings):
        """After so many rounds with a failure, the workers only say that they have survived."""
        os.environ["RALLYPOINT_EMULATED_NPUS"] = "6"
        os.environ[LOCKS] = str(self.path / "devices")
        for name in RELEASE, *WATCHDOG_VARIABLES:
            del os.environ[name]
        os.environ.update(settings)
        self.starts_cold = bool(settings)  # torch_npu may read them when it is imported.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        self.runs(SCRIPT.format(rounds=rounds) + script, nodes)

    def start(self, node):
        first = 2 * "ABC".index(node)
        super().start(node, prepare=partial(os.environ.update, {VISIBLE: f"{first},{first + 1}"}))

    def named_nodes(self):
        logs = "".join(map(self.log, self.agents))
        return {NODES[host] for host in re.findall(r"a worker (?:hung|failed) on ([\d.]+\d)", logs)}


def check_verdict(job, fault):
    named = job.named_nodes()
    assert named <= {"B"}, f"a healthy node is named\n{job.logs()}"
    assert fault.is_named in (None, bool(named)), job.logs()
    assert ("the cause is unknown" in job.log("A")) != bool(named), job.logs()
    waits_s = re.findall(r"no collective has advanced for ([\d.]+) s", job.log("A") + job.log("B"))
    assert bool(waits_s) == (fault.conf == WATCHED), job.logs()
    assert all(float(seconds) < 5 * HANG_TIMEOUT_S for seconds in waits_s), "the workers were taken for busy"


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.ci if name in IN_CI else pytest.mark.slow) for name in FAULTS]
)
@with_torch_npu
def test_the_culprit_is_named_or_nobody_is(name):
    fault = FAULTS[name]
    job = NpuJob("2", "--max-restarts=0", conf=fault.conf)
    job.run_on("AB", FAILING.format(fault=fault), rounds=1)
    if not fault.conf and "900" in f"{fault.code} {fault.pause_s}":  # Without hang_timeout, a sleeping worker stays.
        job.until(lambda: all("the job has failed" in job.log(node) for node in "AB"))
        for node in "AB":
            job.send_signal(node, signal.SIGTERM)
    job.ends(A=1, B=1)
    assert len(job.said("trained")) == 2, job.logs()
    check_verdict(job, fault)


@pytest.mark.parametrize(
    ("name", "workers"),
    [
        pytest.param("stalls until HCCL gives up", 1, marks=pytest.mark.ci),
        pytest.param("stays away", 2, marks=pytest.mark.slow),
    ],
)
@with_torch_npu
def test_only_a_proven_culprit_loses_its_place_to_a_standby(name, workers):
    fault = FAULTS[name]
    job = NpuJob("2", "--max-restarts=2", f"--nproc-per-node={workers}", conf=fault.conf)
    job.run_on("AB", FAILING.format(fault=fault), rounds=2)
    job.hears("trained")
    job.add_standby("C")
    survivors = {line["node"] for line in job.hears("survived", 2 * workers)}
    assert survivors == {"A", "C" if fault.is_named else "B"}, job.logs()
    assert job.said("trained", failures=1), job.logs()
    check_verdict(job, fault)


@pytest.mark.ci
@with_torch_npu
def test_a_job_that_makes_progress_is_not_ended_as_hung():
    job = NpuJob("2", "--max-restarts=0", conf=WATCHED)
    job.run_on("AB", PROGRESSING, rounds=1)
    job.ends(A=0, B=0)
    assert "hangs are watched from now on" in job.log("A"), job.logs()


@pytest.mark.slow
@with_torch_npu
def test_a_rank_that_waits_in_a_recv_is_not_named():
    job = NpuJob("2", "--max-restarts=0", conf=WATCHED)
    job.run_on("AB", PIPELINE, rounds=1)
    job.ends(A=1, B=1)
    assert not job.named_nodes(), job.logs()
    assert "hccl does not show when a send or a receive is complete" in job.log("A"), job.logs()


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.ci if name in PAUSES_IN_CI else pytest.mark.slow) for name in PAUSES]
)
@with_torch_npu
def test_a_healthy_job_survives_its_pauses(name):
    variables, action = PAUSES[name]
    job = NpuJob("1", "--max-restarts=0", conf="hang_timeout=600")
    settings = dict(word.split("=") for word in variables.split())
    job.run_on("A", PAUSING.format(action=action), rounds=1, **settings)
    job.ends(A=0)
    assert "hangs are watched" in job.log("A"), job.logs()


def kill_a_worker_once():
    """Its successor is a fork, so it starts even sooner than one of ``preload``."""
    job = NpuJob("1", "--max-restarts=1")
    job.run_on("A", TRAINING, rounds=2)
    os.kill(job.hears("trained")[0]["pid"], signal.SIGKILL)
    return job


@pytest.mark.ci
@with_torch_npu
def test_one_kill_costs_one_restart_however_soon_the_next_worker_starts():
    job = kill_a_worker_once()
    job.ends(A=0)
    assert job.said("trained", failures=1), job.logs()


@pytest.mark.slow
@with_torch_npu
def test_without_the_wait_for_devices_one_kill_ends_the_job():
    devices.Limits.npu_recovery_s = 0
    job = kill_a_worker_once()
    job.ends(A=1)
    assert "EJ0001" in job.log("A"), job.logs()
