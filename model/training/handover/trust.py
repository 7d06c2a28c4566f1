"""Decides whether the training can go on from the state of a worker whose round has broken.

A version names the state at the end of a commit. But a script also works between its commits: it reads a batch,
validates, saves, or decides to stop. ``Progress`` says how far that work had come. If the next round can neither repeat
it nor do without it, the worker has a ``Doubt`` and gives up its state. In ``Handover.tla``, that is the action
``GiveUp``. So the job goes on from another holder, or from its checkpoint, as it would without ``keep_workers``.

Only ``after_step`` is repeated. For other work, the job goes back if it seems to have lost the end of the last step, a
change of an entry, a ``break``, or the last regular save. A save is assumed when the script's thread writes
``MIN_SHARE_OF_WEIGHTS`` of the size of the trained weights (``impl/training/rounds/writes.py``). These guesses err in
both directions:

* A validation or a save is skipped if it is irregular or leaves no trace. ``async_save`` leaves none, because another
  thread writes. The log names the step if a survivor has noticed the interruption.
* A finished training goes back without need if another large file, such as a profiler's trace, was taken for a save.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from enum import Enum, IntEnum, auto
from typing import NamedTuple

from rallypoint.model.training.handover.plan import FRESH, HandoverPlan, Version

ADVICE = "Use one loop of round.steps, and pass such work as its after_step, which is repeated after a fault"
RULES = "See docs/guides/survivors.md#the-rules-for-a-script"


class Position(IntEnum):
    """The last point that a worker has passed since it committed a step."""

    COMMITTED = auto()
    STEP_ENDED = auto()
    """It has come to the end of the loop's body."""
    CONFIRMED = auto()
    """All ranks have done so, and have returned from ``after_step``."""
    LOOP_ENDED = auto()
    """That was the last step of a call of ``round.steps``."""
    NEXT_LOOP_BEGUN = auto()
    FINISHED = auto()
    """All ranks have come to the end of ``with round:``."""


class Saves(NamedTuple):
    """When the script has saved. A rank may be lost in a save while the others go on and notice nothing."""

    last_step: int = 0
    interval: int = 0
    """The greatest common divisor of the distances between the saves."""
    is_one_skipped: bool = False
    """Whether a fault has come when a save was due, and none has followed."""

    def add(self, step: int) -> Saves:
        return Saves(step, math.gcd(self.interval, step - self.last_step) if self.last_step else 0)

    def is_due(self, step: int) -> bool:
        """Return whether the earlier saves suggest another one at this step.

        After a single save, it is unknown whether the script counts its steps from 0 or from 1.
        """
        intervals = [self.interval] if self.interval else [self.last_step, self.last_step - 1]
        return step > self.last_step and any(each > 0 and (step - self.last_step) % each == 0 for each in intervals)


class Progress(NamedTuple):
    """How far the script has come since its last commit, and which entries it has changed.

    It is handed over with the state. A state that was built or loaded has the defaults.
    """

    position: Position = Position.CONFIRMED
    is_between_loops: bool = False
    """Whether this worker has ended a loop of ``round.steps``, and has not begun the next."""
    has_ended_block: bool = False
    """Whether it has come to the end of ``with round:``, or has left its loop with ``break``."""
    is_stopped: bool = False
    """Whether the ranks have agreed to take no further step."""
    total: int | None = None
    """The argument of the last call of ``round.steps``, if the script uses that."""
    uses_after_step: bool = False
    changed_by_steps: frozenset[str] = frozenset()
    """The entries that a step has ever changed, up to the end of its commit or in ``after_step``."""
    changed_after_commits: frozenset[str] = frozenset()
    """The entries that the script has ever changed between a commit and the next step, outside ``after_step``."""
    changed_after_last_commit: frozenset[str] = frozenset()
    unconfirmed: frozenset[str] = frozenset()
    """The entries that occasional work has just changed. Another rank may have been lost in the middle of that work."""
    differing: frozenset[str] = frozenset()
    """The entries in which the ranks differed at the last vote."""
    saves: Saves = Saves()


