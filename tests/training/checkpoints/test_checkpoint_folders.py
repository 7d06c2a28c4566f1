"""People copy, damage, protect and share a folder of checkpoints. None of that lets a good checkpoint be deleted."""

import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from stored_data import copy_checkpoints
from test_complete_checkpoints import latest_parts, parts, save, start, stored

from benchmarks.checkpoint_operations import count_operations
from rallypoint.checkpoints import find_checkpoint, new_checkpoint, newest_checkpoint, roll_back, step_of
from rallypoint.impl.training.checkpoints import files, publishing
from rallypoint.impl.training.checkpoints.owner import Owner

NOBODY = 65534


def copy_without_empty_files(source, target):
    shutil.copytree(source, target)
    for file in target.rglob("*"):
        if file.is_file() and not file.stat().st_size:
            file.unlink()
    return target


def follow_advice(log):
    subprocess.run(re.search(r"\(cd .*\)", log)[0], shell=True, check=True)


def test_a_copy_without_empty_files_resumes(tmp_path):
    save(start(tmp_path / "job", "first"), 10, 20)
    assert latest_parts(copy_without_empty_files(tmp_path / "job", tmp_path / "copy")) == ["first 20"] * 2


def test_a_partial_copy_does_not_let_an_old_rollback_abandon_new_checkpoints(tmp_path):
    save(start(tmp_path, "first"), 10, 20)
    start(tmp_path, "second")
    roll_back(tmp_path, tmp_path / "start-000001/checkpoint-10")
    for path in [*tmp_path.glob("start-00000[23]"), *tmp_path.glob("_starts/[no]*")]:
        (shutil.rmtree if path.is_dir() else os.unlink)(path)
    save(start(tmp_path, "third"), 20, 30)
    assert latest_parts(tmp_path) == ["third 30"] * 2


def test_a_save_that_copies_the_checkpoint_before_it_gets_a_list_of_its_own(tmp_path):
    (worker,) = start(tmp_path, "first", size=1)
    worker.save(10, "a long text")
    before = newest_checkpoint(tmp_path)
    with worker.saving(20) as checkpoint:
        shutil.copytree(before, checkpoint, dirs_exist_ok=True)
        (checkpoint / "part-0").write_text("short")
    assert latest_parts(tmp_path) == ["short"]


@pytest.mark.parametrize("remedy", ["copy again", "accept"])
def test_checkpoints_that_have_lost_their_marks_do_not_let_the_training_start_at_step_0(remedy, tmp_path):
    copy_checkpoints("5b6c0fd", "step-100", tmp_path / "job")
    copy = copy_without_empty_files(tmp_path / "job", tmp_path / "a copy")
    with pytest.raises(RuntimeError, match=r"cannot resume from .*checkpoint-100") as refusal:
        start(copy, "second")
    if remedy == "accept":
        follow_advice(str(refusal.value))
    else:
        shutil.copytree(tmp_path / "job", copy, dirs_exist_ok=True)
    assert latest_parts(copy) == ["first 100"] * 2


def test_a_first_save_that_was_cut_short_is_only_a_warning(tmp_path, caplog):
    start(tmp_path, "first")[0].save(10)
    assert start(tmp_path, "second")[0].resumed is None
    assert "its save was cut short" in caplog.text


def test_saves_that_only_rank_0_has_entered_outlast_later_launches_and_can_be_accepted(tmp_path, caplog):
    save(start(tmp_path, "first")[:1], 30)
    save(start(tmp_path, "second"), 10, 20)
    with pytest.raises(KeyboardInterrupt), start(tmp_path, "third")[0].saving(30):
        raise KeyboardInterrupt
    caplog.clear()
    assert latest_parts(tmp_path) == ["second 20"] * 2
    follow_advice(caplog.text)
    assert latest_parts(tmp_path) == ["first 30"]


def fail_after_writing(worker, step, text):
    with pytest.raises(ConnectionError), worker.saving(step) as checkpoint:  # noqa: PT012
        (checkpoint / "part-0").write_text(text)
        raise ConnectionError


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_whole_model_outlasts_smaller_attempts_at_its_step(has_failed, tmp_path):
    worker = start(tmp_path, "first")[0]
    fail_after_writing(worker, 30, "the whole model") if has_failed else worker.save(30, "the whole model")
    for _ in range(3):
        fail_after_writing(start(tmp_path, "later")[0], 30, "half")
        start(tmp_path, "later")[1].save(30, "a seed")
    start(tmp_path, "evaluation")
    assert parts(tmp_path / "start-000001/checkpoint-30") == ["the whole model"]
    assert len(stored(tmp_path)) <= 3


