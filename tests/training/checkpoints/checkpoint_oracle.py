"""Says what the folder of checkpoint_machine.py must hold, from the saves that have been made.

Each file of a checkpoint names the save that wrote it, and the oracle remembers every save.
"""

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
)
from small_trainer import STATE, SmallTrainer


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


class CheckpointOracle(RuleBasedStateMachine):
    """Has the invariants, and no rules.

    A subclass provides ``folder``, ``volume``, ``user``, ``faults``, ``keep``, ``uses_trainer`` and ``is_bucket``.
    """

    def __init__(self):
        super().__init__()
        self.saves, self.known_parts = [], set()
        self.is_intact = True  # The user has removed nothing, so the best checkpoint and each rollback must be there.
        self.lost_best_steps = set()  # Stale workers name these as their best, although the job has replaced them.
        self.safe_step = 0  # The job has been told that this step is saved.
        self.tidied_step = 0  # This step was saved when rank 0 began the job's last successful save.
        self.extra_room = 0  # Stale workers delete nothing, so their saves need extra space.

    @invariant()
    def the_choice_is_safe(self):
        if not self.is_moving():  # Otherwise the next launch first finishes the move.
            self.check_choice(self.user.newest_checkpoint(self.folder))

    @invariant()
    def nothing_is_deleted_too_early(self):
        """A complete save loses no file, unless a newer one is usable, and ``keep`` newer steps were completed.

        A Trainer counts its best checkpoint towards that limit. Another save of the same step may replace it.
        Any other save loses no file, unless a complete checkpoint has reached its step, or another attempt at that
        step still has data.
        """
        if self.is_moving():
            return
        parts = self.list_parts()
        if self.known_parts <= parts:
            self.known_parts = parts
            return
        usable = self.list_usable()
        completed = set(map(self.user.step_of, self.list_completed()))
        for save in {save for save, _ in self.known_parts - parts if save.is_promised}:
            newer = [each for each in usable if each.step >= save.step and each is not save]
            needed = self.keep - len({it.best_step for it in newer if it.best_step and it.best_step < save.step})
            is_replaced = any(each.step == save.step for each in self.saves if each is not save)
            is_surplus = is_replaced or sum(step > save.step for step in completed) >= needed
            was_damaged = sum(each is save for each, _ in self.known_parts) < 2 * len(save.launch.modules)
            assert newer or (was_damaged and is_replaced), f"a file of step {save.step} was deleted too early"
            assert is_surplus, f"a file of step {save.step} was deleted too early"
        for save in {save for save, _ in self.known_parts - parts if not save.is_complete and not save.is_given_up}:
            is_repeated = any(each.step == save.step and each is not save for each, _ in parts)
            is_reached = any(step >= save.step for step in completed)
            is_abandoned = save.step >= save.launch.abandoned_from
            assert is_reached or is_repeated or is_abandoned, f"no checkpoint replaces the save of step {save.step}"
        self.known_parts = parts

    @invariant()
    def the_space_is_bounded(self):
        """Beside the limit, there is room for the best checkpoint, the one that was resumed, and a new one.

        Each step that no complete checkpoint has reached may have three saves, however often it was attempted.
        """
        if "kill" in self.faults:  # Otherwise the search is for a planted fault of another kind.
            assert self.count_stored() <= self.keep + 3 + self.extra_room, "the space is not bounded"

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

    def lower_safe_step(self):
        """A checkpoint that is as it was saved may be preferred to a newer one that was edited."""
        usable, unedited = self.list_usable(), self.list_usable(may_be_edited=False)
        promised = [save.step for save in unedited if save.is_promised]
        newest = max(promised or [save.step for save in usable if save.is_promised], default=0)
        self.safe_step = min(self.safe_step, newest, *(save.step for save in unedited if not promised))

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

    def find_saved(self, step):
        places = (f"{parent}checkpoint-{step}/saved-by-0-*" for parent in ("", "start-*/", "_starts/start-*/"))
        found = [mark.parent for place in places for mark in sorted(self.folder.glob(place))]
        return [checkpoint for checkpoint in found if self.find_whole_save(checkpoint)]

    def has_best(self, save):
        return save.best_step is None or any(map(self.load, self.find_saved(save.best_step)))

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

    def count_stored(self):
        """Count the folders with data, except for three incomplete saves of each step that is ahead of the job."""
        stored = {part.parent for part in self.volume.list_parts() if "_superseded" not in part.parts}
        reached = min(self.safe_step, self.tidied_step)
        incomplete = Counter(self.user.step_of(each) for each in stored if not self.has_all_marks(each))
        return len(stored) - sum(min(count, 3) for step, count in incomplete.items() if step > reached)
