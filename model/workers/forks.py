"""Decides when the forks of a script run the signal handler that they have inherited from it.

Their signal is delayed, so that the script can still use them for its last save. It is not withheld, because the script
may wait for them to end before it saves. If the script ends first, that handler never runs.
"""

from __future__ import annotations

from typing import NamedTuple

from rallypoint.model.workers.status import WorkerStatus

DELAY_S = 5.0
DELAY_SHARE = 1 / 6  # With a short timeout, the delay is this share of it.
DOUBT_SHARE = 0.5  # A save may itself wait for a fork, and then needs the rest of the timeout.
JOINING_FILE = "/multiprocessing/popen_fork.py"


class Delay(NamedTuple):
    """What a stop remembers of a living script whose forks still lack their signal."""

    began_at: float
    saving_at: float
    """When the script last counted as saving, or else when the delay began."""

    def is_over(self, deadline: float, now: float) -> bool:
        return now >= self.saving_at + min(DELAY_S, DELAY_SHARE * (deadline - self.began_at))


def follow_delay(delay: Delay | None, status: WorkerStatus, deadline: float, now: float, *, has_files: bool) -> Delay:
    """Begin the delay anew while the script saves. ``has_files`` says whether a checkpoint seems to be written.

    Two signs of a save count for as long as they last, and a single one only for a share of the time.
    """
    delay = delay or Delay(now, now)
    may_be_in_save = status.is_silent or (status.is_saving and JOINING_FILE not in status.position)
    has_time = now + DELAY_S < delay.began_at + DOUBT_SHARE * (deadline - delay.began_at)
    is_saving = (may_be_in_save or has_files) if has_time else (may_be_in_save and has_files)
    return delay._replace(saving_at=now) if is_saving else delay
