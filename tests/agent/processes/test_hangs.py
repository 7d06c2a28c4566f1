"""What ``hang_timeout`` takes for a hang, and what it does not."""

import os
import subprocess
import sys
import time

import pytest
from warm_and_hung import check_warm_workers_and_a_hang

from rallypoint.impl.agent.workers.procfs import read_sample
from rallypoint.model.agent.workers import hangs
from rallypoint.model.agent.workers.status import Sample, WorkerStatus, follow
from rallypoint.testing.processes.network import isolated

WAITS = WorkerStatus(collectives={"0": 50}, is_in_collective=True)


@pytest.mark.parametrize(
    ("status", "is_ending", "noticed_after_s"),
    [
        (WAITS, False, 11),
        (WAITS._replace(is_in_collective=False), False, 101),
        (WAITS._replace(collectives={"0": 3}), False, None),
        (WAITS._replace(collectives={}), False, None),
        (WAITS._replace(is_in_collective=False, is_asynchronous=True), False, 101),
        (WAITS._replace(in_long_phase=True), False, None),
        (WAITS, True, None),
        (WorkerStatus(collectives={"0": 50}, recorder=((50, 49),), is_saving=True), False, 101),
    ],
    ids=[
        "a rank waits",
        "nobody waits",
        "start-up",
        "groups destroyed",
        "no recorder",
        "long phase",
        "end",
        "slow storage",
    ],
)
def test_when_workers_that_stand_still_count_as_hung(status, is_ending, noticed_after_s):
    watch, track = hangs.HangWatch(10), None
    for now in range(1001):
        track = follow(track, Sample(status), now)
        watch, _ = hangs.observe(watch, {0: track}, now, is_ending=is_ending)
        if hangs.find_hang(watch, {0: track}, now) is not None:
            break
    assert now == (noticed_after_s or 1000)


def test_a_worker_in_an_uninterruptible_wait_is_busy(tmp_path):
    """The kernel shows the wait for a spawned child as it shows a slow ``fsync``."""
    os.mkfifo(tmp_path / "pipe")
    script = "import os; os.posix_spawnp('true', ['true'], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, 'pipe', 0, 0)])"
    status, deadline = WAITS._replace(is_in_collective=False), time.monotonic() + 60
    with subprocess.Popen([sys.executable, "-c", script], cwd=tmp_path) as worker:
        while not (sample := read_sample(status, worker.pid, [])).awaits_disk and time.monotonic() < deadline:
            time.sleep(0.01)
        (tmp_path / "pipe").write_bytes(b"")
    assert follow(follow(None, sample, 0), sample, 5).posture == "busy"


@pytest.mark.ci
@isolated(300)
def test_warm_workers_train_on_gloo_and_a_hung_rank_is_named():
    check_warm_workers_and_a_hang(lambda: os.environ.update(DEVICE="cpu"))
