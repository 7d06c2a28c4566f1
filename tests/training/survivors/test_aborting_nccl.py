"""A worker whose NCCL groups are aborted keeps its process and its committed steps. No GPU is used."""

import faulthandler
import os
import resource
import threading
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from forked_workers import ForkedJob
from nccl_stand_in import ABORT_S, NcclStandIn

from rallypoint.impl.training.rounds import nccl
from rallypoint.model.agent.workers.parking import Fate
from rallypoint.testing.processes.network import isolated
from rallypoint.worker import rounds

pytestmark = pytest.mark.ci
STEPS, FAULT_STEP = 4, 2


class Job(ForkedJob):
    """Its agent learns of the fault only once the survivor has made the file "known"."""

    timeouts = 0

    def _tell(self, fate):
        self.timeouts += fate is Fate.KEEP and self.channels[0].word.has_timed_out
        if fate is not Fate.INTERRUPT or Path("known").exists():
            super()._tell(fate)


def wait_in_commit(device, subgroup):
    Path("known").touch()


def wait_for_two_groups(device, subgroup):
    dist.all_reduce(torch.ones(1), group=subgroup)
    Path("known").touch()


def evaluate(device, subgroup):
    Path("known").touch()
    device.wait_for(lambda: device.aborted)
    time.sleep(3 * ABORT_S)
    Path(f"score-{dist.get_rank()}").touch()
    dist.all_reduce(torch.ones(1))


def fail_on_garbage(device, subgroup):
    dist.all_reduce(index := torch.tensor(0))
    Path("known").touch()
    return ["only"][index.item()]


def run_job(survive, finding="SUCCESS"):
    """Rank 1 dies, and rank 0 calls ``survive``. Return the job, and the step with which its second round began."""

    def train():
        os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "1"  # torchrun does this.
        device, total = NcclStandIn(finding), torch.zeros(1)
        for round in rounds({"total": total}, backend="gloo"):
            with round:
                number, subgroup = os.environ["RALLYPOINT_ROUND"], dist.new_group()
                Path(f"round-{number}-{round.rank}").write_text(str(round.step))
                for step in round.steps(STEPS):
                    if is_faulty := (number, step) == ("1", FAULT_STEP):
                        lose_rank_1(round.rank)
                        device.broken_round = number
                    dist.all_reduce(gradient := torch.tensor([5.0]))
                    if is_faulty:
                        survive(device, subgroup)
                    with round.commit():
                        total += gradient
        assert total.item() == 10 * STEPS
        assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "1", "nothing would watch a later group"

    job = Job(train, 2)
    assert job.run(), Path("log").read_text()
    return job, int(Path("round-2-0").read_text())


def lose_rank_1(rank):
    if rank == 0:
        Path("committed").touch()
        return
    while not Path("committed").exists():
        time.sleep(0.005)
    os._exit(1)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("survive", [wait_in_commit, wait_for_two_groups, evaluate, fail_on_garbage])
@isolated(120)
def test_a_survivor_keeps_its_steps_wherever_the_abort_finds_it(survive):
    assert run_job(survive)[1] == FAULT_STEP, Path("log").read_text()
    assert Path("score-0").exists() == (survive is evaluate)
    assert Path("log").read_text().count("experimental") == 1


@pytest.mark.parametrize("finding", ["COMM_ERROR", "TIMEOUT"])
@isolated(120)
def test_a_survivor_keeps_its_steps_if_the_watchdog_notices_the_fault_before_the_agent(finding):
    job, step = run_job(lambda *_: None, finding)
    assert (step, job.timeouts) == (FAULT_STEP, finding == "TIMEOUT"), Path("log").read_text()


@isolated(120)
def test_a_timeout_ends_a_worker_that_does_not_leave_its_round():
    faulthandler.disable()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    nccl.LEAVE_TIMEOUT_S = 0.1
    assert run_job(lambda *_: threading.Event().wait(), "TIMEOUT")[1] == 0


@isolated(120)
def test_a_vote_that_an_aborted_neighbour_has_filled_with_an_earlier_one_commits_nothing():
    """The survivor gets no error, and both its gradient and its vote are those of the last step."""

    def train():
        total, last, all_reduce = torch.zeros(1), {}, dist.all_reduce

        def reduce_or_repeat(tensor):
            if (os.environ["RALLYPOINT_ROUND"], round.step) == ("1", FAULT_STEP):
                lose_rank_1(round.rank)
                tensor.copy_(last[tensor.dtype])
            else:
                all_reduce(tensor)
                last[tensor.dtype] = tensor.clone()

        dist.all_reduce = reduce_or_repeat
        for round in rounds({"total": total}, backend="gloo"):
            with round:
                for step in round.steps(STEPS):
                    dist.all_reduce(gradient := torch.tensor([10.0**step]))
                    with round.commit():
                        total += gradient
        Path(f"total-{round.rank}").write_text(f"{total.item():.0f}")

    assert ForkedJob(train, 2).run(), Path("log").read_text()
    assert [path.read_text() for path in Path().glob("total-*")] == ["2" * STEPS] * 2


@isolated(120)
def test_no_peer_commits_the_garbage_of_a_subgroup_that_was_aborted_before_the_default_group():
    def train():
        device, total = NcclStandIn("TIMEOUT"), torch.zeros(1)
        for round in rounds({"total": total}, backend="gloo"):
            with round:
                subgroup = dist.new_group()
                for step in round.steps(STEPS):
                    if (os.environ["RALLYPOINT_ROUND"], step) == ("1", FAULT_STEP):
                        (device.spoiled if round.rank else device.stalled).add(subgroup)
                        device.late.add(dist.group.WORLD)
                    dist.all_reduce(gradient := torch.tensor([5.0]), group=subgroup)
                    with round.commit():
                        total += gradient
                    device.spoiled.clear()
        Path(f"total-{round.rank}").write_text(f"{total.item():.0f}")

    assert ForkedJob(train, 2).run(), Path("log").read_text()
    assert [path.read_text() for path in Path().glob("total-*")] == [str(10 * STEPS)] * 2
