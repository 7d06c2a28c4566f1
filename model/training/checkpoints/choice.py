"""Decides which checkpoint a training resumes from, and which checkpoints are deleted.

Each start of the workers has a number. The history of a training consists of its complete checkpoints, except those
that a rollback has abandoned. Within the history the highest step wins, even if stale workers have saved it.

A save that is not complete may hold the only copy of a model, as when only rank 0 enters it. So it stays until a
complete checkpoint has reached its step, unless failures would fill the volume. A complete one stays until enough newer
ones are complete. A missing file is no evidence for a deletion, because a copy of the folder may have lost it.

A complete checkpoint is *whole* if it still has the files that its marks list. Damage cannot be told from an edit, so
one that is not whole remains complete. The training only prefers the newest whole one, and keeps what it prefers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum

PUBLISHED = 0
"""This stands for the start of a checkpoint that lies directly in the folder, where Trainer expects it."""


class Status(Enum):
    COMPLETE = "complete"
    UNFINISHED = "unfinished"  # Its save has begun, and some rank may still write.
    FAILED = "failed"  # Its save has raised an error, or its deletion has begun.
    DAMAGED = "damaged"  # It is this training's, but a mark is missing. It may have been complete.
    UNKNOWN = "unknown"  # Only its name says that it is a checkpoint, so it is never deleted.
    ABANDONED = "abandoned"  # The user has gone back to before it.
    REMOVED = "removed"  # It is an alias, and the user has removed the published checkpoint.


@dataclass(frozen=True)
class Checkpoint:
    path: str  # It is relative to the folder.
    step: int
    start: int
    status: Status
    repetition: int = 0  # How often its start had saved this step before.
    is_users_copy: bool = False  # It is never changed. The user may remove it at any time, so it replaces nothing.
    is_alias: bool = False  # Its files are hard links to those of the published checkpoint of its step.
    size: int = 0  # The bytes of its data. They are counted only if it is not complete.
    is_torn: bool = False  # It is not complete, and either a rank has failed in it, or rank 0 has not finished it.


class Phase(Enum):
    PROPOSED = "proposed"  # The rollback counts once its start has a complete checkpoint.
    DECIDED = "decided"
    DONE = "done"  # The abandoned checkpoints were moved away, so whatever is published now is of the new history.


@dataclass(frozen=True)
class Rollback:
    """Abandons what the starts before ``start`` have saved, or will save, from ``first_step`` on.

    A launch that loads an earlier checkpoint by itself is a rollback, too, from its first complete save on. If that is
    only inferred from the step of the save, it could be a mistake, so what it abandons is never deleted.
    """

    start: int
    first_step: int
    phase: Phase
    is_inferred: bool = False  # The user has named no checkpoint, so the abandoned ones must not be deleted.

    def is_in_force(self, checkpoints: Sequence[Checkpoint]) -> bool:
        has_saved = any(each.start == self.start and each.status is Status.COMPLETE for each in checkpoints)
        return has_saved or self.phase is not Phase.PROPOSED

    def covers(self, checkpoint: Checkpoint) -> bool:
        is_earlier = self.phase is not Phase.DONE if checkpoint.start == PUBLISHED else checkpoint.start < self.start
        return is_earlier and checkpoint.step >= self.first_step

    def abandons(self, checkpoint: Checkpoint) -> bool:
        return checkpoint.status in (Status.COMPLETE, Status.DAMAGED) and self.covers(checkpoint)


def apply_rollbacks(checkpoints: Sequence[Checkpoint], rollbacks: Sequence[Rollback]) -> list[Checkpoint]:
    """Give the status ``ABANDONED`` to what has left the history. Leave it out if it must never be deleted."""
    in_force = [rollback for rollback in rollbacks if rollback.is_in_force(checkpoints)]
    return [
        replace(each, status=Status.ABANDONED) if any(rollback.abandons(each) for rollback in in_force) else each
        for each in checkpoints
        if not any(rollback.is_inferred and rollback.abandons(each) for rollback in in_force)
    ]


def list_complete(checkpoints: Sequence[Checkpoint], own_start: int | None = None) -> list[Checkpoint]:
    """Return the complete checkpoints, newest first.

    Of several with one step, a start prefers its own, then the published one, and then that of the latest start.
    Aliases and a user's copies come last.
    """

    def precedence(each: Checkpoint) -> tuple[int, ...]:
        is_own, is_published = each.start == own_start, each.start == PUBLISHED
        return each.step, not each.is_users_copy, not each.is_alias, is_own, is_published, each.start, each.repetition

    return sorted((each for each in checkpoints if each.status is Status.COMPLETE), key=precedence, reverse=True)


def list_history(checkpoints: Sequence[Checkpoint], own_start: int | None = None) -> list[Checkpoint]:
    """Return the preferred complete checkpoint of each step, newest first."""
    by_step: dict[int, Checkpoint] = {}
    for each in list_complete(checkpoints, own_start):
        by_step.setdefault(each.step, each)
    return list(by_step.values())


def choose_resumed(
    checkpoints: Sequence[Checkpoint],
    is_whole: Callable[[Checkpoint], bool],
    is_only_edited: Callable[[Checkpoint, Checkpoint], bool],
    own_start: int | None = None,
) -> Checkpoint | None:
    """Return the newest whole checkpoint, or else the newest complete one.

    A later step goes first if it ``is_only_edited`` in comparison with the whole one. Otherwise a script that edits
    each checkpoint would go back to the same whole one after every restart. If none is whole, the newest one gives way
    only to one that is merely edited, and that has what the newest one has lost.
    """
    if not (complete := list_complete(checkpoints, own_start)):
        return None
    if whole := next(filter(is_whole, complete), None):
        return next((each for each in complete if each.step > whole.step and is_only_edited(each, whole)), whole)
    newest, *others = complete
    return next((each for each in others if not is_only_edited(newest, each) and is_only_edited(each, newest)), newest)


def list_doubtful(checkpoints: Sequence[Checkpoint]) -> list[Checkpoint]:
    """Return the checkpoints that may have been complete, newest first. No training starts at step 0 beside one."""
    doubtful = (each for each in checkpoints if each.status in (Status.UNKNOWN, Status.DAMAGED))
    return sorted(doubtful, key=lambda each: -each.step)


def choose_superseded_steps(history: Sequence[Checkpoint], *, whole: set[int], older: set[int]) -> set[int]:
    """Return the steps at which a plain Trainer's checkpoints must give way to ``history``.

    Its checkpoints of the steps ``whole`` can be loaded. Those of ``older`` were written before the history's newest.
    """
    ahead = {step for step in whole | older if step >= history[0].step}
    if ahead - older:  # The plain Trainer has overtaken the history, so the training goes on with its checkpoints.
        return ahead & older
    return ahead | (whole & {each.step for each in history})


def _has_ended(save: Checkpoint, own_start: int) -> bool:
    """Tell whether this is an incomplete save that nobody waits for."""
    is_interrupted = save.status is Status.UNFINISHED and save.start < own_start
    return (is_interrupted or save.status is Status.FAILED) and not save.is_users_copy


def choose_leftovers(checkpoints: Sequence[Checkpoint], own_start: int, resumed: Checkpoint | None) -> list[Checkpoint]:
    """Return the removed aliases, and the incomplete saves whose step the checkpoint ``resumed`` has reached."""
    reached = [each for each in checkpoints if resumed and each.step <= resumed.step and _has_ended(each, own_start)]
    return reached + [each for each in checkpoints if each.status is Status.REMOVED and not each.is_users_copy]


def choose_repeated(
    checkpoints: Sequence[Checkpoint], own_start: int, next_step: int | None = None
) -> list[Checkpoint]:
    """Return the incomplete saves that give way to other attempts at their step, so that failures fill no volume.

    The latest attempt stays, which may be the coming one at ``next_step``. Of the earlier ones, the largest torn one
    and the largest other one stay.
    """
    ended = sorted((it for it in checkpoints if _has_ended(it, own_start)), key=lambda it: (it.start, it.repetition))
    latest = {each.step: each for each in ended if each.step != next_step}
    earlier = [each for each in reversed(ended) if each != latest.get(each.step)]
    largest = {(each.step, each.is_torn): each for each in sorted(earlier, key=lambda it: it.size)}
    return [each for each in earlier if each != largest[each.step, each.is_torn]]


def choose_torn(
    checkpoints: Sequence[Checkpoint], own_start: int, free_bytes: float, whole_bytes: int = 0
) -> list[Checkpoint]:
    """Return the torn saves if the next save would not fit, because no checkpoint could then reach their steps.

    That save is taken to be as large as each of them, and as the last checkpoint, which has ``whole_bytes``.
    """
    torn = [each for each in checkpoints if each.is_torn and _has_ended(each, own_start)]
    return torn if any(max(each.size, whole_bytes) >= free_bytes for each in torn) else []


def choose_surplus(
    checkpoints: Sequence[Checkpoint],
    *,
    own_start: int,
    step: int,
    keep: int,
    best_steps: Collection[int],
    loading: Collection[Checkpoint],
    is_whole: Callable[[Checkpoint], bool],
    is_only_edited: Callable[[Checkpoint, Checkpoint], bool],
) -> list[Checkpoint]:
    """Return what exceeds the limit ``keep`` when the training has reached ``step``.

    The newest and the best steps always stay. The other steps fill the limit, then the abandoned checkpoints, and last
    the earlier saves of a step. What is ahead of ``step``, what a slow rank may still be ``loading``, and a whole save
    of each best step stay in addition. If a start would pass over the newest one, so do its choice and the newest
    whole checkpoint.
    """
    own = [each for each in checkpoints if not each.is_users_copy]
    saves = [each for each in list_complete(own, own_start) if each.step <= step]
    if not (history := list_history(saves, own_start)):
        return []
    abandoned = sorted((each for each in own if each.status is Status.ABANDONED), key=lambda each: -each.step)
    repeated = [each for each in saves if each not in history and not each.is_alias]
    needed = [each for each in history if each is history[0] or each.step in best_steps]
    others = [each for each in history + abandoned + repeated if each not in needed]
    kept = (needed + others)[: max(keep, len(needed))]

    whole = list_history(list(filter(is_whole, saves)), own_start)
    kept += [each for each in whole if each.step in best_steps]
    if (resumed := choose_resumed(saves, is_whole, is_only_edited, own_start)) and resumed is not history[0]:
        spared = [resumed, *whole[:1]]  # If one of them is an alias, it needs the published checkpoint of its step.
        kept += spared + [each for each in history if any(each.step == other.step for other in spared)]
    kept_steps = {each.step for each in kept if each.status is Status.COMPLETE}

    def is_surplus(each: Checkpoint) -> bool:
        if each.status is Status.COMPLETE:
            return each.step <= step and not (each.is_alias and each.step in kept_steps) and each not in loading
        if each.status in (Status.DAMAGED, Status.UNFINISHED):
            is_old = len(history) >= keep and each.step < history[keep - 1].step
            return is_old and any(each.step < other.step for other in whole) and each.step not in best_steps
        return each.status is Status.ABANDONED

    return [each for each in own if each not in kept and is_surplus(each)]
