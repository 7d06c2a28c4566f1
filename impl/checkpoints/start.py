"""Performs one rank's part in one start of the workers: it resumes, saves, and deletes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rallypoint.impl.checkpoints import files
from rallypoint.impl.checkpoints.folder import Owner, discard_record, logger, read_checkpoints, start_name
from rallypoint.impl.checkpoints.group import Group
from rallypoint.model.checkpoints import choice
from rallypoint.model.checkpoints.choice import PUBLISHED, Checkpoint, Phase, Rollback, Status

_SAVES_BEFORE_WARNING = 3


@dataclass(frozen=True)
class Start:
    folder: Path
    number: int
    group: Group
    resumed: Path | None
    saves: list[int] = field(default_factory=list)  # The steps that this rank has begun to save.

    @classmethod
    def begin(cls, folder: Path, prepare: Callable[[Owner], None] = lambda _: None) -> Start:
        """Let rank 0 take over the folder, ``prepare`` it, and choose the checkpoint for all ranks."""
        group = Group.find()
        decision: list[Any] = [None, None]
        if group.rank == 0:
            owner = Owner.take_over(folder)
            prepare(owner)
            group.leave_token(folder, owner.number)
            newest = choice.choose_checkpoint(read_checkpoints(folder))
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
        parent = start_name(self.number) + "-again" * self.saves.count(step)
        self.saves.append(step)
        while (self.folder / parent / f"checkpoint-{step}" / self._mark("saved")).exists():  # A child has saved it.
            parent += "-again"
        return self.folder / parent / f"checkpoint-{step}"

    def _mark(self, outcome: str) -> str:
        return f"{outcome}-by-{self.group.rank}-of-{self.group.size}"

    @contextmanager
    def writing(self, checkpoint: Path) -> Iterator[None]:
        """Create the checkpoint's folder. After the block, store what is in it, and then add this rank's mark."""
        checkpoint.mkdir(parents=True, exist_ok=True)
        try:
            yield
            if (self.folder / discard_record(checkpoint)).exists():
                raise RuntimeError(f"{checkpoint} was deleted during its save. Does another job use {self.folder}?")
            if self.group.rank == 0 and not files.list_data(checkpoint):
                raise RuntimeError(f"rank 0 has written nothing into {checkpoint}")
            files.sync_data(checkpoint)
            files.sync(checkpoint.parent, self.folder)
        except Exception:
            with suppress(OSError):
                (checkpoint / self._mark("failed")).touch()
            raise
        files.create(checkpoint / self._mark("saved"))

    def tidy(self, step: int, keep: int | None, find_best: Callable[[Path], set[int]] = lambda _: set()) -> None:
        """On rank 0, delete what is not needed. ``find_best`` names the steps that must stay with a checkpoint."""
        if self.group.rank != 0:
            return
        try:
            checkpoints = read_checkpoints(self.folder)
            # A start of an earlier release fences nobody. If it begins after this check, it needs only what is kept.
            if not self.owner.is_latest():
                logger.warning(
                    "deleting no checkpoints, because %s has a later start than %d", self.folder, self.number
                )
                return
            if self.owner.finish_rollbacks():
                checkpoints = read_checkpoints(self.folder)
            leftovers = choice.choose_leftovers(checkpoints, self.number)
            for checkpoint in leftovers:
                self.owner.delete(checkpoint)
            self._warn_if_none_completes(checkpoints)
            if keep is not None and not self.owner.has_open_rollback():  # Until then, the history is the old one.
                self._delete_surplus([each for each in checkpoints if each not in leftovers], step, keep, find_best)
        except (OSError, ValueError) as error:  # This need not end the training.
            logger.warning("deleting no checkpoints in %s: %s", self.folder, error)

    def _delete_surplus(
        self, checkpoints: Sequence[Checkpoint], step: int, keep: int, find_best: Callable[[Path], set[int]]
    ) -> None:
        if not (history := choice.list_history(checkpoints, self.number)):
            return
        surplus = choice.choose_surplus(
            checkpoints,
            own_start=self.number,
            step=step,
            keep=keep,
            best_steps=find_best(self.folder / history[0].path),
            loading=() if self._has_completed(history) else self._find_resumed(checkpoints),
        )
        if surplus:  # Another rank may not have stored its mark yet, and earlier releases have stored nothing.
            for checkpoint in {history[0], next(each for each in history if each.step <= step)}:
                files.sync_data(self.folder / checkpoint.path)
        for checkpoint in surplus:
            self.owner.delete(checkpoint)

    def _find_resumed(self, checkpoints: Sequence[Checkpoint]) -> list[Checkpoint]:
        """Return the checkpoint that this start has resumed, or all of its step if it is not where it was."""
        of_step = [each for each in checkpoints if each.step == self.resumed_step]
        return [each for each in of_step if self.folder / each.path == self.resumed] or of_step

    def _has_completed(self, checkpoints: Sequence[Checkpoint]) -> bool:
        own = (each for each in checkpoints if each.start in (self.number, PUBLISHED) and each.step in self.saves)
        return any(each.status is Status.COMPLETE for each in own)

    def _warn_if_none_completes(self, checkpoints: Sequence[Checkpoint]) -> None:
        if len(self.saves) >= _SAVES_BEFORE_WARNING and not self._has_completed(checkpoints):
            logger.warning(
                "no checkpoint in %s is complete, so none can be resumed. Every rank must enter new_checkpoint",
                self.folder / start_name(self.number),
            )
