"""Decides whether the training can go on from the state of a worker whose round has broken.

A version names the state at the end of a commit. But a script also works between its commits: it reads a batch,
validates, saves, or decides to stop. ``Progress`` says how far that work had come. If the next round can neither repeat
it nor do without it, the worker has a ``Doubt`` and gives up its state. In ``tla/Handover.tla``, it is then a new
process. So the job goes on from another holder, or from its checkpoint, as it would without ``keep_workers``.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, IntEnum, auto
from typing import NamedTuple

from rallypoint.model.workers.handover import HandoverPlan

ADVICE = "Pass such work to round.steps as after_step, which is repeated until all ranks have done it"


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


class Progress(NamedTuple):
    """It is handed over with the state. A state that was built or loaded has the defaults."""

    position: Position = Position.CONFIRMED
    is_between_loops: bool = False
    """Whether this worker has ended a loop of ``round.steps``, and has not begun the next."""
    has_ended_block: bool = False
    """Whether it has come to the end of ``with round:``."""
    is_stopped: bool = False
    """Whether the ranks have agreed to take no further step."""
    uses_steps: bool = False
    uses_after_step: bool = False
    changed_by_steps: frozenset[str] = frozenset()
    """The entries that a step has ever changed, up to the end of its commit."""
    changed_after_commits: frozenset[str] = frozenset()
    """The entries that the script has ever changed between a commit and the next step, outside ``after_step``."""
    changed_after_last_commit: frozenset[str] = frozenset()
    unconfirmed: frozenset[str] = frozenset()
    """The entries that occasional work has just changed. Another rank may have been lost in the middle of that work."""
    differing: frozenset[str] = frozenset()
    """The entries in which the ranks differed at the last vote."""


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


class Doubt(Enum):
    NOT_FINITE = "{} has values that are not finite"
    CHANGED = "{} has changed outside a commit, which cannot be undone. Change it inside `with round.commit():`"
    ACCUMULATING = "{} had accumulated gradients, which are lost. Make all micro-batches of an update one step"
    DIFFERING = (
        "{} differs between the ranks, so no rank can stand in for another. Derive such values from the step and the "
        "rank. If the difference does no harm, pass the name to rounds in may_differ"
    )
    LOADER_MOVED = (
        "{} does not go on where it was. Does its load_state_dict restore the position, and is each batch read "
        "inside its step? Let round.steps be the first argument of zip"
    )
    WORK_LOST = "the script changes {} after a commit, and that work was interrupted. " + ADVICE
    END_LOST = "the work after the last commit may be unfinished, and the script does not repeat it. " + ADVICE
    STOP_LOST = "the script had left its loop, and would now train on. Call round.stop() in after_step instead"

    def describe(self, names: frozenset[str] = frozenset()) -> str:
        return self.value.format(name_entries(names))


def name_entries(names: frozenset[str]) -> str:
    return "the state's " + " and ".join(sorted(map(repr, names)))


def note_commit(progress: Progress, *, is_step: bool) -> Progress:
    """A commit that is no step has loaded a checkpoint, and no work has to follow that."""
    return progress._replace(
        position=Position.COMMITTED if is_step else Position.CONFIRMED,
        is_between_loops=False,
        has_ended_block=False,
        is_stopped=False,
        unconfirmed=frozenset(),
    )


def note_work_after_commit(progress: Progress, changed: frozenset[str]) -> Progress:
    """The script has changed these entries between a commit and the next step."""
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
    may_have_other_work = not progress.uses_after_step and (progress.uses_steps or findings.is_evaluating)
    idle = findings.small - progress.changed_by_steps if may_have_other_work else frozenset()
    return progress.changed_after_commits | findings.changed_values | idle


def find_doubt(progress: Progress, findings: Findings, *, is_checked: bool) -> str:
    """Return why a worker that leaves its round gives up its state, or ""."""
    interrupted = find_dependents(progress, findings) if progress.position is Position.COMMITTED else frozenset()
    doubts = {Doubt.NOT_FINITE: findings.not_finite}
    if is_checked:
        doubts |= {
            Doubt.CHANGED: findings.changed_weights,
            Doubt.ACCUMULATING: findings.accumulating,
            Doubt.DIFFERING: progress.differing,
            Doubt.WORK_LOST: interrupted | progress.unconfirmed,
        }
    return next((doubt.describe(names) for doubt, names in doubts.items() if names), "")


def find_doubt_at_first_step(inherited: Progress, dependents: frozenset[str]) -> str:
    """Return why a round must not take a step, if it has repeated nothing of what followed the last commit."""
    if inherited.has_ended_block:
        return Doubt.STOP_LOST.describe()
    return Doubt.WORK_LOST.describe(dependents) if inherited.is_between_loops and dependents else ""


def find_doubt_at_end(inherited: Progress, *, is_end_of_loop: bool) -> str:
    """Return why a round must not end its loop or its block, if it has repeated nothing. A save may be missing."""
    needed = Position.CONFIRMED if is_end_of_loop else Position.FINISHED
    return "" if inherited.position >= needed else Doubt.END_LOST.describe()


def prefer_furthest(plan: HandoverPlan, marks: Sequence[Sequence[int]]) -> HandoverPlan:
    """Of the holders of the newest version, keep those that have come furthest. ``marks`` order the ranks' progress."""
    ranks = frozenset(range(len(marks)))
    furthest = max(tuple(marks[rank]) for rank in ranks - plan.receivers)
    holders = {rank for rank in ranks - plan.receivers if tuple(marks[rank]) == furthest}
    return plan._replace(source=min(holders), receivers=ranks - holders)