def test_an_evaluation_deletes_neither_of_two_attempts_at_a_step(tmp_path):
    start(tmp_path, "first")[0].save(30, "model")
    start(tmp_path, "second")[0].save(30, "a larger shard")
    start(tmp_path, "evaluation")
    assert len(stored(tmp_path)) == 2


@pytest.mark.parametrize(("free_bytes", "steps"), [(3, [10, 20, 50]), (10, [10, 20, 50]), (1000, [10, 20, 30, 40, 50])])
def test_torn_saves_give_way_only_if_they_leave_no_room_for_the_next(free_bytes, steps, tmp_path):
    save(workers := start(tmp_path, "first"), 10)
    workers[0].save(20)
    fail_after_writing(workers[0], 30, "half")
    workers[1].save(40, "seed")  # Rank 0 is killed in this one.
    with mock.patch.object(shutil, "disk_usage", return_value=mock.Mock(total=2000, free=free_bytes)):
        start(tmp_path, "second")[0].save(50)
    assert sorted(map(step_of, stored(tmp_path))) == steps


def test_no_warning_advises_to_accept_a_save_that_a_rollback_would_then_delete(tmp_path, caplog):
    save(workers := start(tmp_path, "first"), 10)
    workers[0].save(90)
    roll_back(tmp_path, tmp_path / "start-000001/checkpoint-10")
    caplog.clear()
    start(tmp_path, "second")
    assert "checkpoint-90" not in caplog.text


def test_a_start_at_step_0_names_a_failed_save(tmp_path, caplog):
    fail_after_writing(start(tmp_path, "first", size=1)[0], 10, "model")
    assert start(tmp_path, "second", size=1)[0].resumed is None
    assert "checkpoint-10, because its save has failed" in caplog.text


def test_a_checkpoint_that_a_restart_would_pass_over_replaces_no_incomplete_save(tmp_path):
    save(workers := start(tmp_path, "first"), 10)
    workers[0].save(20)
    save(workers, 30)
    (newest_checkpoint(tmp_path) / "part-1").unlink()
    start(tmp_path, "second")[0].save(15)
    assert parts(tmp_path / "start-000001/checkpoint-20") == ["first 20"]


@pytest.mark.parametrize("record", ["discarded", "begun"])
def test_no_record_outranks_a_complete_checkpoint(record, tmp_path):
    save(start(tmp_path, "first"), 10)
    (tmp_path / f"_starts/{record}-start-000001-10").touch()
    save(start(tmp_path, "second"), 20)
    assert parts(tmp_path / "start-000001/checkpoint-10") == ["first 10"] * 2


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 0, 2)])
@pytest.mark.parametrize("damage", [Path.unlink, lambda file: os.truncate(file, 1)], ids=["missing", "truncated"])
def test_damage_to_the_part_of_any_rank_shows(order, damage, tmp_path, caplog):
    workers = start(tmp_path, "first", size=3)
    save([workers[rank] for rank in order], 10, 20)
    damage(tmp_path / "start-000001/checkpoint-20/part-2")
    assert latest_parts(tmp_path) == ["first 10"] * 3
    assert "part-2" in caplog.text
    with pytest.raises(ValueError, match="not a complete checkpoint"):
        roll_back(tmp_path, tmp_path / "start-000001/checkpoint-20")
    follow_advice(caplog.text)
    assert newest_checkpoint(tmp_path).name == "checkpoint-20"


def list_steps(folder):
    return sorted(map(step_of, stored(folder)))


@pytest.mark.parametrize("keep", [1, 2])
def test_damaged_checkpoints_count_towards_the_limit_but_never_replace_the_last_whole_one(keep, tmp_path):
    save(workers := start(tmp_path, "first"), 10)
    for step in (20, 30, 40, 50):
        for worker in workers:
            worker.save(step, keep=keep)
        (tmp_path / f"start-000001/checkpoint-{step}/part-1").unlink()
    assert list_steps(tmp_path) == [10, *[30, 40, 50][-keep - 1 :]]
    assert parts(newest_checkpoint(tmp_path)) == ["first 10"] * 2
    for worker in reversed(workers):
        worker.save(60, keep=keep)
    assert list_steps(tmp_path) == [50, 60][-keep:]