class Findings(NamedTuple):
    """What a worker finds in its state when it leaves a round. Each set holds names of entries."""

    not_finite: frozenset[str] = frozenset()
    changed_weights: frozenset[str] = frozenset()
    changed_values: frozenset[str] = frozenset()
    """Both count from the last savepoint on, which has a copy of the small values and none of the weights."""
    accumulating: frozenset[str] = frozenset()
    """These had gradients that the last commit has not applied."""
    small: frozenset[str] = frozenset()
    is_evaluating: bool = False
    lost_buffers: frozenset[str] = frozenset()
    """These have a changed buffer that the savepoint cannot restore, or that a new worker would not get."""
    reshaped: frozenset[str] = frozenset()


class Doubt(Enum):
    NOT_FINITE = "{} has values that are not finite"
    UNREADABLE = "{} cannot be read or pickled, so each rank keeps its own"
    REPLACED = "{} has been added, replaced or removed after the call of rounds, so no new worker can load it. " + RULES
    RESHAPED = "{} has other weights or buffers than at the call of rounds, so no new worker can load it. " + RULES
    PARTIAL = "{} exists on some ranks only, so no rank can stand in for another"
    CHANGED = "{} has changed outside a commit, which cannot be undone. " + RULES
    BUFFER_LOST = (
        "{} has changed a buffer that cannot be restored: one of over 1 MiB, one with a new shape, "
        "one that is not persistent, or a module's extra state"
    )
    ACCUMULATING = "{} had accumulated gradients, which are lost. Make all micro-batches of an update one step"
    DIFFERING = (
        "{} differs between the ranks, so no rank can stand in for another. Each keeps its own values, as in plain DDP"
    )
    MOVED = (
        "{} does not go on where it was. Does its load_state_dict restore the position, and does only a step move it? "
        "Let round.steps be the first argument of zip, and skip the finished epochs"
    )
    WORK_LOST = "a fault has interrupted the work after a commit, and {} may depend on that work. " + ADVICE
    END_LOST = "the work after the last commit of a loop may be unfinished, and is not repeated. " + ADVICE
    SAVE_LOST = "a fault has come after a commit when a save was due, and no later save has followed. " + ADVICE
    STOP_LOST = "the script had left its loop, and would now train on. Call round.stop() in after_step instead"

    def describe(self, names: Iterable[str] = ()) -> str:
        return self.value.format(name_entries(names))


def name_entries(names: Iterable[str]) -> str:
    return "the state's " + " and ".join(sorted(map(repr, names)))


def note_commit(progress: Progress, *, is_step: bool) -> Progress:
    """Return the progress after a commit.

    A commit that is no step has loaded a checkpoint, and no work has to follow that.
    """
    return progress._replace(
        position=Position.COMMITTED if is_step else Position.CONFIRMED,
        is_between_loops=False,
        has_ended_block=False,
        is_stopped=False,
        unconfirmed=frozenset(),
    )


def note_step(progress: Progress, changed: frozenset[str]) -> Progress:
    """Note the entries that a step has changed.

    Without ``round.steps``, a step includes the work after the last commit. So only the last one counts.
    """
    earlier = frozenset() if progress.total is None else progress.changed_by_steps
    return progress._replace(changed_by_steps=earlier | changed)


def note_extra_commit(progress: Progress, changed: frozenset[str]) -> Progress:
    """Note the entries that a commit between two steps has changed.

    Such a commit is itself work that a fault can skip.
    """
    return progress._replace(changed_after_commits=progress.changed_after_commits | changed)


def note_leaving_loop(progress: Progress) -> Progress:
    """Note that the script has gone on outside an unfinished loop.

    After a commit, that looks like a decision to stop.
    """
    has_stopped = progress.has_ended_block or progress.position is Position.COMMITTED
    return progress._replace(is_between_loops=True, has_ended_block=has_stopped)


def note_skipped_work(inherited: Progress, step: int) -> Progress:
    """Note a save as skipped, if it was due in the unconfirmed work after the last commit.

    Call this when a round takes its first step without having repeated that work.
    """
    if inherited.position is Position.CONFIRMED or not inherited.saves.is_due(step):
        return inherited
    return inherited._replace(saves=inherited.saves._replace(is_one_skipped=True))


