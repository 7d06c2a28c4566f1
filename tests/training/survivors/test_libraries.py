"""Nothing that a library keeps of one round reaches into the next."""

import gc
import os
import signal
import sys
import weakref
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from composed_training import note
from forked_workers import ForkedJob, ask_for
from frameworks import FRAMEWORKS, needs_frameworks
from resized_job import ResizedJob
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated
from rallypoint.worker import rounds

pytestmark = pytest.mark.ci


@isolated(240)
def run_in_two_rounds(folder, work):
    """Return what ``work`` has returned in the workers. The one that is kept has another rank in the second round."""

    def worker():
        os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
        for round in rounds(backend="gloo"):
            with round:
                note("results", work(round))
                torch.distributed.barrier()
                if (round.rank, os.environ["RALLYPOINT_ROUND"]) == (0, "1"):
                    os.kill(os.getpid(), signal.SIGKILL)

    os.chdir(folder)
    assert ForkedJob(worker, 2, rotates_ranks=True).run(), Path("log").read_text()
    return Path("results").read_text().split()


@needs_frameworks
def test_an_accelerator_has_the_rank_of_its_round(tmp_path):
    def work(round):
        sys.path.append(str(FRAMEWORKS))
        from accelerate import Accelerator

        return Accelerator(cpu=True).process_index == round.rank

    assert run_in_two_rounds(tmp_path, work) == ["True"] * 4


@needs_frameworks
@isolated(240)
def test_accelerate_reduces_the_gradients_in_a_job_that_shrinks_to_one_worker_and_grows(tmp_path):
    sys.path.append(str(FRAMEWORKS))
    from accelerate import Accelerator

    def worker():
        model = torch.nn.Linear(1, 1, bias=False)
        for round in rounds({"model": model}, backend="gloo", timeout=timedelta(seconds=60)):
            with round:
                accelerator = Accelerator(cpu=True)
                parallel = accelerator.prepare(model)
                share = torch.tensor([[1.0], [3.0]])[accelerator.process_index :: accelerator.num_processes]
                for step in round.steps(3):
                    if (step, round.rank) == (1, 1):
                        os.kill(os.getpid(), signal.SIGKILL)
                    if round.world_size == 1:
                        ask_for("join")
                        assert wait_until(lambda agent=round._loop.agent: agent.is_asked_to_leave, 60)
                    parallel(share).mean().backward()
                    with round.commit():
                        note("results", model.weight.grad.item())
                        model.weight.detach().sub_(model.weight.grad)
                        model.zero_grad()

    os.chdir(tmp_path)
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    assert ResizedJob(worker, 2).run(), Path("log").read_text()
    assert Path("results").read_text().split() == ["2.0"] * 5


def test_the_last_sharded_model_is_gone_when_the_next_one_is_built(tmp_path):
    shards = []

    def work(round):
        gc.disable()
        alive = sum(shard() is not None for shard in shards)
        model = fully_shard(torch.nn.Linear(4, 4), mesh=init_device_mesh("cpu", (round.world_size,)))
        model(torch.ones(4)).sum().backward()
        shards.extend(map(weakref.ref, model.parameters()))
        return alive

    assert run_in_two_rounds(tmp_path, work) == ["0"] * 4


@pytest.mark.slow
def test_a_save_in_a_process_works_in_each_round(tmp_path):
    def work(_):
        folder, kind = Path(os.environ["RALLYPOINT_ROUND"]), AsyncCheckpointerType.PROCESS
        dcp.async_save({"weights": torch.ones(1)}, checkpoint_id=folder, async_checkpointer_type=kind).result(100)
        return (folder / ".metadata").exists()

    assert run_in_two_rounds(tmp_path, work) == ["True"] * 4
