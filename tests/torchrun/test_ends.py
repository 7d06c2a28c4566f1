"""How a job ends, by real torchrun agents: what the end of one means to the others (docs/guides/troubleshooting.md)."""

import os
import signal

import pytest
from whole_jobs import Job

from rallypoint.live.processes.network import isolated

OURS = ["rallypoint", "rallypoint-etcd3"]


def hang_in_collectives():
    os.environ["JOB_COLLECTIVES_HANG"] = "1"


@pytest.mark.ci
@pytest.mark.parametrize("backend", [*OURS, "rallypoint-etcd-v2"])
@isolated(300)
def test_who_gives_up_may_come_back_and_who_comes_after_the_success_is_not_needed(backend):
    job = Job(backend, "2")
    job.start("A", conf="timeout=4")
    job.ends(A=1)
    assert "rendezvous timed out after 4 s" in job.log("A")
    job.started(["A2", "B"]).finishes(["A2", "B"])
    job.start("C")
    job.ends(C=0)
    assert "the job has succeeded; this node is not needed" in job.log("C")


@pytest.mark.slow
@pytest.mark.parametrize("backend", [*OURS, "rallypoint-etcd-v2"])
@isolated(300)
def test_all_end_when_one_node_has_failed_for_good(backend):
    """B's worker would hang for ever."""
    job = Job(backend, "2").started("AB", prepare=hang_in_collectives)
    os.kill(*job.running_workers("A"), signal.SIGKILL)
    job.ends(A=1, B=1)
    assert "--max-restarts is exhausted" in job.log("B")


@pytest.mark.slow
@pytest.mark.parametrize("backend", OURS)
@isolated(300)
def test_a_surplus_node_that_gives_up_does_not_end_the_others(backend):
    job = Job(backend, "1", "--max-restarts=1").started("A")
    job.add_standby("B")
    job.send_signal("B", signal.SIGTERM)
    job.ends(B=1)
    job.touch("fail-A")
    job.trains("A", restarts=1).finishes("A", failures=1)
