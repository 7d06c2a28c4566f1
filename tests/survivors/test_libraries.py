"""Nothing that a library keeps of one round reaches into the next."""

import gc
import os
import signal
import sys
import weakref
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from composed_training import note
from forked_workers import ForkedJob
from frameworks import FRAMEWORKS, needs_frameworks
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from rallypoint.live.processes.network import isolated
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
