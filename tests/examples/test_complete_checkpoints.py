"""A worker that outlives its round can neither spoil nor delete the checkpoint from which a later start resumes."""

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch.distributed as dist

from rallypoint.live.processes.network import isolated

EXAMPLES = Path(__file__).parents[2] / "examples"


class Worker:
    """One rank with its own copy of the module. Nothing in its environment tells it from a worker of another start."""

    def __init__(self, folder, name, rank, size):
        self.folder, self.name, self.rank = folder, name, rank
        with mock.patch.dict(os.environ, RANK=str(rank), WORLD_SIZE=str(size)):
            self.module = runpy.run_path(str(EXAMPLES / "complete_checkpoints.py"))

    def resume(self, broadcasts):
        def broadcast(values):
            if self.rank == 0:
                broadcasts.append(list(values))
            else:
                values[:] = broadcasts.pop(0)

        with mock.patch.object(dist, "broadcast_object_list", broadcast):
            self.resumed = self.module["find_checkpoint"](self.folder)

    def saving(self, step):
        return self.module["new_checkpoint"](self.folder, step)

    def save(self, step, text=None):
        with self.saving(step) as checkpoint:
            (checkpoint / f"part-{self.rank}").write_text(text or f"{self.name} {step}")


def start(folder, name, size=2, after_rank_0=lambda: None):
    workers, broadcasts = [Worker(folder, name, rank, size) for rank in range(size)], []
    workers[0].resume(broadcasts)
    after_rank_0()
    for worker in workers[1:]:
        worker.resume(list(broadcasts))
    return workers


def save(workers, *steps):
    for step in steps:
        for worker in reversed(workers):
            worker.save(step)


def parts(checkpoint):
    return [part.read_text() for part in sorted(checkpoint.glob("part-*"))]


def latest_parts(folder):
    return parts(start(folder, "reader", size=1)[0].resumed)


def stored(folder):
    return sorted(str(checkpoint.relative_to(folder)) for checkpoint in folder.rglob("checkpoint-*"))


@pytest.mark.parametrize("size", [1, 2, 3])
def test_a_late_part_does_not_enter_the_checkpoint_of_a_later_start(size, tmp_path):
    stale = start(tmp_path, "stale")
    save(start(tmp_path, "new", size), 10)
    stale[1].save(10)
    assert latest_parts(tmp_path) == ["new 10"] * size


def test_a_late_mark_does_not_complete_the_checkpoint_of_a_later_start(tmp_path):
    stale = start(tmp_path, "stale")
    save(stale, 10)
    with stale[1].saving(20):
        start(tmp_path, "new")[0].save(20)
    assert latest_parts(tmp_path) == ["stale 10"] * 2


def test_all_ranks_resume_from_one_checkpoint_while_a_stale_worker_completes_another(tmp_path):
    stale = start(tmp_path, "stale")
    save(stale, 10)
    new = start(tmp_path, "new", after_rank_0=lambda: save(stale, 20))
    assert [parts(worker.resumed) for worker in new] == [["stale 10"] * 2] * 2


def test_a_stale_rank_0_does_not_delete_what_a_later_start_loads(tmp_path):
    stale = start(tmp_path, "stale", size=1)
    save(stale, 10)
    new = start(tmp_path, "new")
    save(stale, 20, 30, 40)
    assert parts(new[0].resumed) == ["stale 10"]


def test_a_second_save_of_a_step_does_not_change_what_a_later_start_loads(tmp_path):
    """Trainer saves a step again if SIGTERM comes right after a regular save."""
    stale = start(tmp_path, "stale")
    save(stale, 10)
    new = start(tmp_path, "new")
    stale[0].save(10, "again")
    assert parts(new[0].resumed) == latest_parts(tmp_path) == ["stale 10"] * 2
    stale[1].save(10, "again")
    assert latest_parts(tmp_path) == ["again"] * 2


def test_a_stale_worker_that_starts_late_does_not_undo_progress(tmp_path):
    new = start(tmp_path, "new")
    stale = start(tmp_path, "stale", size=1)
    save(new, 10, 20, 30, 40)
    save(stale, 10, 20, 30)
    assert latest_parts(tmp_path) == ["new 40"] * 2


