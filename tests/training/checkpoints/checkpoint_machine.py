"""A state machine saves into a real folder, through kills, stale workers, power cuts, full volumes and rollbacks.

This file has the rules for those. checkpoint_training.py launches and saves, checkpoint_edits.py changes the folder as
a user would, and checkpoint_oracle.py has the invariants. The folder may be on a mounted bucket.

The machine uses only the public functions, so it also runs on the module of 0.3.6, where it must find the known faults.
"""

import errno
import shutil
from functools import partial

from checkpoint_edits import FolderEdits
from checkpoint_oracle import Launch
from checkpoint_training import OPERATIONS
from hypothesis import strategies as st
from hypothesis.stateful import (
    precondition,
    rule,
)
from small_trainer import SmallTrainer

FAULTS = ("kill", "stale", "power", "full", "move", "rollback", "copy", "damage", "protection", "bucket", "repetition")
SCRIPT_FAULTS = ("absence", "error")
EDITS = ("compression", "state", "addition")
LOST_ENTRIES = {"none": lambda _: False, "all": lambda _: True, "data": lambda name: name.startswith("part-")}


class CheckpointMachine(FolderEdits):
    def __init__(self, faults=FAULTS + SCRIPT_FAULTS + EDITS):
        super().__init__(faults)

    @precondition(lambda self: "kill" in self.faults)
    @rule(operations=OPERATIONS, times=st.sampled_from([1, 1, 7]), is_best=st.booleans())
    def die_in_saves(self, operations, times, is_best):
        for _ in range(times):
            self.save_in_part([operations] * 3, 1, is_best)
            self.launch()

    @precondition(lambda self: "absence" in self.faults and len(self.job.modules) > 1 and not self.job.processes)
    @rule(
        rank=st.integers(0, 1), steps=st.lists(st.integers(1, 3), min_size=1, max_size=3), times=st.sampled_from([1, 9])
    )
    def save_on_one_rank(self, rank, steps, times):
        """The other ranks never enter the saves, and the job ends without an error."""
        for _ in range(times):
            for count in steps if len(self.job.modules) > 1 else ():
                self.begin_save(self.job, count)
                process, self.job.processes = self.job.processes[rank], []
                process.advance()
                assert not process.error, process.error
                self.nothing_is_deleted_too_early()
            self.launch()

    @precondition(lambda self: "error" in self.faults and not self.job.processes)
    @rule(rank=st.integers(0, 2), steps=st.integers(1, 3), times=st.sampled_from([1, 9]), restarts=st.booleans())
    def fail_in_one_save(self, rank, steps, times, restarts):
        """The script repeats the save at once, or after a restart. In the end it gives up, and is launched again."""
        step = self.job.step + steps
        for _ in range(times):
            self.begin_save(self.job, step - self.job.step, failing_rank=rank % len(self.job.modules))
            assert self.end_save(self.job)
            self.nothing_is_deleted_too_early()
            if restarts:
                self.launch()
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
        left = self.list_parts()  # What an incomplete save has not synced is lost without a deletion.
        self.known_parts = {part for part in self.known_parts if part[0].is_complete or part in left}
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
