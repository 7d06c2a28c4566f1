"""Neither a kill nor a worker that outlives its round can spoil or delete the checkpoint that a later start needs."""

import errno
import os
import shutil
import subprocess
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
import torch.distributed as dist
from checkpoint_module import load_module
from samples import slow_except
from stored_data import copy_checkpoints
from warm_starts import WarmJob

from rallypoint.checkpoints import (
    find_checkpoint,
    new_checkpoint,
    newest_checkpoint,
    prepare_trainer,
    roll_back,
    step_of,
)
from rallypoint.impl.agent.workers.startup.rallypoint_hook import SAVING_FUNCTIONS
from rallypoint.testing.processes.network import isolated


class Worker:
    """One rank with its own copy of the module. Nothing in its environment tells it from a worker of another start."""

    def __init__(self, folder, name, rank, size):
        self.folder, self.name, self.rank, self.size = folder, name, rank, size
        with mock.patch.dict(os.environ, RANK=str(rank), WORLD_SIZE=str(size)):
            self.module = load_module()

    def resume(self, broadcasts):
        def broadcast(values):
            if self.rank == 0:
                broadcasts.append(list(values))
            else:
                values[:] = broadcasts.pop(0)

        group = {"is_initialized": lambda: True, "get_rank": lambda: self.rank, "get_world_size": lambda: self.size}
        with mock.patch.multiple(dist, broadcast_object_list=broadcast, **group):
            self.resumed = self.module.find_checkpoint(self.folder)

    def saving(self, step, **options):
        return self.module.new_checkpoint(self.folder, step, **options)

    def save(self, step, text=None, **options):
        with self.saving(step, **options) as checkpoint:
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
    with pytest.raises(RuntimeError, match="deleted during its save"), stale[1].saving(30):
        save(start(tmp_path, "newer"), 30)
    assert latest_parts(tmp_path) == ["newer 30"] * 2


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


def test_a_save_in_a_signal_handler_is_not_spoiled_by_the_save_that_it_interrupts(tmp_path):
    (worker,) = start(tmp_path, "first", size=1)
    with suppress(SystemExit), worker.saving(10) as checkpoint, (checkpoint / "part-0").open("w") as file:
        file.write("half")  # This reaches the disk only when the file is closed.
        worker.save(10, "whole")
        sys.exit()
    assert latest_parts(tmp_path) == ["whole"]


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
    assert stored(tmp_path) == ["start-000001/checkpoint-90", "start-000002/checkpoint-100"]
    save(second, 110)
    assert stored(tmp_path) == ["start-000002/checkpoint-100", "start-000002/checkpoint-110"]


def test_a_folder_without_numbered_starts_resumes(tmp_path):
    for step, ranks in {5: [], 10: [0, 1], 20: [0, 1], 30: [0]}.items():
        (tmp_path / f"checkpoint-{step}").mkdir()
        for rank in ranks:
            (tmp_path / f"checkpoint-{step}/saved-by-{rank}-of-2").touch()
    new = start(tmp_path, "new", size=3)
    assert [worker.resumed for worker in new] == [tmp_path / "checkpoint-20"] * 3
    assert step_of(new[0].resumed) == 20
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
import torch.distributed as dist
from rallypoint.checkpoints import find_checkpoint, new_checkpoint, step_of

dist.init_process_group("gloo")
latest = find_checkpoint("../checkpoints")
with new_checkpoint("../checkpoints", step_of(latest) + 10 if latest else 10) as checkpoint:
    (checkpoint / f"part-{dist.get_rank()}").write_text(str(latest))
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.ci
@isolated(400)
def test_a_second_launch_of_plain_torchrun_resumes_with_another_size():
    for size in (1, 2):
        job = WarmJob("c10d", "1", f"--nproc-per-node={size}").runs(SCRIPT, "A")
        job.ends(A=0)
    assert latest_parts(job.path.with_name("checkpoints")) == ["../checkpoints/start-000001/checkpoint-10"] * 2


def test_an_evaluation_finds_the_newest_checkpoint_and_takes_no_number(tmp_path):
    workers = start(tmp_path, "training")
    save(workers, 10)
    workers[0].save(20)
    before = set(tmp_path.rglob("*"))
    assert newest_checkpoint(str(tmp_path)) == tmp_path / "start-000001" / "checkpoint-10"
    assert set(tmp_path.rglob("*")) == before
    assert newest_checkpoint(tmp_path / "absent") is None


