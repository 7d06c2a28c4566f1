"""The rules of checkpoint_machine.py by which a user or a script changes the folder.

The user moves the folder, copies it badly, and damages, edits and protects checkpoints. The script adds files to them,
and saves a step repeatedly.
"""

import os
import shutil
from pathlib import Path

from checkpoint_training import TrainingMachine
from hypothesis import strategies as st
from hypothesis.stateful import (
    precondition,
    rule,
)
from small_trainer import STATE

LOST_FILES = {
    "empty ones": lambda _, file: not file.stat().st_size,
    "the last ones": lambda is_late, _: is_late,
    "the first ones": lambda is_late, _: not is_late,
    "the marks": lambda is_late, file: is_late and file.name.startswith("saved-by"),
    "the records": lambda _, file: file.parent.name == "_starts",
}


class FolderEdits(TrainingMachine):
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
        assert self.count_stored() <= room, "the space is not bounded"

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
