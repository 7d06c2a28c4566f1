"""Decides when the forks of a script run the signal handler that they have inherited from it.

Their signal is delayed, so that the script can still use them for its last save. It is not withheld, because the script
may wait for them to end before it saves. If the script ends first, that handler never runs.

The forks get their signal once the script has been idle for the length of the *delay*. A script that is busy starts the
delay again. While such a handler runs, ``impl/workers/startup/rallypoint_writes.py`` protects the script's files.
"""

from __future__ import annotations

from typing import NamedTuple

from rallypoint.model.workers.status import Sample

DELAY_S = 5.0
"""A script that has been idle for so long is assumed to wait for its forks."""
DELAY_SHARE = 1 / 6
"""The delay is at most this share of the time that the stop has left, so that a short timeout leaves time to save."""
DOUBT_SHARE = 0.5
"""A script that only seems busy can hold back its forks' signal for this share of the time that the stop has left.

It may in fact be waiting for a fork to end, and then needs the remaining time for its save.
"""
COMPUTING_S = 0.2  # A script that uses so much processor time without turning to a fork does not wait for one.
FORKS_FOLDER = "/multiprocessing/"
JOINING_FILE = f"{FORKS_FOLDER}popen_fork.py"


class Delay(NamedTuple):
    """What a stop remembers of a living script whose forks still lack their signal."""

    began_at: float
    busy_at: float
    """When the script last counted as saving or computing, or else when the delay began."""
    cpu_s: float
    """The processor time of the script's main thread when it was last seen computing or inside ``multiprocessing``."""

    def is_over(self, deadline: float, now: float) -> bool:
        return now >= self.busy_at + min(DELAY_S, DELAY_SHARE * (deadline - self.began_at))


def follow_delay(delay: Delay | None, script: Sample, deadline: float, now: float, *, has_files: bool) -> Delay:
    """Begin the delay anew while the script is busy. ``has_files`` says whether a checkpoint seems to be written.

    At first, the script counts as busy if it computes, is in a collective or a backward pass, is in a function that
    saves, holds the GIL, or has such a file. Once another delay would end after ``DOUBT_SHARE`` of the time, only a
    clear save counts: a checkpoint is being written, and the script is in a function that saves or holds the GIL.
    """
    status, cpu_s = script.status, script.main.cpu_s
    delay = delay or Delay(now, now, cpu_s)
    is_with_fork, has_computed = FORKS_FOLDER in status.position, cpu_s >= delay.cpu_s + COMPUTING_S
    if is_with_fork or has_computed:
        delay = delay._replace(cpu_s=cpu_s)
    may_be_in_step = (has_computed and not is_with_fork) or status.is_in_collective or status.is_in_backward
    may_be_in_save = status.is_silent or (status.is_saving and JOINING_FILE not in status.position)
    has_time = now + DELAY_S < delay.began_at + DOUBT_SHARE * (deadline - delay.began_at)
    is_busy = (may_be_in_step or may_be_in_save or has_files) if has_time else (may_be_in_save and has_files)
    return delay._replace(busy_at=now) if is_busy else delay