def test_a_stale_worker_that_is_ahead_does_not_make_rank_0_delete_a_save_in_progress(tmp_path):
    stale = start(tmp_path, "stale", size=1)
    new = start(tmp_path, "new")
    save(stale, 20, 30)
    with new[1].saving(10) as checkpoint:
        new[0].save(10)
        assert parts(checkpoint) == ["new 10"]


def test_two_checkpoints_are_kept_and_those_that_were_cut_short_are_deleted(tmp_path):
    first = start(tmp_path, "first")
    save(first, 80, 90)
    first[0].save(100)
    second = start(tmp_path, "second", size=3)
    save(second, 100)
    assert stored(tmp_path) == [f"start-00000{n}/checkpoint-{step}" for n, step in [(1, 100), (1, 90), (2, 100)]]
    save(second, 110)
    assert stored(tmp_path) == ["start-000002/checkpoint-100", "start-000002/checkpoint-110"]


def test_a_folder_without_numbered_starts_resumes(tmp_path):
    for step, ranks in {5: [], 10: [0, 1], 20: [0, 1], 30: [0]}.items():
        (tmp_path / f"checkpoint-{step}").mkdir()
        for rank in ranks:
            (tmp_path / f"checkpoint-{step}/saved-by-{rank}-of-2").touch()
    new = start(tmp_path, "new", size=3)
    assert [worker.resumed for worker in new] == [tmp_path / "checkpoint-20"] * 3
    assert new[0].module["step_of"](new[0].resumed) == 20
    save(new, 30, 40)
    assert latest_parts(tmp_path) == ["new 40"] * 3
    assert not (tmp_path / "checkpoint-20").exists()
    assert (tmp_path / "checkpoint-5").exists()  # It has no marks, so another program may have written it.


def test_a_script_that_saves_elsewhere_fails_before_anything_is_deleted(tmp_path):
    (worker,) = start(tmp_path, "first", size=1)
    worker.save(10)
    with pytest.raises(RuntimeError, match="has written nothing"), worker.saving(20):
        pass
    assert latest_parts(tmp_path) == ["first 10"]


SCRIPT = """
from pathlib import Path

import torch.distributed as dist
from complete_checkpoints import RANK, find_checkpoint, new_checkpoint, step_of

dist.init_process_group("gloo")
latest = find_checkpoint(Path("checkpoints"))
with new_checkpoint(Path("checkpoints"), step_of(latest) + 10 if latest else 10) as checkpoint:
    (checkpoint / f"part-{RANK}").write_text(str(latest))
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.ci
@isolated(400)
def test_a_second_launch_of_plain_torchrun_resumes_with_another_size(tmp_path):
    shutil.copy(EXAMPLES / "complete_checkpoints.py", tmp_path)
    (tmp_path / "script.py").write_text(SCRIPT)
    for size in (1, 2):
        options = [f"--nproc-per-node={size}", "--master-addr=127.0.0.1", "--master-port=29500"]
        subprocess.check_call([sys.executable, "-m", "torch.distributed.run", *options, "script.py"], cwd=tmp_path)
    assert latest_parts(tmp_path / "checkpoints") == ["checkpoints/start-000001/checkpoint-10"] * 2


def test_an_evaluation_finds_the_newest_checkpoint_without_torchrun_and_takes_no_number(tmp_path):
    for step, marks in ((10, ["0-of-2", "1-of-2"]), (20, ["0-of-2"])):
        (checkpoint := tmp_path / "start-000001" / f"checkpoint-{step}").mkdir(parents=True)
        for mark in marks:
            (checkpoint / f"saved-by-{mark}").touch()
    with mock.patch.dict(os.environ, clear=True):
        module = runpy.run_path(str(EXAMPLES / "complete_checkpoints.py"))
    assert module["newest_checkpoint"](tmp_path) == tmp_path / "start-000001" / "checkpoint-10"
    with pytest.raises(RuntimeError, match="torchrun"):
        module["find_checkpoint"](tmp_path)
    assert [start.name for start in tmp_path.iterdir()] == ["start-000001"]