def test_without_a_whole_checkpoint_the_newest_completed_one_is_used_with_a_warning(tmp_path, caplog):
    save(workers := start(tmp_path, "first"), 10, 20)
    workers[0].save(30)
    for part in list(tmp_path.rglob("part-1")):
        part.rename(part.with_suffix(".gz"))
    assert latest_parts(tmp_path) == ["first 20"] * 2
    assert "part-1 is missing" in caplog.text
    roll_back(tmp_path, tmp_path / "start-000001/checkpoint-10")
    assert latest_parts(tmp_path) == ["first 10"] * 2


@pytest.mark.parametrize(("text", "step"), [('{"rate": 1}', 20), ('{"rate": 1', 10), ("", 10), ("1", 10)])
def test_a_shorter_json_file_is_damage_only_if_it_was_cut(text, step, tmp_path):
    save([worker := start(tmp_path, "first", size=1)[0]], 10)
    with worker.saving(20) as checkpoint:
        (checkpoint / "config.json").write_text('{"rate": 1000}')
    (checkpoint / "config.json").write_text(text)
    assert step_of(newest_checkpoint(tmp_path)) == step


def test_the_loss_of_a_slow_ranks_part_shows_although_its_name_has_the_step(tmp_path):
    workers = start(tmp_path, "first")
    for step in (10, 20):
        for worker in workers:
            with worker.saving(step) as checkpoint:
                (checkpoint / f"part-{worker.rank}-at-{step}").write_text("state")
    (checkpoint / "part-1-at-20").unlink()
    assert step_of(newest_checkpoint(tmp_path)) == 10


EDITS = {
    "compressed": lambda file: file.rename(file.with_suffix(".gz")),
    "converted": lambda file: file.rename(file.with_suffix(".safetensors")),
    "removed": Path.unlink,
    "shortened": lambda file: os.truncate(file, 3),
}


def save_files(workers, step, names, **options):
    for worker in reversed(workers):
        with worker.saving(step, **options) as checkpoint:
            for name in names:
                (checkpoint / name.format(rank=worker.rank)).write_text("the state")
    return checkpoint


@pytest.mark.parametrize("edit", EDITS)
def test_a_script_that_edits_each_checkpoint_does_not_go_back_to_one_without_a_list(edit, tmp_path, caplog):
    EDITS[edit](copy_checkpoints("5b6c0fd", "one-rank", tmp_path) / "start-000001/checkpoint-10/optimizer")
    workers = start(tmp_path, "any", size=1)
    for step in 20, 30:
        EDITS[edit](checkpoint := save_files(workers, step, ["model", "optimizer"], keep=9) / "optimizer")
    assert newest_checkpoint(tmp_path) == checkpoint.parent
    assert "optimizer" in caplog.text
    roll_back(tmp_path, edited := checkpoint.parent.with_name("checkpoint-20"))
    assert newest_checkpoint(tmp_path) == edited
    (edited / "model").unlink()
    assert step_of(newest_checkpoint(tmp_path)) == 10


@pytest.mark.parametrize("has_list", [False, True])
@pytest.mark.parametrize("is_first_compressed", [False, True])
def test_compression_costs_no_step_and_hides_no_loss(has_list, is_first_compressed, tmp_path):
    if has_list:
        first = save_files(start(tmp_path, "first"), 10, ["part-{rank}"])
    else:
        first = copy_checkpoints("5b6c0fd", "step-10", tmp_path) / "start-000001/checkpoint-10"
    second = save_files(start(tmp_path, "second"), 20, ["part-{rank}"])
    for part in [*second.glob("part-*"), *(first.glob("part-*") if is_first_compressed else ())]:
        EDITS["compressed"](part)
    assert newest_checkpoint(tmp_path) == second
    (second / "part-1.gz").unlink()
    assert newest_checkpoint(tmp_path) == first


