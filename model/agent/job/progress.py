"""Infers from samples of the workers' collectives when their training began, and when it last advanced.

A script makes a few collectives while it sets up, and may then load a checkpoint for a long time. So the training is
recognized only after more collectives than a start-up takes. Its beginning is then dated back to the end of the last
pause that was longer than a step. So a start-up with more than ``STARTUP_COLLECTIVES`` collectives looks like training.

A *standstill* is a pause of the collectives that is much longer than those which the training keeps making. A job
stands still if none of its members makes progress, and the standstill counts from the last progress on.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

STARTUP_COLLECTIVES = 10  # Barriers and the set-up of a model take a few, with long pauses between them.
STEP_TOLERANCE = 1.4
MAX_SAMPLE_AGE_S = 3.0  # An agent takes no samples while it waits for its store.
# A standstill is longer than MIN_STANDSTILL_S, and than STANDSTILL_FACTOR times the usual pause. The usual pause is the
# second longest of the last REMEMBERED_PAUSES, so very slow steps count as training from the third one on.
MIN_STANDSTILL_S = 10.0
STANDSTILL_FACTOR = 2.0
REMEMBERED_PAUSES = 60

# The pace of a node's workers. These are also the names of the history's events.
ADVANCING, STANDSTILL, UNWATCHED = PACES = "advancing", "standstill", "unwatched"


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
    pace: str = UNWATCHED
    progress_at: float | None = None
    """The time of the last sample that has shown an advance or a long phase."""
    pauses_s: tuple[float, ...] = ()
    """The times between the last such samples."""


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


def follow_pace(advances: Advances, *, has_groups: bool, is_waiting: bool, in_long_phase: bool) -> Advances:
    """Update the pace for the sample that was just taken in.

    A script with only a few collectives may do its work without them. So it stands still only while it waits in one.
    """
    now, last = advances.sampled_at, advances.progress_at
    if advances.is_advancing or in_long_phase or last is None:
        pauses_s = () if last is None else (*advances.pauses_s, now - last)[-REMEMBERED_PAUSES:]
        advances, last = advances._replace(progress_at=now, pauses_s=pauses_s), now
    is_training = advances.training_since is not None or advances.collectives > STARTUP_COLLECTIVES
    usual_pause_s = sorted((0.0, 0.0, *advances.pauses_s))[-2]  # A single long pause is no habit.
    if advances.has_graphs or not (has_groups or in_long_phase):
        pace = UNWATCHED
    elif now - last > max(MIN_STANDSTILL_S, STANDSTILL_FACTOR * usual_pause_s):
        pace = STANDSTILL if is_training or is_waiting else UNWATCHED
    else:
        pace = ADVANCING if is_training or in_long_phase else UNWATCHED
    return advances._replace(pace=pace)


def date_progress(advances: Advances, earlier: float | None) -> float | None:
    """Return the time of a node's last progress, given that of its ``earlier`` rounds. None says that it is unknown."""
    if advances.has_graphs:
        return None
    return advances.progress_at if advances.pace != UNWATCHED or advances.training_since is not None else earlier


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