@pytest.mark.parametrize("commit", ["22373ea", "5b6c0fd", "7b3a603", "9281c90b"])
def test_a_stored_folder_resumes_from_its_last_complete_save(commit, tmp_path):
    """Two ranks have saved step 10 once and step 20 twice, and were killed in their save of step 30."""
    new = start(copy_checkpoints(commit, "repeated", tmp_path), "new", size=3)
    assert [parts(worker.resumed) for worker in new] == [["again"] * 2] * 3
    save(new, 60, 70)
    unexplained = [] if commit == "9281c90b" else ["start-000001/checkpoint-30"]  # No record says that it was begun.
    assert stored(tmp_path) == [*unexplained, "start-000002/checkpoint-60", "start-000002/checkpoint-70"]


def test_the_list_in_a_stored_mark_shows_a_damaged_checkpoint(tmp_path):
    damaged = newest_checkpoint(copy_checkpoints("9281c90b", "repeated", tmp_path))
    (damaged / "part-1").write_text("")
    assert latest_parts(tmp_path) == ["first 20"] * 2


def states_during(folder, action):
    """Return what a kill would leave in the folder before and after each call that may change it."""
    states, reading = [], {"fspath", "fstat", "getcwd", "getpid", "listdir", "lstat", "readlink", "scandir", "stat"}

    def look(_frame, event, function):
        is_system_call = event.startswith("c_") and function.__module__ in ("posix", "io", "_io")
        if is_system_call and function.__name__ not in reading:
            state = {path.relative_to(folder): path.is_file() and path.read_bytes() for path in folder.rglob("*")}
            if state not in states:
                states.append(state)

    sys.setprofile(look)
    try:
        action()
    finally:
        sys.setprofile(None)
    return states


def restore(state, folder):
    for path, content in sorted(state.items()):
        if content is False:
            (folder / path).mkdir(parents=True)
        else:
            (folder / path).write_bytes(content)
    return folder


@pytest.mark.ci
@pytest.mark.parametrize("keep", slow_except([1, 2], 1))
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_a_kill_at_any_point_of_a_save_loses_no_checkpoint(order, keep, tmp_path):
    folder, newest = tmp_path / "job", 20
    save(start(folder, "job"), 10, 20)
    workers = start(folder, "job")

    def train():
        for step in (30, 30, 40):
            for rank in order:
                workers[rank].save(step, keep=keep)

    states = states_during(folder, train)
    assert len(states) > 25
    for number, state in enumerate(states):
        left = restore(state, tmp_path / str(number))
        (successor,) = start(left, "successor", size=1)
        assert step_of(successor.resumed) >= newest
        newest = step_of(successor.resumed)
        while checkpoint := newest_checkpoint(left):  # A user may fall back to any older one.
            assert parts(checkpoint) == [f"job {step_of(checkpoint)}"] * 2
            shutil.rmtree(checkpoint)
        successor.save(newest + 10)
        assert parts(newest_checkpoint(left)) == [f"successor {newest + 10}"]
    assert newest == 40


def test_a_save_that_raises_is_not_resumed(tmp_path):
    (worker,) = start(tmp_path, "first", size=1)
    worker.save(10)
    with pytest.raises(OSError, match="full"), worker.saving(20) as checkpoint:  # noqa: PT012
        (checkpoint / "part-0").touch()
        raise OSError("the disk is full")
    assert latest_parts(tmp_path) == ["first 10"]


def test_a_folder_that_cannot_be_read_does_not_start_the_training_anew(tmp_path):
    save(start(tmp_path, "first"), 10)
    with mock.patch("os.listdir", side_effect=PermissionError), pytest.raises(PermissionError):
        find_checkpoint(tmp_path)


def test_files_of_other_programs_are_neither_resumed_nor_deleted(tmp_path, caplog):
    save(start(tmp_path, "first"), 5)
    others = ["checkpoint-500/model", "checkpoint-final/model", "start-000001/checkpoint-10.tar", "start-here.txt"]
    for name in others:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    workers = start(tmp_path, "second")
    assert workers[0].resumed.name == "checkpoint-5"
    assert "checkpoint-500" in caplog.text
    save(workers, 600, 700, 800)
    assert all((tmp_path / name).exists() for name in others)


def test_a_link_to_the_checkpoint_of_another_training_resumes_and_leaves_that_complete(tmp_path):
    original, fork = tmp_path / "original", tmp_path / "fork"
    save(start(original, "original"), 10)
    fork.mkdir()
    (fork / "checkpoint-10").symlink_to(newest_checkpoint(original))
    workers = start(fork, "fork")
    assert parts(workers[0].resumed) == ["original 10"] * 2
    save(workers, 20, 30)
    assert latest_parts(original) == ["original 10"] * 2


