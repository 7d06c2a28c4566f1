"""Decides which checkpoint a training resumes from, and which checkpoints are deleted.

Each start of the workers has a number. The history of a training consists of its complete checkpoints, except those
that a rollback has abandoned. Within the history the highest step wins, even if stale workers have saved it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum

PUBLISHED = 0
"""This stands for the start of a checkpoint that lies directly in the folder, where Trainer expects it."""


class Status(Enum):
    UNFINISHED = "unfinished"  # Some rank may still write.
    FAILED = "failed"  # It can never become complete.
    COMPLETE = "complete"
    ABANDONED = "abandoned"  # It is complete, but the user has gone back to before it.


@dataclass(frozen=True)
class Checkpoint:
    path: str  # It is relative to the folder.
    step: int
    start: int
    status: Status
    repetition: int = 0  # How often its start had saved this step before.
    is_users_copy: bool = False  # The user may remove it at any time, so it cannot replace its original.


class Phase(Enum):
    PROPOSED = "proposed"  # The rollback counts once its start has a complete checkpoint.
    DECIDED = "decided"
    DONE = "done"  # The abandoned checkpoints were moved away, so whatever is published now is of the new history.


@dataclass(frozen=True)
class Rollback:
    """Abandons what the starts before ``start`` have saved, or will save, from ``first_step`` on."""

    start: int
    first_step: int
    phase: Phase
    is_inferred: bool = False  # The user has named no checkpoint, so the abandoned ones must not be deleted.

    def is_in_force(self, checkpoints: Sequence[Checkpoint]) -> bool:
        has_saved = any(each.start == self.start and each.status is Status.COMPLETE for each in checkpoints)
        return has_saved or self.phase is not Phase.PROPOSED

    def abandons(self, checkpoint: Checkpoint) -> bool:
        if checkpoint.status is not Status.COMPLETE or checkpoint.step < self.first_step:
            return False
        return self.phase is not Phase.DONE if checkpoint.start == PUBLISHED else checkpoint.start < self.start


def apply_rollbacks(checkpoints: Sequence[Checkpoint], rollbacks: Sequence[Rollback]) -> list[Checkpoint]:
    """Give the status ``ABANDONED`` to what has left the history. Leave it out if it must never be deleted."""
    in_force = [rollback for rollback in rollbacks if rollback.is_in_force(checkpoints)]
    return [
        replace(each, status=Status.ABANDONED) if any(rollback.abandons(each) for rollback in in_force) else each
        for each in checkpoints
        if not any(rollback.is_inferred and rollback.abandons(each) for rollback in in_force)
    ]


def list_history(checkpoints: Sequence[Checkpoint], own_start: int | None = None) -> list[Checkpoint]:
    """Return one complete checkpoint for each step, newest first.

    Of several with one step, a start prefers its own, then the published one, and then that of the latest start.
    A user's copy comes last.
    """

    def precedence(each: Checkpoint) -> tuple[int, ...]:
        is_own, is_published = each.start == own_start, each.start == PUBLISHED
        return each.step, not each.is_users_copy, is_own, is_published, each.start, each.repetition

    by_step = {each.step: each for each in sorted(checkpoints, key=precedence) if each.status is Status.COMPLETE}
    return list(reversed(by_step.values()))


def choose_checkpoint(checkpoints: Sequence[Checkpoint]) -> Checkpoint | None:
    """Return the checkpoint to resume from."""
    return next(iter(list_history(checkpoints)), None)


def choose_superseded_steps(history: Sequence[Checkpoint], *, whole: set[int], older: set[int]) -> set[int]:
    """Return the steps at which a plain Trainer's checkpoints must give way to ``history``.

    Its checkpoints of the steps ``whole`` can be loaded. Those of ``older`` were written before the history's newest.
    """
    ahead = {step for step in whole | older if step >= history[0].step}
    if ahead - older:  # The plain Trainer has overtaken the history, so the training goes on with its checkpoints.
        return ahead & older
    return ahead | (whole & {each.step for each in history})


def choose_leftovers(checkpoints: Sequence[Checkpoint], own_start: int) -> list[Checkpoint]:
    """Return the saves for which nobody waits: those that have failed, and the unfinished ones of earlier starts."""
    return [
        each
        for each in checkpoints
        if each.status is Status.FAILED or (each.status is Status.UNFINISHED and each.start < own_start)
    ]


def choose_early_leftovers(checkpoints: Sequence[Checkpoint]) -> list[Checkpoint]:
    """Return the leftovers that a start deletes before it saves.

    It may be only an evaluation beside the job, so it leaves alone the last start that has begun a save.
    """
    return choose_leftovers(checkpoints, max((each.start for each in checkpoints), default=0))


def choose_surplus(
    checkpoints: Sequence[Checkpoint],
    *,
    own_start: int,
    step: int,
    keep: int,
    best_steps: Collection[int],
    loading: Collection[Checkpoint],
) -> list[Checkpoint]:
    """Return what exceeds the limit ``keep`` when the training has reached ``step``.

    The newest and the best checkpoints always stay, and count towards the limit. Abandoned ones count as the oldest.
    What is ahead of ``step``, and what a slow rank may still be ``loading``, stays in addition.
    """
    history = [each for each in list_history(checkpoints, own_start) if each.step <= step]
    if not history:
        return []
    abandoned = sorted((each for each in checkpoints if each.status is Status.ABANDONED), key=lambda each: -each.step)
    needed = [each for each in history if each is history[0] or each.step in best_steps]
    others = [each for each in history + abandoned if each not in needed]
    kept = (needed + others)[: max(keep, len(needed))]

    def is_surplus(each: Checkpoint) -> bool:
        if each.status is Status.COMPLETE:
            return each.step <= step and each not in loading
        return each.status is Status.ABANDONED or (len(history) >= keep and each.step < history[keep - 1].step)

    return [each for each in checkpoints if each not in kept and is_surplus(each)]