@pytest.mark.parametrize(
    ("size", "names", "damage"),
    [
        (2, ["state", "shard-{rank}-af"], "removed"),
        (2, ["state", "shard-{rank}-c", "average"], "shortened"),
        (1, ["state", "shard-{rank}-c", "average"], "removed"),
    ],
)
def test_damage_shows_in_a_file_whose_name_is_new(size, names, damage, tmp_path):
    first = save_files(workers := start(tmp_path, "first", size=size), 10, ["state", "shard-{rank}-c"])
    EDITS[damage](save_files(workers, 20, names) / names[-1].format(rank=0))
    assert newest_checkpoint(tmp_path) == first


def test_a_temporary_file_of_a_fast_rank_in_each_save_costs_neither_steps_nor_space(tmp_path):
    save(workers := start(tmp_path, "first"), 10)
    for step in (20, 30, 40, 50):
        workers[0].save(step)
        (export := tmp_path / f"start-000001/checkpoint-{step}/export").write_text("weights")
        workers[1].save(step)
        export.unlink()
        assert newest_checkpoint(tmp_path) == export.parent
    assert list_steps(tmp_path) == [30, 40, 50]
    (export.parent / "part-1").unlink()
    assert step_of(newest_checkpoint(tmp_path)) == 40


def test_a_temporary_file_that_a_kill_has_left_does_not_hold_the_training_back(tmp_path):
    workers = start(tmp_path, "first")
    for step in (10, 20):
        workers[0].save(step)
        (export := tmp_path / f"start-000001/checkpoint-{step}/export.tmp").write_text("weights")
        workers[1].save(step)
    export.rename(export.with_suffix(".onnx"))
    assert newest_checkpoint(tmp_path) == export.parent


def test_accepting_the_changes_of_a_callback_lists_no_file_that_was_added(tmp_path):
    workers = start(tmp_path, "first", size=1)
    checkpoint = [save_files(workers, step, ["model", "optimizer"]) for step in (10, 20)][-1]
    (checkpoint / "optimizer").rename(upload := checkpoint / "upload")
    publishing.accept_changes(Owner(tmp_path, 1), checkpoint)
    upload.unlink()
    assert newest_checkpoint(tmp_path) == checkpoint
    (checkpoint / "model").unlink()
    assert step_of(newest_checkpoint(tmp_path)) == 10


def test_a_file_that_was_added_or_has_grown_is_no_damage(tmp_path):
    save(start(tmp_path, "first"), 10)
    (newest_checkpoint(tmp_path) / "notes.txt").write_text("a good one")
    (newest_checkpoint(tmp_path) / "part-1").write_text("first 10, and more")
    assert newest_checkpoint(tmp_path).name == "checkpoint-10"


@pytest.mark.parametrize("place", ["checkpoint-10.tar", "run/start-000001/checkpoint-10", "old/checkpoint-10"])
def test_a_start_at_step_0_names_what_looks_like_a_checkpoint(place, tmp_path, caplog):
    (tmp_path / place).mkdir(parents=True)
    assert find_checkpoint(tmp_path) is None
    assert place in caplog.text


@pytest.mark.parametrize("linked", ["start-000001", "*"])
def test_nothing_is_deleted_through_a_link(linked, tmp_path):
    original, fork = tmp_path / "original", tmp_path / "fork"
    save(workers := start(original, "original"), 10, 20)
    workers[0].save(30)
    fork.mkdir()
    for path in original.glob(linked):
        (fork / path.name).symlink_to(path)
    before = set(original.rglob("*"))
    save(start(fork, "fork"), 30, 40, 50)
    assert set(original.rglob("*")) == before
    assert stored(fork) == ["start-000002/checkpoint-40", "start-000002/checkpoint-50"]


def test_a_protected_checkpoint_stays_and_the_others_are_deleted(tmp_path, caplog):
    save(workers := start(tmp_path, "first"), 10)
    (protected := newest_checkpoint(tmp_path)).chmod(0o555)
    save(workers, 20, 30, 40, 50)
    assert [name.rpartition("-")[2] for name in stored(tmp_path)] == ["10", "40", "50"]
    assert caplog.text.count(str(protected)) == 1
    assert parts(protected) == ["first 10"] * 2


