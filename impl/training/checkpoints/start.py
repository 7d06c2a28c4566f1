"""Performs one rank's part in one start of the workers: it resumes, saves, and deletes."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any

from rallypoint.impl.training.checkpoints import files, marks
from rallypoint.impl.training.checkpoints.folder import (
    Record,
    explain_choice,
    find_newest,
    is_only_edited,
    is_whole,
    logger,
    parse_repetition,
    read_checkpoints,
    require_fresh_start,
    start_name,
)
from rallypoint.impl.training.checkpoints.group import Group, wait_until
from rallypoint.impl.training.checkpoints.owner import Owner
from rallypoint.model.training.checkpoints import choice
from rallypoint.model.training.checkpoints.choice import PUBLISHED, Checkpoint, Phase, Rollback, Status

_NEXT_MARK_TIMEOUT_S = 2.0


@dataclass(frozen=True)
class Start:
    folder: Path
    number: int
    group: Group
    resumed: Path | None
    saves: list[int] = field(default_factory=list)  # The steps that this rank has begun to save.
    warned: set[Checkpoint] = field(default_factory=set)

    @classmethod
    def begin(cls, folder: Path, prepare: Callable[[Owner], dict[int, str]] | None = None) -> Start:
        """Let rank 0 take over the folder, ``prepare`` it, and choose the checkpoint for all ranks.

        ``prepare`` judges the published checkpoints, and returns their defects by their steps.
        """
        group = Group.find()
        decision: list[Any] = [None, None]
        if group.rank == 0:
            owner = Owner.take_over(folder)
            defects = prepare(owner) if prepare else {}
            group.leave_token(folder, owner.number)
            newest = find_newest(folder, checkpoints := read_checkpoints(folder))
            if newest is None:
                require_fresh_start(folder, [each for each in checkpoints if each.start != PUBLISHED or not prepare])
            explain_choice(folder, checkpoints, newest, defects)
            decision = [owner.number, newest and Path(newest.path)]  # Nodes may mount the folder in different places.
        group.broadcast(decision)
        number, chosen = decision
        if group.rank != 0:
            group.find_token(folder, number)
        return cls(folder, number, group, folder / chosen if chosen else None)

    @property
    def owner(self) -> Owner:
        return Owner(self.folder, self.number)

    @property
    def resumed_step(self) -> int | None:
        return files.parse_step(self.resumed) if self.resumed else None

    def propose_rollback(self, first_step: int, *, is_inferred: bool) -> None:
        """Let this start's first complete checkpoint replace the earlier ones from ``first_step`` on."""
        if self.group.rank == 0 and self.owner.is_latest():
            self.owner.record(Rollback(self.number, first_step, Phase.PROPOSED, is_inferred))

    def name_checkpoint(self, step: int) -> Path:
        """Return a fresh place for this step. A later start may be loading an earlier save of it."""
        name, repetition = f"checkpoint-{step}", self.saves.count(step)
        self.saves.append(step)
        for parent in files.list_names(self.folder):  # A child of this process may have saved the step.
            is_own = parent == start_name(self.number, found := parse_repetition(parent))
            if is_own and (self.folder / parent / name / self.name_mark()).exists():
                repetition = max(repetition, found + 1)
        return self.folder / start_name(self.number, repetition) / name

    def name_mark(self, outcome: str = "saved") -> str:
        return f"{outcome}-by-{self.group.rank}-of-{self.group.size}"

    @contextmanager
    def writing(self, checkpoint: Path) -> Iterator[None]:
        """Create the checkpoint's folder. After the block, store this rank's part, and then add its mark."""
        with suppress(FileNotFoundError, PermissionError):
            if self.group.rank == 0 or self.owner.removes_records():
                files.create(Record.BEGUN.locate(self.folder, checkpoint))
        with suppress(FileNotFoundError):  # Rank 0 may just remove the empty folder of a repetition.
            checkpoint.mkdir(parents=True, exist_ok=True)
        checkpoint.mkdir(parents=True, exist_ok=True)
        try:
            yield
            self._require_undeleted(checkpoint)
            if self.group.rank == 0 and not files.list_data(checkpoint):
                raise RuntimeError(f"rank 0 has written nothing into {checkpoint}")
            if self.group.size > 1:
                files.sync_local_writes(checkpoint)
            file_list = marks.list_stored_files(checkpoint) if self.group.size == 1 else ""
            files.sync(checkpoint, checkpoint.parent, self.folder)
            self._require_undeleted(checkpoint)
        except Exception:
            with suppress(OSError):
                (checkpoint / self.name_mark("failed")).touch()
            raise
        marks.create_mark(checkpoint / self.name_mark(), file_list)
        self._require_undeleted(checkpoint)
        if self.group.size == 1 or self._is_to_list_files(checkpoint):
            self._finish(checkpoint)

    def _require_undeleted(self, checkpoint: Path) -> None:
        if Record.DISCARDED.locate(self.folder, checkpoint).exists():
            raise RuntimeError(f"{checkpoint} was deleted during its save. Does another job use {self.folder}?")

    def _is_to_list_files(self, checkpoint: Path) -> bool:
        """Tell whether all ranks have marked, and this is the one rank that goes through all of their files.

        That is rank 0, unless it would have to wait long. It then leaves a record, which only one rank can remove.
        """
        record, size = Record.DELEGATED.locate(self.folder, checkpoint), self.group.size
        timeout_s = _NEXT_MARK_TIMEOUT_S if self.group.token else 0  # Without a store, the others may not run at all.

        def has_marked(rank: int) -> bool:
            os.scandir(checkpoint).close()  # Opening a folder lets NFS check what it has cached of it.
            return (checkpoint / f"saved-by-{rank}-of-{size}").exists()

        with suppress(OSError):
            if self.group.rank == 0:
                if all(wait_until(partial(has_marked, rank), timeout_s) for rank in range(1, size)):
                    return True
                record.touch()
            # In a random order, a rank that is not the last soon finds a missing mark.
            if record.exists() and all(map(has_marked, random.Random().sample(range(size), size))):
                record.unlink()
                return True
        return False

    def _finish(self, checkpoint: Path) -> None:
        """Add the file list to a checkpoint that has just become complete, and forget that its save has begun."""
        if self.group.size > 1:
            try:
                file_list = marks.list_stored_files(checkpoint)
            except OSError:  # Some data is not stored, so the checkpoint must not count.
                (checkpoint / self.name_mark()).unlink(missing_ok=True)
                raise
            self._require_undeleted(checkpoint)
            try:
                marks.add_file_list(checkpoint / self.name_mark(), file_list)
            except OSError as error:
                logger.warning("%s is complete, but later damage to it will not show: %s", checkpoint, error)
        with suppress(OSError):
            (record := Record.BEGUN.locate(self.folder, checkpoint)).unlink()
            files.sync(record.parent)

    def tidy(
        self, step: int, keep: int | None, find_best: Callable[[Path], set[int]] = lambda _: set(), *, is_saved: bool
    ) -> None:
        """On rank 0, delete what is not needed. ``find_best`` names the steps that must stay with a checkpoint."""
        if self.group.rank != 0:
            return
        try:
            checkpoints = read_checkpoints(self.folder)
            # A start that begins after this check needs only what is kept.
            if not self.owner.is_latest():
                logger.warning(
                    "deleting no checkpoints, because %s has a later start than %d", self.folder, self.number
                )
                return
            if self.owner.has_open_rollback():
                self.owner.finish_rollbacks()
                checkpoints = read_checkpoints(self.folder)
            self.owner.forget_complete_saves(checkpoints)
            checkpoints = self._delete_failures(checkpoints, None if is_saved else step)
            whole, edited = cache(partial(is_whole, self.folder)), cache(partial(is_only_edited, self.folder))
            resumed = choice.choose_resumed([each for each in checkpoints if not each.is_users_copy], whole, edited)
            doomed = choice.choose_leftovers(checkpoints, self.number, resumed)
            history = choice.list_history(checkpoints, self.number)
            has_saved = any(each.start in (self.number, PUBLISHED) and each.step in self.saves for each in history)
            unfinished = (it for it in checkpoints if it.start == self.number and it.status is Status.UNFINISHED)
            if not is_saved and not has_saved and any(each.step < step and not each.is_torn for each in unfinished):
                logger.warning("no save into %s is complete yet. Every rank must enter new_checkpoint", self.folder)
            if keep is not None and not self.owner.has_open_rollback():  # Until then, the history is the old one.
                # The next start prefers a published save of the newest step, which may name another best one.
                newest = {choice.choose_resumed(checkpoints, whole, edited, start) for start in (self.number, None)}
                doomed += choice.choose_surplus(
                    [each for each in checkpoints if each not in doomed],
                    own_start=self.number,
                    step=step,
                    keep=keep,
                    best_steps={best for each in newest if each for best in find_best(self.folder / each.path)},
                    loading=() if has_saved else self._find_resumed(checkpoints),
                    is_whole=whole,
                    is_only_edited=edited,
                )
            if doomed:  # Another rank may not have stored its mark yet, and a resumed checkpoint may not be synced.
                for checkpoint in {*history[:1], *[each for each in history if each.step <= step][:1]}:
                    files.sync_data(self.folder / checkpoint.path)
            self._delete(doomed)
        except (OSError, ValueError) as error:  # This need not end the training.
            logger.warning("deleting no checkpoints in %s: %s", self.folder, error)

    def _delete_failures(self, checkpoints: list[Checkpoint], next_step: int | None) -> list[Checkpoint]:
        """Delete the incomplete saves that would fill the volume, and return the remaining checkpoints."""
        self._delete(repeated := choice.choose_repeated(checkpoints, self.number, next_step))
        checkpoints = [each for each in checkpoints if each not in repeated]
        if next_step is None or not any(each.is_torn for each in checkpoints):
            return checkpoints
        whole_bytes = sum(files.measure(self.folder / each.path) for each in choice.list_history(checkpoints)[:1])
        if torn := choice.choose_torn(checkpoints, self.number, files.read_free_bytes(self.folder), whole_bytes):
            logger.warning("%s is nearly full, so the saves that have failed there are deleted", self.folder)
            self._delete(torn)
        return [each for each in checkpoints if each not in torn]

    def _delete(self, checkpoints: Sequence[Checkpoint]) -> None:
        """Delete these, and go on if one is write-protected or another user's."""
        for checkpoint in checkpoints:
            try:
                self.owner.delete(checkpoint)
            except OSError as error:
                if self.owner.is_latest() and checkpoint not in self.warned:
                    self.warned.add(checkpoint)
                    logger.warning(
                        "%s stays in addition to the limit, because it cannot be deleted: %s",
                        *(self.folder / checkpoint.path, error.strerror or error),
                    )

    def _find_resumed(self, checkpoints: Sequence[Checkpoint]) -> list[Checkpoint]:
        """Return the checkpoint that this start has resumed, or all of its step if it is not where it was."""
        of_step = [each for each in checkpoints if each.step == self.resumed_step]
        return [each for each in of_step if self.folder / each.path == self.resumed] or of_step
