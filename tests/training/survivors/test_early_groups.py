"""A script may create a process group before ``rounds``, as it does when it parses Trainer's arguments."""

import os

import pytest
from surviving_jobs import KILL_NODE, KILL_WORKER, SurvivingJob

from rallypoint.testing.processes.network import isolated

CREATE = "dist.init_process_group('gloo')"
NOT_KEPT = "the workers are not kept"


def start_job(before, nodes="2"):
    job = SurvivingJob("rallypoint-etcd3", nodes, before=before)
    for node in (first := "AB"[: int(nodes[0])]):
        job.start(node)
    job.trains(first)
    return job


@pytest.mark.ci
@isolated(400)
def test_a_discarded_state_costs_only_one_restart():
    """The workers start anew within a round, and so create their group a second time."""
    job = start_job(CREATE)
    began = job.goes_on("AB", lambda: job.order("A", "step", "round.discard_state('the loss has jumped')"))
    assert [(line["step"], line["round"], line["failures"]) for line in began] == [(0, 2, 1)] * 2
    assert "the loss has jumped" in job.log("A")
    job.finishes("AB", repeats=float("inf"))


@pytest.mark.slow
@pytest.mark.parametrize("does_rank_0_serve_store", ["0", "1"])
@isolated(400)
def test_the_state_passes_to_a_standby_and_to_a_restarted_worker(does_rank_0_serve_store):
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = does_rank_0_serve_store
    job = start_job(CREATE)
    job.start("C")
    job.says("C", "rallypoint: waiting")
    job.goes_on("BC", lambda: job.order("A", "step", KILL_NODE))
    job.goes_on("BC", lambda: job.order("B", "step", KILL_WORKER))
    job.finishes("BC")


@pytest.mark.slow
@pytest.mark.parametrize("use", ["dist.barrier()", "dist.new_group()"])
@isolated(400)
def test_a_script_that_uses_its_group_before_rounds_says_so_and_goes_back(use):
    job = start_job(f"{CREATE}; {use}")
    assert NOT_KEPT in job.logs()
    began = job.goes_on("AB", lambda: job.order("A", "step", KILL_WORKER))
    assert [(line["step"], line["round"]) for line in began] == [(0, 2)] * 2
    job.finishes("AB", repeats=float("inf"))


@pytest.mark.slow
@isolated(400)
def test_a_single_worker_does_not_leave_a_second_one_waiting_in_a_barrier():
    job = start_job(f"{CREATE}; dist.get_world_size() > 1 and dist.barrier()", "1:2")
    assert NOT_KEPT in job.logs()
    job.goes_on("AB", lambda: job.start("B"))
    job.finishes("AB", repeats=float("inf"))