AS_ANOTHER_USER = f"""
import os, sys
from rallypoint.checkpoints import find_checkpoint, new_checkpoint
os.setuid({NOBODY})
find_checkpoint(sys.argv[1])
for step in (20, 30, 40):
    with new_checkpoint(sys.argv[1], step) as checkpoint:
        (checkpoint / "part-0").write_text("second")
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="not checked: a second user, which needs root")
@pytest.mark.parametrize(("mode", "records_mode"), [(0o777, None), (0o1777, 0o777), (0o777, 0o755)])
def test_a_second_user_goes_on_in_a_folder_that_all_may_write(mode, records_mode):
    with tempfile.TemporaryDirectory() as name:
        (folder := Path(name)).chmod(mode)
        save(start(folder, "first"), 5, 10)
        (folder / "start-000001/checkpoint-5").chmod(0o700)
        if records_mode:
            (folder / "_starts").chmod(records_mode)
        output = subprocess.check_output([sys.executable, "-c", AS_ANOTHER_USER, folder], text=True)
        assert "checkpoint-10" in output
        assert [name.rpartition("-")[2] for name in stored(folder)] == ["10", "5", "30", "40"]


@pytest.mark.skipif(os.geteuid() != 0, reason="not checked: a second user, which needs root")
def test_the_sticky_bit_protects_the_records_until_their_owner_shares_them():
    with tempfile.TemporaryDirectory(suffix=" a") as name:
        (folder := Path(name)).chmod(0o1777)
        save(start(folder, "first"), 10)
        command = [sys.executable, "-c", AS_ANOTHER_USER, folder]
        refusal = subprocess.run(command, text=True, capture_output=True, check=False).stderr
        subprocess.run(re.search("Ask that user for: (chmod .*)", refusal)[1], shell=True, check=True)
        assert "checkpoint-10" in subprocess.check_output(command, text=True)


@pytest.mark.ci
@pytest.mark.parametrize("is_child", [False, True])
def test_one_step_can_be_saved_any_number_of_times(is_child, tmp_path):
    (worker,) = start(tmp_path, "first", size=1)
    for number in range(50):
        worker.save(1, str(number))
        if is_child:  # What a forked child saves, its parent does not remember.
            worker.module._starts[tmp_path].saves.clear()
        assert parts(newest_checkpoint(tmp_path)) == [str(number)]
    assert sorted(part.read_text() for part in tmp_path.rglob("part-0")) == ["48", "49"]


@pytest.mark.parametrize(("function", "result"), [("syncfs", False), ("is_fuse", True)])
def test_a_rank_that_cannot_sync_its_file_system_syncs_the_files(function, result, tmp_path):
    synced = []
    fsync = mock.Mock(side_effect=lambda descriptor: synced.append(os.readlink(f"/proc/self/fd/{descriptor}")))
    with mock.patch.object(files, function, return_value=result), mock.patch("os.fsync", fsync):
        start(tmp_path, "first")[1].save(10)
    names = [Path(path).name for path in synced]
    assert names.index("part-1") < names.index("saved-by-1-of-2")


def test_a_stale_start_that_is_paused_while_it_publishes_stays_fenced(tmp_path):
    (worker,) = start(tmp_path, "stale", size=1)
    worker.save(10)
    stale, makedirs = Owner(tmp_path, 1), os.makedirs

    def take_over_first(*args, **options):
        find_checkpoint(tmp_path)
        makedirs(*args, **options)

    with mock.patch("os.makedirs", take_over_first):
        publishing.publish(stale, {1}, set())
    assert not stale.fenced(".").exists()
    assert latest_parts(tmp_path) == ["stale 10"]


def test_the_first_start_in_a_new_folder_warns_of_nothing(tmp_path, caplog):
    find_checkpoint(tmp_path)
    with new_checkpoint(tmp_path, 1) as checkpoint:
        (checkpoint / "model.pt").write_text("1")
    find_checkpoint(tmp_path)
    assert not caplog.text


@pytest.mark.ci
def test_the_work_of_a_rank_does_not_grow_with_the_job(tmp_path):
    small, medium, large = (count_operations(tmp_path / str(size), size) for size in (4, 14, 24))
    assert max(large[1:]) == max(small[1:])
    assert statistics.median(count_operations(tmp_path / "late", 24, is_rank_0_last=False)) < 2 * max(small[1:])
    assert large[0] - medium[0] <= medium[0] - small[0]
