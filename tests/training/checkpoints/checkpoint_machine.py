"""A state machine saves into a real folder, through kills, stale workers, power cuts, full volumes and rollbacks.

Its user also saves a step repeatedly, copies the folder badly, damages, edits and protects checkpoints, adds files to
them, and may have mounted a bucket.

It uses only the public functions, so it also runs on the module of 0.3.6, where it must find the known faults.
Each file of a checkpoint names the save that wrote it, and the machine remembers every save.
"""

import errno
import os
import re
import shutil
import tempfile
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch.distributed as dist
from faulty_volume import Process, Volume
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)
from small_trainer import STATE, SmallTrainer

from rallypoint import checkpoints
from rallypoint.impl.checkpoints import files

RELEASED = Path(__file__).with_name("released_checkpoints.py")
OPERATIONS = st.sampled_from(range(96))  # Most saves make fewer file operations.
FAULTS = ("kill", "stale", "power", "full", "move", "rollback", "copy", "damage", "protection", "bucket", "repetition")
EDITS = ("compression", "state", "addition")
LOST_ENTRIES = {"none": lambda _: False, "all": lambda _: True, "data": lambda name: name.startswith("part-")}
LOST_FILES = {
    "empty ones": lambda _, file: not file.stat().st_size,
    "the last ones": lambda is_late, _: is_late,
    "the first ones": lambda is_late, _: not is_late,
    "the marks": lambda is_late, file: is_late and file.name.startswith("saved-by"),
    "the records": lambda _, file: file.parent.name == "_starts",
}


@cache
def compile_module(source):
    return compile(Path(source).read_text(), source, "exec")


def load_module(source):
    """Return a copy of the module, as each process has its own."""
    exec(compile_module(source), names := {"__name__": __name__})
    return SimpleNamespace(**names)


@dataclass(eq=False)
class Launch:
    modules: list  # There is one for each rank.
    trainer: SmallTrainer | None
    step: int = 0
    best_step: int | None = None
    abandoned_from: float = float("inf")  # The user has gone back to before this step.
    processes: list = field(default_factory=list)  # These perform its unfinished save.
    save: "Save | None" = None


@dataclass(eq=False)
class Save:
    launch: Launch
    step: int
    best_step: int | None
    is_complete: bool = False  # All ranks have been told so.
    is_given_up: bool = False  # The user has removed it, or has rolled back to before it.

    @property
    def is_promised(self):
        return self.is_complete and not self.is_given_up and self.step < self.launch.abandoned_from


