"""Infers from samples of the workers' collectives when their training began, and when it last advanced.

A script makes a few collectives while it sets up, and may then load a checkpoint for a long time. So the training is
recognized only after more collectives than a start-up takes. Its beginning is then dated back to the end of the last
pause that was longer than a step.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

STARTUP_COLLECTIVES = 10  # Barriers and the set-up of a model take a few, with long pauses between them.
STEP_TOLERANCE = 1.4
MAX_SAMPLE_AGE_S = 3.0  # An agent takes no samples while it waits for its store.


class Advances(NamedTuple):
    """What the samples of one round have shown. An advance is dated to the middle between two samples."""

    sampled_at: float = 0.0
    collectives: int = 0
    times: tuple[float, ...] = ()
    """The times of all advances until the training is recognized, and from then on only that of the last one."""
    training_since: float | None = None
    step_s: float = 0.0
    """The time between the two advances by which the training was recognized."""
    is_advancing: bool = False
    has_graphs: bool = False
    """Whether a worker may replay graphs, which no counter shows."""


def follow_advances(
    before: Advances, collectives: int, now: float, *, in_long_phase: bool, has_graphs: bool
) -> Advances:
    """Take in a sample. A phase that the script has marked counts as progress once the training has begun."""
    is_training = before.training_since is not None
    is_advancing = collectives > before.collectives or (is_training and in_long_phase)
    after = before._replace(sampled_at=now, collectives=collectives, is_advancing=is_advancing, has_graphs=has_graphs)
    if not is_advancing:
        return after if is_training else after._replace(collectives=before.collectives)
    moment = (before.sampled_at + now) / 2
    if is_training:
        return after._replace(times=(moment,))
    if before.collectives <= STARTUP_COLLECTIVES:
        return after._replace(times=(*before.times, moment))
    step_s = moment - before.times[-1]
    # If a step is about as long as the time between two samples, some samples see no advance.
    longest_step_s = step_s * (STEP_TOLERANCE + 1 / (collectives - before.collectives))
    return after._replace(
        times=(moment,), training_since=_find_end_of_pause(before.times, longest_step_s), step_s=step_s
    )


def _find_end_of_pause(times: Sequence[float], longest_step_s: float) -> float:
    index = len(times) - 1
    while index > 0 and times[index] - times[index - 1] <= longest_step_s:
        index -= 1
    return times[index]


def find_first_progress(advances: Advances, *, has_succeeded: bool) -> float | None:
    """Return when the training of a round that is over has begun, or None if it was not seen to."""
    if advances.training_since is not None:
        return advances.training_since
    if advances.collectives > STARTUP_COLLECTIVES:
        return advances.times[-1]
    return advances.times[0] if has_succeeded and advances.times else None


def find_last_progress(advances: Advances, noticed_at: float) -> float | None:
    """Return when the training last advanced before a fault was noticed, or None if that was not seen."""
    if advances.has_graphs or find_first_progress(advances, has_succeeded=False) is None:
        return None
    had_stalled = not advances.is_advancing and advances.sampled_at - advances.times[-1] > 2 * advances.step_s
    if not had_stalled and noticed_at - advances.sampled_at > MAX_SAMPLE_AGE_S:
        return None
    return min(noticed_at, (advances.sampled_at + noticed_at) / 2 if advances.is_advancing else advances.times[-1])