def test_a_copy_of_a_start_is_not_deleted(tmp_path):
    workers = start(tmp_path, "first")
    save(workers, 10)
    copy = shutil.copytree(tmp_path / "start-000001", tmp_path / "start-000001.backup")
    save(workers, 20, 30)
    assert parts(copy / "checkpoint-10") == ["first 10"] * 2


def test_a_checkpoint_that_was_marked_by_hand_resumes(tmp_path):
    (tmp_path / "checkpoint-500").mkdir()
    (tmp_path / "checkpoint-500/saved-by-0-of-1").touch()
    assert find_checkpoint(tmp_path) == tmp_path / "checkpoint-500"


def test_without_a_limit_nothing_is_deleted(tmp_path):
    (worker,) = start(tmp_path, "first", size=1)
    for step in range(4):
        worker.save(step, keep=None)
    assert len(stored(tmp_path)) == 4


def test_a_script_that_saves_only_on_rank_0_is_warned(tmp_path, caplog):
    save(start(tmp_path, "all"), 10, 20, 30)
    assert not caplog.text
    save(start(tmp_path, "first")[:1], 40, 50)
    assert "new_checkpoint" in caplog.text


def test_a_wrong_call_says_what_to_do(tmp_path):
    with pytest.raises(RuntimeError, match="call find_checkpoint"), new_checkpoint(tmp_path, 1):
        pass
    with mock.patch.dict(os.environ, WORLD_SIZE="2"), pytest.raises(RuntimeError, match="init_process_group"):
        find_checkpoint(tmp_path)
    find_checkpoint(tmp_path)
    for step, keep in [(-1, 2), (1.5, 2), (None, 2), (1, 0), (1, "2")]:
        with pytest.raises(ValueError, match="whole number"), new_checkpoint(tmp_path, step, keep=keep):
            pass
    with pytest.raises(TypeError, match=r"pass a transformers\.Trainer"):
        prepare_trainer(object())


def test_the_import_loads_no_framework():
    program = "import sys, rallypoint.checkpoints; print({'torch', 'numpy', 'transformers'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "set()\n"