class CheckpointMachine(RuleBasedStateMachine):
    def __init__(self, source=checkpoints.__file__, faults=FAULTS + EDITS):
        super().__init__()
        self.source, self.faults, self.user = source, faults, load_module(source)
        self.cleanup = ExitStack()
        self.root = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.volume, self.folder = Volume(self.root / "volume"), self.root / "volume/run"
        self.volume.root.mkdir()
        self.cleanup.callback(self.volume.close)
        self.cleanup.enter_context(mock.patch("os.fsync", self.volume.fsync))
        self.cleanup.enter_context(mock.patch.object(files, "syncfs", self.volume.syncfs))
        self.known_parts, self.protected = set(), []
        self.is_intact = True  # The user has removed nothing, so the best checkpoint and each rollback must be there.
        self.saves, self.launches, self.stale, self.copies = [], [], [], []
        self.job = None
        self.lost_best_steps = set()  # Stale workers name these as their best, although the job has replaced them.
        self.safe_step = 0  # The job has been told that this step is saved.
        self.extra_room = 0  # Stale workers delete nothing, so their saves need extra space.

    def teardown(self):
        self.cleanup.close()

    @initialize(
        size=st.sampled_from([None, 1, 2, 3]),
        keep=st.integers(1, 3),
        uses_trainer=st.booleans(),
        is_bucket=st.booleans(),
    )
    def begin(self, size, keep, uses_trainer, is_bucket=False):
        self.keep, self.uses_trainer, self.size = keep, uses_trainer, 1 if uses_trainer else size
        self.is_bucket = is_bucket and "bucket" in self.faults
        if self.is_bucket:
            no_link = mock.Mock(side_effect=OSError(errno.ENOTSUP, "Operation not supported"))
            self.cleanup.enter_context(mock.patch.multiple(os, rename=self.volume.rename_file_by_file, link=no_link))
        self.launch()

    def spawn(self, function):
        process = Process(function)
        self.cleanup.callback(process.discard)
        return process

    def launch(self, checkpoint=None):
        """Start new workers, which resume from what they are given, unless the user names a checkpoint."""
        size = self.size or 1 + len(self.launches) % 3
        self.job = job = Launch([load_module(self.source) for _ in range(size)], None)
        self.launches.append(job)
        if self.uses_trainer:
            job.trainer = SmallTrainer(self.folder, self.keep)
            chosen = self.prepare_trainer(job)
        else:
            sent = []
            (chosen,) = {self.find_checkpoint(rank, sent) for rank in range(size)}
        self.check_choice(chosen)
        if chosen and not self.find_whole_save(chosen):  # The script cannot load it, so the user takes it away.
            self.remove(chosen)
            self.launch(checkpoint)
            return
        if self.uses_trainer:
            job.trainer._inner_training_loop(resume_from_checkpoint=checkpoint or chosen)
        if checkpoint or chosen:
            resumed = self.load(checkpoint or chosen)
            job.step, job.best_step = resumed.step, resumed.best_step

    def prepare_trainer(self, job):
        """If Trainer finds only broken checkpoints, the user follows the error's advice and takes them away."""
        try:
            return job.modules[0].prepare_trainer(job.trainer)
        except RuntimeError as error:
            broken = Path(re.match("cannot resume from (.*?), because", str(error))[1])
            assert not self.is_intact, error  # noqa: PT017
            self.remove(broken)
            return self.prepare_trainer(job)

    def remove(self, broken):
        with self.acting_as_the_user():
            shutil.rmtree(broken)
            for save in self.saves:  # Its alias goes with it.
                save.is_given_up |= self.uses_trainer and save.step == self.user.step_of(broken)

    def find_checkpoint(self, rank, sent):
        def broadcast(values):
            values[:] = sent[:] = sent or values

        group = {"is_initialized": lambda: True, "get_rank": lambda: rank, "get_world_size": self.job.modules.__len__}
        with mock.patch.multiple(dist, broadcast_object_list=broadcast, **group):
            return self.job.modules[rank].find_checkpoint(self.folder)

    def find_writer(self, file):
        return self.saves[int(text)] if file.name.startswith("part-") and (text := file.read_text()) else None

    def find_whole_save(self, checkpoint):
        """Return the save of which this folder has all files, or None."""
        writers = [self.find_writer(part) for part in Path(checkpoint).glob("part-*")]
        save = next(iter(writers), None)
        is_whole = save and writers == [save] * 2 * len(save.launch.modules)
        return save if is_whole and (not self.uses_trainer or Path(checkpoint, STATE).exists()) else None

    def load(self, checkpoint):
        """Return the save that has written this checkpoint, which must be whole."""
        save = self.find_whole_save(checkpoint)
        assert save, f"{checkpoint} is not complete"
        assert save.step == self.user.step_of(checkpoint)
        return save

    def begin_save(self, launch, steps=1, is_best=False):
        if launch.processes:
            return
        if "repetition" not in self.faults:
            steps = max(steps, 1)
        launch.step = max(launch.step + steps, 1)
        if is_best and launch.trainer:
            launch.best_step = launch.step
        launch.save, text = Save(launch, launch.step, launch.best_step), str(len(self.saves))
        self.saves.append(launch.save)

        def write(rank, checkpoint):
            for name in ("model", "optimizer"):
                self.volume.write(checkpoint / f"part-{name}-{rank}", text)

        def save(rank):
            if launch.trainer:
                vars(launch.trainer.state).update(global_step=launch.step, best_global_step=launch.best_step)
                launch.trainer._save_checkpoint(partial(write, rank))
            else:
                with launch.modules[rank].new_checkpoint(self.folder, launch.step, keep=self.keep) as checkpoint:
                    write(rank, checkpoint)

        launch.processes = [self.spawn(partial(save, rank)) for rank in range(len(launch.modules))]

    def end_save(self, launch, order=1):
        """Let the ranks finish one after another, and return their errors."""
        processes, launch.processes = launch.processes, []
        for process in processes[::order]:
            process.advance()
        errors = [process.error for process in processes if process.error]
        launch.save.is_complete = not errors
        if launch is self.job and not errors:
            self.safe_step = max(self.safe_step, launch.step)
        return errors

    @rule(steps=st.sampled_from([1, 2, 0]), is_best=st.booleans(), order=st.sampled_from([1, -1]))
    def save(self, steps=1, is_best=False, order=1):
        self.begin_save(self.job, steps, is_best)
        assert not (errors := self.end_save(self.job, order)), errors
        if self.uses_trainer and self.source != RELEASED and not self.protected:
            assert self.load(self.folder / f"checkpoint-{self.job.step}") is self.job.save

    @rule(operations=st.lists(OPERATIONS, min_size=3, max_size=3), steps=st.integers(0, 1), is_best=st.booleans())
    def save_in_part(self, operations, steps, is_best):
        self.begin_save(self.job, steps, is_best)
        for process, count in zip(self.job.processes, operations, strict=False):
            process.advance(count)

    @precondition(lambda self: "kill" in self.faults)
    @rule(operations=OPERATIONS, times=st.sampled_from([1, 1, 7]), is_best=st.booleans())
    def die_in_saves(self, operations, times, is_best):
        for _ in range(times):
            self.save_in_part([operations] * 3, 1, is_best)
            self.launch()

    @precondition(lambda self: self.is_bucket and self.uses_trainer)
    @rule(operations=st.integers(0, 12), steps=st.integers(0, 1))
    def die_in_a_move(self, operations, steps):
        """Only a complete checkpoint is moved, so the next launch must resume from it."""
        self.begin_save(self.job, steps)
        (process,) = self.job.processes
        while not process.has_ended and not self.is_moving():
            process.advance(1)
        process.advance(operations)
        self.safe_step = max(self.safe_step, self.job.step)
        self.launch()

    @precondition(lambda self: "kill" in self.faults)
    @rule(operations=OPERATIONS)
    def die_in_a_start(self, operations):
        prepare = partial(self.user.prepare_trainer, SmallTrainer(self.folder, self.keep))
        self.spawn(prepare if self.uses_trainer else partial(self.user.find_checkpoint, self.folder)).advance(
            operations
        )
        self.launch()

    @precondition(lambda self: "stale" in self.faults)
    @rule()
    def become_stale(self):
        self.stale.append(self.job)
        self.launch()

    @precondition(lambda self: self.stale)
    @rule(index=st.integers(0, 3), steps=st.integers(0, 3))
    def save_as_stale_workers(self, index, steps):
        launch = self.stale[index % len(self.stale)]
        self.extra_room += 1
        self.begin_save(launch, steps)
        if errors := self.end_save(launch):
            assert all(isinstance(error, OSError | RuntimeError) for error in errors), errors
            self.stale.remove(launch)
        if self.job.processes or not self.has_best(launch.save):  # A save that is under way may be about to delete it.
            self.lost_best_steps.add(launch.save.best_step)

    @precondition(lambda self: "power" in self.faults)
    @rule(entries=st.sampled_from(list(LOST_ENTRIES)))
    def lose_power(self, entries):
        self.stale.clear()
        self.volume.lose_power(LOST_ENTRIES[entries])
        self.the_choice_is_safe()
        self.launch()

    @precondition(lambda self: "full" in self.faults)
    @rule(room=st.integers(0, 3), times=st.sampled_from([1, 7]))
    def save_on_a_nearly_full_volume(self, room, times):
        """A plain script catches the error and trains on, while a Trainer fails and restarts."""
        for _ in range(times):
            self.volume.capacity = len(self.volume.list_parts()) + room
            self.begin_save(self.job)
            errors = self.end_save(self.job)
            assert all(error.errno == errno.ENOSPC for error in errors), errors
            if errors and self.uses_trainer:
                self.launch()
        self.volume.capacity = None

    @precondition(lambda self: "move" in self.faults)
    @rule(links=st.sampled_from(["kept", "dropped"]))
    def move_the_folder(self, links):
        self.stale.clear()
        self.unprotect()
        os.replace(self.folder, moved := self.folder.with_name(f"moved-{len(self.launches)}"))
        self.folder = moved
        for link in [path for path in self.folder.rglob("*") if path.is_symlink() and links == "dropped"]:
            link.unlink()
        self.volume.sync_all()
        self.launch()

    @contextmanager
    def acting_as_the_user(self):
        """What the user removes is not the package's fault. What remains usable must still be resumed."""
        self.nothing_is_deleted_too_early()
        self.unprotect()
        self.stale.clear()
        yield
        self.is_intact, self.known_parts = False, self.list_parts()
        self.extra_room += len({part.parent for part in self.volume.list_parts()})
        self.lower_safe_step()
        self.volume.sync_all()

    def lower_safe_step(self):
        """A checkpoint that is as it was saved may be preferred to a newer one that was edited."""
        usable, unedited = self.list_usable(), self.list_usable(may_be_edited=False)
        promised = [save.step for save in unedited if save.is_promised]
        newest = max(promised or [save.step for save in usable if save.is_promised], default=0)
        self.safe_step = min(self.safe_step, newest, *(save.step for save in unedited if not promised))

    @precondition(lambda self: "compression" in self.faults)
    @rule(spares_newest=st.booleans(), times=st.sampled_from([1, 7]), order=st.sampled_from([1, -1]))
    def compress_after_each_save(self, spares_newest, times, order):
        """The script loads what it has compressed, so it must lose no step."""
        self.stale.clear()
        self.unprotect()
        for _ in range(times):
            self.save(order=order)
            self.nothing_is_deleted_too_early()
            for part in list(self.folder.rglob("part-optimizer-?")):
                save = self.find_writer(part)
                if save and save.is_complete and not (spares_newest and save is self.job.save):
                    part.rename(part.with_suffix(".gz"))
            self.volume.sync_all()
        self.the_space_is_bounded()
        self.launch()

    @precondition(lambda self: "state" in self.faults and self.uses_trainer and not self.protected)
    @rule(is_in_place=st.booleans())
    def shorten_the_state_of_trainer(self, is_in_place):
        self.save()
        state = self.folder / f"checkpoint-{self.job.step}" / STATE
        edited = state.read_text().replace(": ", ":")
        if not is_in_place:
            state.unlink()
        state.write_text(edited)
        self.volume.sync_all()
        newest = self.user.newest_checkpoint(self.folder)
        assert newest, "the edit is lost"
        assert self.user.step_of(newest) > self.job.step or (newest / STATE).read_text() == edited, "the edit is lost"
        self.launch()

    @precondition(lambda self: "addition" in self.faults and len(self.job.modules) > 1)
    @rule(rank=st.integers(0, 1), is_renamed=st.booleans())
    def add_a_file_while_other_ranks_save(self, rank, is_renamed):
        self.save()
        self.begin_save(self.job)
        self.job.processes[rank].advance()
        (part,) = (it for it in self.folder.rglob(f"part-model-{rank}") if self.find_writer(it) is self.job.save)
        (export := part.with_name("export")).write_text("weights")
        assert not self.end_save(self.job)
        export.rename(export.with_suffix(".onnx")) if is_renamed else export.unlink()

    @precondition(lambda self: "repetition" in self.faults)
    @rule()
    def save_each_step_twice(self):
        for steps in (1, 0) * self.keep:
            self.save(steps, order=-1)
            self.nothing_is_deleted_too_early()
        room = max(self.keep, 1 + bool(self.job.best_step)) + self.extra_room
        assert len(self.list_stored()) <= room, "the space is not bounded"

    @precondition(lambda self: "copy" in self.faults)
    @rule(lost=st.sampled_from(list(LOST_FILES)), first=st.integers(0, 12), is_repeated=st.booleans())
    def copy_the_folder_badly(self, lost, first, is_repeated):
        """The job goes on in a copy that lacks some files. The user may notice that, and copy the folder again."""
        self.save()
        original, safe_step = self.root / f"original-{len(self.launches)}", self.safe_step
        with self.acting_as_the_user():
            os.replace(self.folder, original)
            self.copy(original, lambda number, file: LOST_FILES[lost](number >= first, file))
        self.launch()
        if is_repeated:
            with self.acting_as_the_user():
                self.copy(original, lambda *_: False)
            self.safe_step = safe_step
            self.launch()

    def copy(self, original, is_lost):
        for number, file in enumerate(sorted(filter(Path.is_file, original.rglob("*")))):
            save = self.find_writer(file)  # A save that was killed before it could list its files cannot be checked.
            if not is_lost(number, file) or (save and not save.is_complete):
                (copy := self.folder / file.relative_to(original)).parent.mkdir(parents=True, exist_ok=True)
                copy.unlink(missing_ok=True)
                shutil.copyfile(file, copy)

    @precondition(lambda self: "damage" in self.faults)
    @rule(name=st.sampled_from(["part-model-0", "part-optimizer-*", "saved-by-*"]), is_truncated=st.booleans())
    def damage_the_newest_checkpoint(self, name, is_truncated):
        self.save()
        if self.load(newest := self.user.newest_checkpoint(self.folder)).is_complete:
            with self.acting_as_the_user():
                file = max(newest.glob(name))
                os.truncate(file, 0) if is_truncated and name.startswith("part") else file.unlink()
            self.launch()

    @precondition(lambda self: "protection" in self.faults)
    @rule()
    def protect_the_newest_checkpoint(self):
        self.save()
        (newest := self.user.newest_checkpoint(self.folder)).chmod(0o555)
        self.protected.append((newest, self.load(newest)))
        self.extra_room += 2  # A Trainer cannot publish another save of that step.

    def unprotect(self):
        while self.protected:
            checkpoint, save = self.protected.pop()
            assert self.load(checkpoint) is save, "a protected checkpoint was changed"
            checkpoint.chmod(0o755)

    @precondition(lambda self: "rollback" in self.faults and self.safe_step and not self.is_moving())
    @rule()
    def copy_the_newest_and_the_best_checkpoint(self):
        newest, archive = self.user.newest_checkpoint(self.folder), self.root / f"archive-{len(self.copies)}"
        for checkpoint in [newest, *self.find_saved(self.load(newest).best_step)]:
            if not (archive / checkpoint.name).exists():
                shutil.copytree(checkpoint, archive / checkpoint.name)
        self.copies.append((newest, archive / newest.name))

    @precondition(lambda self: self.copies and hasattr(self.user, "roll_back"))
    @rule(index=st.integers(0, 3), uses_original=st.booleans(), killed_after=st.none() | OPERATIONS)
    def roll_back(self, index, uses_original, killed_after):
        original, checkpoint = self.copies[index % len(self.copies)]
        wanted = self.load(checkpoint)
        self.give_up_from(wanted.best_step or wanted.step)
        if killed_after is not None:  # The user sees that, and repeats the command.
            self.spawn(partial(self.user.roll_back, self.folder, checkpoint)).advance(killed_after)
        elif uses_original and original in self.find_saved(wanted.step) and self.load(original) is wanted:
            checkpoint = original if self.has_best(wanted) else checkpoint
        self.user.roll_back(self.folder, checkpoint)
        self.extra_room += 4  # Each command may copy two checkpoints.
        assert self.load(self.user.newest_checkpoint(self.folder)) is wanted
        self.abandon(self.launches, wanted.step + 1)
        self.safe_step, wanted.launch = wanted.step, Launch(wanted.launch.modules, None)
        self.launches.append(wanted.launch)
        self.become_stale()

    @precondition(lambda self: self.copies)
    @rule(index=st.integers(0, 3))
    def resume_from_a_copy(self, index):
        """A plain loop does not tell what it has loaded, so only a save below the offered step shows a rollback."""
        self.launch()
        offered_step, copy = self.job.step, self.copies[index % len(self.copies)][1]
        self.give_up_from(self.load(copy).step)
        self.launch(copy)
        self.save(is_best=True)
        if self.uses_trainer or self.job.step < offered_step:
            self.abandon(self.launches[:-1], self.job.step)
        self.safe_step = self.job.step

    def give_up_from(self, step):
        self.unprotect()
        for save in self.saves:
            save.is_given_up |= save.step >= step

    def abandon(self, launches, first_step):
        for launch in launches:
            launch.abandoned_from = min(launch.abandoned_from, first_step)

    def find_saved(self, step):
        places = (f"{parent}checkpoint-{step}/saved-by-0-*" for parent in ("", "start-*/", "_starts/start-*/"))
        found = [mark.parent for place in places for mark in sorted(self.folder.glob(place))]
        return [checkpoint for checkpoint in found if self.find_whole_save(checkpoint)]

    def has_best(self, save):
        return save.best_step is None or any(map(self.load, self.find_saved(save.best_step)))

    def check_choice(self, chosen):
        if chosen and not self.find_whole_save(chosen):
            may_be_used = not self.is_intact and self.has_all_marks(Path(chosen))
            assert may_be_used, f"{chosen} is not complete"
            whole = [save for save in self.list_usable(may_be_edited=False) if save.is_promised]
            assert not whole, f"{chosen} is not complete, though another one is"
            usable_step = max((save.step for save in self.list_usable()), default=0)
            assert usable_step >= self.safe_step, "the last complete checkpoint is lost"
            return
        save = chosen and self.load(chosen)
        assert (save.step if save else 0) >= self.safe_step, "the last complete checkpoint is lost"
        if save and self.is_intact:
            assert save.step < save.launch.abandoned_from, f"{chosen} is of an abandoned history"
            assert self.has_best(save) or save.best_step in self.lost_best_steps, "the best checkpoint is lost"

    @invariant()
    def the_choice_is_safe(self):
        if not self.is_moving():  # Otherwise the next launch first finishes the move.
            self.check_choice(self.user.newest_checkpoint(self.folder))

    def is_moving(self):
        return self.is_bucket and any(self.folder.glob("_starts/moving-*"))

    def list_parts(self):
        return {(save, part.stem) for part in self.folder.rglob("part-*") if (save := self.find_writer(part))}

    def has_all_marks(self, checkpoint):
        marks = list(checkpoint.glob("saved-by-*"))
        return bool(marks) and marks[0].name.endswith(f"-of-{len(marks)}")  # A rollback's copy has only one.

    def list_completed(self):
        return list(filter(self.has_all_marks, self.folder.rglob("checkpoint-*")))

    def list_usable(self, may_be_edited=True):
        """Return the saves that lie whole in the folder, with all of their marks."""
        found = (it for it in self.list_completed() if may_be_edited or not self.is_edited(it))
        return set(filter(None, map(self.find_whole_save, found)))

    def is_edited(self, checkpoint):
        """Tell whether the list names a temporary file, or one that was compressed since."""
        marks = "".join(mark.read_text() for mark in checkpoint.glob("saved-by-*"))
        return '"export"' in marks or any(f'"{part.stem}"' in marks for part in checkpoint.glob("part-*.gz"))

    def list_stored(self):
        return {part.parent for part in self.volume.list_parts() if "_superseded" not in part.parts}

    @invariant()
    def nothing_is_deleted_too_early(self):
        """A complete save loses no file, unless a newer one is usable, and ``keep`` newer steps were completed.

        A Trainer counts its best checkpoint towards that limit. Another save of the same step may replace it.
        """
        if self.is_moving():
            return
        parts, usable = self.list_parts(), self.list_usable()
        completed = set(map(self.user.step_of, self.list_completed()))
        for save in {save for save, _ in self.known_parts - parts if save.is_promised}:
            newer = [each for each in usable if each.step >= save.step and each is not save]
            needed = self.keep - len({it.best_step for it in newer if it.best_step and it.best_step < save.step})
            is_replaced = any(each.step == save.step for each in self.saves if each is not save)
            is_surplus = is_replaced or sum(step > save.step for step in completed) >= needed
            assert newer, f"a file of step {save.step} was deleted too early"
            assert is_surplus, f"a file of step {save.step} was deleted too early"
        self.known_parts = parts

    @invariant()
    def the_space_is_bounded(self):
        """Beside the limit, there is room for the best checkpoint, the one that was resumed, and a new one."""
        if "kill" in self.faults:  # Otherwise the search is for another fault of the earlier release.
            assert len(self.list_stored()) <= self.keep + 3 + self.extra_room, "the space is not bounded"