def note_work_after_commit(progress: Progress, changed: frozenset[str]) -> Progress:
    """Note that the script has changed these entries between a commit and the next step."""
    return progress._replace(
        changed_after_commits=progress.changed_after_commits | changed,
        changed_after_last_commit=changed,
        unconfirmed=progress.unconfirmed | (changed - progress.changed_after_last_commit),
    )


def find_dependents(progress: Progress, findings: Findings) -> frozenset[str]:
    """Return the entries that depend on the work after a commit.

    An entry that no step changes, such as the best loss, is there for other work, which may not have run yet. Without
    ``round.steps``, only an evaluation shows that the script was at such work.
    """
    is_after_commit = progress.total is not None or findings.is_evaluating
    may_have_other_work = progress.is_between_loops or (is_after_commit and not progress.uses_after_step)
    idle = findings.small - progress.changed_by_steps if may_have_other_work else frozenset()
    return progress.changed_after_commits | findings.changed_values | idle


def find_doubt(progress: Progress, findings: Findings, *, is_checked: bool) -> str:
    """Return why a worker that leaves its round gives up its state, or ""."""
    interrupted = find_dependents(progress, findings) if progress.position is Position.COMMITTED else frozenset()
    doubts = {Doubt.NOT_FINITE: findings.not_finite, Doubt.RESHAPED: findings.reshaped}
    if is_checked:
        doubts |= {
            Doubt.CHANGED: findings.changed_weights,
            Doubt.BUFFER_LOST: findings.lost_buffers,
            Doubt.ACCUMULATING: findings.accumulating,
            Doubt.WORK_LOST: interrupted | progress.unconfirmed,
        }
    return next((doubt.describe(names) for doubt, names in doubts.items() if names), "")


def must_end_job_for_drift(began_with: Version) -> bool:
    """Return whether weights or plain values that differ between the ranks end the job.

    In a round that began with a kept state, the hand-over may be the cause, and a checkpoint may already be wrong.
    Otherwise the script itself lets them differ, as it would in plain DDP, and its state only cannot be kept.
    """
    return began_with != FRESH


def find_doubt_at_arrival(inherited: Progress, *, is_resized: bool) -> str:
    """Return why a new round must not use a state in which the ranks have differed, or "".

    At another world size, no run without faults exists with which the values of each rank would have to agree.
    """
    return Doubt.DIFFERING.describe(inherited.differing) if inherited.differing and not is_resized else ""


def find_doubt_at_first_step(inherited: Progress, dependents: frozenset[str]) -> str:
    """Return why a round must not take a step, if it has repeated nothing of what followed the last commit."""
    if inherited.has_ended_block:
        return Doubt.STOP_LOST.describe()
    return Doubt.WORK_LOST.describe(dependents) if inherited.is_between_loops and dependents else ""


def find_doubt_at_end_of_loop(inherited: Progress) -> str:
    """Return why a round must not get past the end of a loop, if it has repeated nothing. A save may be missing."""
    return "" if inherited.position >= Position.CONFIRMED else Doubt.END_LOST.describe()


def find_doubt_at_end(progress: Progress, step: int, *, has_resumed: bool, has_saved: bool) -> str:
    """Return why the job must not succeed. ``has_saved`` concerns the time since the round's last commit.

    Without ``round.steps``, only a save shows that a round which took no step has repeated the final work.
    """
    is_repeated = progress.total is None and has_saved and not progress.saves.is_due(step)
    if not (has_resumed or is_repeated or progress.position is Position.FINISHED):
        return Doubt.END_LOST.describe()
    return Doubt.SAVE_LOST.describe() if progress.saves.is_one_skipped and not has_saved else ""


def prefer_furthest(plan: HandoverPlan, marks: Sequence[Sequence[int]]) -> HandoverPlan:
    """Of the holders of the newest version, keep those that have come furthest. ``marks`` order the ranks' progress."""
    ranks = frozenset(range(len(marks)))
    furthest = max(tuple(marks[rank]) for rank in ranks - plan.receivers)
    holders = {rank for rank in ranks - plan.receivers if tuple(marks[rank]) == furthest}
    return plan._replace(source=min(holders), receivers=ranks - holders)
