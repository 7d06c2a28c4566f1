"""Launches the workers of checkpoint_machine.py on a real folder, and lets them save. It injects no fault."""

import errno
import os
import re
import shutil
import tempfile
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from unittest import mock

import torch.distributed as dist
from checkpoint_module import load_module
from checkpoint_oracle import CheckpointOracle, Launch, Save
from faulty_volume import Process, Volume
from hypothesis import strategies as st
from hypothesis.stateful import (
    initialize,
    rule,
)
from small_trainer import SmallTrainer

from rallypoint.impl.training.checkpoints import files

OPERATIONS = st.sampled_from(range(96))  # Most saves make fewer file operations.


class TrainingMachine(CheckpointOracle):
    def __init__(self, faults):
        super().__init__()
        self.faults, self.user = faults, load_module()
        self.cleanup = ExitStack()
        self.root = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.volume, self.folder = Volume(self.root / "volume"), self.root / "volume/run"
        self.volume.root.mkdir()
        self.cleanup.callback(self.volume.close)
        self.cleanup.enter_context(mock.patch("os.fsync", self.volume.fsync))
        self.cleanup.enter_context(mock.patch.object(files, "syncfs", self.volume.syncfs))
        self.launches, self.stale, self.copies, self.protected = [], [], [], []
        self.job = None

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
        self.job = job = Launch([load_module() for _ in range(size)], None)
        self.launches.append(job)
        if self.uses_trainer:
            job.trainer = SmallTrainer(self.folder, self.keep)
        chosen = self.choose_checkpoint(job)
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

    def choose_checkpoint(self, job):
        """If the workers find only broken checkpoints, the user follows the error's advice and takes them away."""
        try:
            if self.uses_trainer:
                return job.modules[0].prepare_trainer(job.trainer)
            sent = []
            (chosen,) = {self.find_checkpoint(rank, sent) for rank in range(len(job.modules))}
            return chosen
        except RuntimeError as error:
            broken = Path(re.match("cannot resume from (.*?), because", str(error))[1])
            assert not self.is_intact, error  # noqa: PT017
            self.remove(broken)
            return self.choose_checkpoint(job)

    def find_checkpoint(self, rank, sent):
        def broadcast(values):
            values[:] = sent[:] = sent or values

        group = {"is_initialized": lambda: True, "get_rank": lambda: rank, "get_world_size": self.job.modules.__len__}
        with mock.patch.multiple(dist, broadcast_object_list=broadcast, **group):
            return self.job.modules[rank].find_checkpoint(self.folder)

    def begin_save(self, launch, steps=1, is_best=False, failing_rank=None):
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
            if rank == failing_rank:
                raise OSError(errno.EIO, "The script has failed after it has written its part")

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
            self.tidied_step, self.safe_step = self.safe_step, max(self.safe_step, launch.step)
        return errors

    @rule(steps=st.sampled_from([1, 2, 0]), is_best=st.booleans(), order=st.sampled_from([1, -1]))
    def save(self, steps=1, is_best=False, order=1):
        self.begin_save(self.job, steps, is_best)
        assert not (errors := self.end_save(self.job, order)), errors
        if self.uses_trainer and not self.protected:
            assert self.load(self.folder / f"checkpoint-{self.job.step}") is self.job.save

    @rule(operations=st.lists(OPERATIONS, min_size=3, max_size=3), steps=st.integers(0, 1), is_best=st.booleans())
    def save_in_part(self, operations, steps, is_best):
        self.begin_save(self.job, steps, is_best)
        for process, count in zip(self.job.processes, operations, strict=False):
            process.advance(count)

    def remove(self, broken):
        with self.acting_as_the_user():
            shutil.rmtree(broken)
            for save in self.saves:  # Its alias goes with it.
                save.is_given_up |= self.uses_trainer and save.step == self.user.step_of(broken)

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

    def unprotect(self):
        while self.protected:
            checkpoint, save = self.protected.pop()
            assert self.load(checkpoint) is save, "a protected checkpoint was changed"
            checkpoint.chmod(0o755)