@pytest.mark.parametrize("url", ["s3://bucket/run", Path("gs://bucket/run"), "simplecache::s3://bucket/run"])
def test_a_url_is_refused(url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for function in (find_checkpoint, newest_checkpoint):
        with pytest.raises(ValueError, match="is a URL"):
            function(url)
    assert os.listdir() == []


def test_a_rollback_can_be_undone(tmp_path):
    save(start(tmp_path, "first"), 10, 20)
    roll_back(tmp_path, tmp_path / "start-000001/checkpoint-10")
    assert parts(start(tmp_path, "old")[0].resumed) == latest_parts(tmp_path) == ["first 10"] * 2
    roll_back(tmp_path, *tmp_path.glob("_abandoned/*/checkpoint-20"))
    assert latest_parts(tmp_path) == ["first 20"] * 2


@pytest.mark.parametrize("step", [15, 20])
def test_a_rollback_to_what_is_not_complete_changes_nothing(step, tmp_path):
    workers = start(tmp_path, "first")
    save(workers, 10)
    workers[0].save(20)
    before = set(tmp_path.rglob("*"))
    with pytest.raises(ValueError, match=r"one of: .*checkpoint-10"):
        roll_back(tmp_path, tmp_path / f"start-000001/checkpoint-{step}")
    assert set(tmp_path.rglob("*")) == before


def test_a_script_that_goes_back_by_itself_is_followed_and_loses_no_checkpoint(tmp_path):
    save(start(tmp_path, "first"), 80, 90)
    start(tmp_path, "cut short")[0].save(10)
    assert latest_parts(tmp_path) == ["first 90"] * 2
    save(start(tmp_path, "second"), 10, 20, 30)
    assert latest_parts(tmp_path) == ["second 30"] * 2
    assert sorted(map(step_of, tmp_path.glob("_superseded/*/*"))) == [80, 90]


def test_a_start_makes_room_if_a_failed_save_has_filled_the_volume(tmp_path):
    workers, mkdir = start(tmp_path, "first"), Path.mkdir
    save(workers, 10)
    with suppress(OSError), workers[0].saving(20):
        raise OSError(errno.ENOSPC, "No space left on device")
    workers[0].save(30)
    workers[1].save(40)

    def mkdir_if_there_is_room(path, **options):
        if (tmp_path / "start-000001/checkpoint-20").exists():
            raise OSError(errno.ENOSPC, "No space left on device")
        mkdir(path, **options)

    with mock.patch.object(Path, "mkdir", mkdir_if_there_is_room):
        assert latest_parts(tmp_path) == ["first 10"] * 2
    assert sorted(map(step_of, stored(tmp_path))) == [10, 30]


def test_a_start_that_only_reads_does_not_disturb_a_save(tmp_path):
    workers = start(tmp_path, "job")
    workers[0].save(10)
    assert [find_checkpoint(tmp_path), find_checkpoint(tmp_path)] == [None, None]
    workers[1].save(10)
    assert latest_parts(tmp_path) == ["job 10"] * 2


@pytest.mark.parametrize("size", [1, 2])
def test_a_failed_sync_fails_the_save(size, tmp_path):
    save(workers := start(tmp_path, "first", size), 10)

    def fsync(descriptor):
        if os.readlink(f"/proc/self/fd/{descriptor}").endswith("checkpoint-20/part-0"):
            raise OSError(errno.EIO, "I/O error")

    with mock.patch("os.fsync", fsync), pytest.raises(OSError, match="part-0"):
        save(workers, 20)
    assert latest_parts(tmp_path) == ["first 10"] * size


def test_a_file_system_that_can_neither_rename_nor_sync_keeps_the_limit_and_goes_back(tmp_path):
    unsupported = mock.Mock(side_effect=OSError(errno.ENOSYS, "not implemented"))
    with mock.patch.multiple(os, rename=unsupported, fsync=unsupported):
        save(start(tmp_path, "first"), 10, 20)
        save(start(tmp_path, "second"), 30)
        assert stored(tmp_path) == ["start-000001/checkpoint-20", "start-000002/checkpoint-30"]
        roll_back(tmp_path, tmp_path / "start-000001/checkpoint-20")
        assert latest_parts(tmp_path) == ["first 20"] * 2


def test_the_agent_takes_a_sync_for_a_part_of_the_save(tmp_path):
    (worker,), stacks = start(tmp_path, "first", size=1), []
    fsync = mock.Mock(side_effect=lambda _: stacks.append(traceback.extract_stack()))
    with mock.patch("os.fsync", fsync), worker.saving(10) as checkpoint:
        (checkpoint / "part-0").touch()
    assert {any(frame.name in SAVING_FUNCTIONS for frame in stack) for stack in stacks} == {True}


@pytest.mark.parametrize(
    "command",
    ["ln -s start-000001/checkpoint-10 .", "ln -s start-000001 start-latest", "cp -r start-000001 start-000001.backup"],
)
def test_a_second_name_does_not_replace_a_checkpoint(command, tmp_path):
    save(start(tmp_path, "first"), 10)
    subprocess.run(command.split(), cwd=tmp_path, check=True)
    save(start(tmp_path, "second"), 20)
    assert parts(tmp_path / "start-000001/checkpoint-10") == ["first 10"] * 2


def test_a_script_that_goes_back_loses_no_checkpoint_before_its_first_save(tmp_path):
    (worker,) = start(tmp_path, "first", size=1)
    for step in (10, 20, 30):
        worker.save(step, keep=None)
    start(tmp_path, "cut short")[0].save(20, keep=1)
    assert parts(tmp_path / "start-000001/checkpoint-10") == ["first 10"]


@pytest.mark.parametrize("wrong", [".", "out/start-000001", "out/start-000001/checkpoint-10"])
def test_a_rollback_in_the_wrong_folder_changes_nothing(wrong, tmp_path):
    save(start(tmp_path / "out", "first"), 10, 20)
    before = set(tmp_path.rglob("*"))
    with pytest.raises(ValueError, match="into which the training saves"):
        roll_back(tmp_path / wrong, tmp_path / "out/start-000001/checkpoint-10")
    assert set(tmp_path.rglob("*")) == before


def test_a_rollback_to_broken_links_is_refused(tmp_path):
    save(start(tmp_path / "out", "first"), 10, 20)
    copy, abandoned = tmp_path / "checkpoint-5", tmp_path / "out/_abandoned/000001/checkpoint-5"
    for link in (copy / "model.safetensors", copy / "trainer_state.json", abandoned):
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to("gone")
    for checkpoint in (copy, abandoned):
        with pytest.raises(ValueError, match="not a complete checkpoint"):
            roll_back(tmp_path / "out", checkpoint)
