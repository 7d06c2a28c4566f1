"""Tells whether a worker has failed by itself or because of another one, or that this is unknown.

The text of an exception can excuse a worker, but it never accuses one. That takes a signal, an exception of a type that
no collective raises, or the sight of a worker that was not waiting for anybody.

A node is named as the cause of a failure, and can lose its place for it, only in these cases:

* Its worker is killed, or raises anything but a ``RuntimeError``.
* Its worker aborts, exits or raises a ``RuntimeError`` while it waits for nobody. On NCCL and HCCL, that takes a flight
  recorder, or collectives that have advanced within ``Limits.stall_s``.
* Its worker never enters a collective for which the others wait. On NCCL and HCCL, that takes a flight recorder, and a
  worker that has neither captured graphs nor sent or received on HCCL.

If a device or the network stalls inside a collective, the cause is unknown. NCCL includes ``nccl2``, the default from
torch 2.15. The rules for NCCL and HCCL are tested only on simulated devices and on the emulation of CANN.

The evidence that a worker waits for nobody has these limits:

* A flight recorder counts only after it has shown a completed collective. Other backends than gloo, NCCL and HCCL give
  no such evidence.
* gloo does not show a pending send or receive. A worker whose last operation was one, or whose current function calls
  a method ``wait``, is therefore named only if it sleeps.
* gloo's threads can record their collectives out of order, so that the last one seems pending for good. Such a worker
  is named only if it sleeps and is behind the others.
* Communication outside the process groups of ``torch.distributed``, such as a library's own kernels, is not seen.
  A rank that waits there can be named wrongly while the others wait for it in a collective.
* The watchdog of ``nccl2`` does not announce that it aborts a rank. Such a rank counts as a victim only if it was seen
  waiting for ``Limits.stall_s`` before.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum

from rallypoint.model.agent.job.evidence import (
    BUSY,
    IDLE,
    LEFT,
    OWN,
    PEER,
    SUDDEN,
    UNCLEAR,
    UNKNOWN,
    WAITED,
    WAITING,
    Failure,
    Progress,
)
from rallypoint.model.agent.workers.status import Track, WorkerStatus, find_posture, has_advanced, may_wait_unseen

SIGABRT = 6
LAST_SIGNAL = 64
SHELL_SIGNAL_BASE = 128  # A wrapper script exits with this plus the number of the signal that ended its worker.


class Symptom(Enum):
    """What the text of a worker's exceptions sounds like."""

    NONE = "there is no exception, or only a SystemExit"
    COLLECTIVE_TIMEOUT = "a collective has timed out"
    PEER_LOST = "a collective has lost its connection"
    COLLECTIVE_ERROR = "a collective has failed in another way"
    CONNECTION_ERROR = "some other connection has failed"
    OTHER = "anything else"


VICTIM_SYMPTOMS = (Symptom.PEER_LOST, Symptom.COLLECTIVE_TIMEOUT)


def killing_signal(exit_code: int | None) -> int:
    """Return the signal that has ended a worker, or 0."""
    if exit_code is not None and exit_code < 0:
        return -exit_code
    if exit_code is not None and SHELL_SIGNAL_BASE < exit_code <= SHELL_SIGNAL_BASE + LAST_SIGNAL:
        return exit_code - SHELL_SIGNAL_BASE
    return 0


def classify_failure(exit_code: int | None, symptom: Symptom, status: WorkerStatus, *, may_have_waited: bool) -> str:
    """Return the kind of a failure. A watchdog aborts the rank that has waited, and a device raises in that rank."""
    if symptom is Symptom.COLLECTIVE_TIMEOUT:
        return WAITED
    if symptom is Symptom.PEER_LOST or (symptom is Symptom.CONNECTION_ERROR and not status.uses_torch):
        return PEER
    if killing_signal(exit_code) not in (0, SIGABRT) or (symptom is Symptom.OTHER and not status.has_runtime_error):
        return OWN
    if may_have_waited and (symptom is Symptom.NONE or status.has_runtime_error):
        return WAITED
    return SUDDEN if status.uses_torch and not status.is_silent and symptom is not Symptom.COLLECTIVE_ERROR else UNKNOWN


def is_failing(status: WorkerStatus, kind: str) -> bool:
    """Has this worker failed, although it has not ended yet? A healthy program handles exceptions, too."""
    return bool(status.errors) and (status.is_uncaught or status.has_left_groups or kind in (PEER, WAITED))


def has_waited_to_the_end(track: Track | None, last: WorkerStatus) -> bool:
    """Return whether a failed worker may have been waiting for a collective until it failed.

    ``track`` ends before the failure. ``last`` is the worker's last status, which may also date from before it.
    """
    if track is None or not track.may_have_waited:
        return False
    return not last.collectives or last.collectives == track.sample.status.collectives


def describe_progress(rank: int, status: WorkerStatus, track: Track | None, *, is_victim: bool) -> list[Progress]:
    """Return a worker's part of the evidence. A victim may have destroyed its groups since its last sample."""
    if is_victim:
        counts = status.collectives or (track.sample.status.collectives if track else {})
        return [Progress(group, rank, count, WAITING) for group, count in counts.items()]
    if status.has_left:
        return [Progress("", rank, 0, LEFT)]
    stands_still = track is not None and not has_advanced(track.sample.status, status) and not status.is_exiting
    posture = find_posture(status) if stands_still else UNCLEAR
    if track is not None and posture == IDLE and track.posture != IDLE:
        posture = BUSY
    is_outside = posture == IDLE or (posture == WAITING and not status.is_in_collective)
    is_asleep = is_outside and track is not None and track.sample.is_asleep and not status.is_asynchronous
    if posture in (IDLE, BUSY) and may_wait_unseen(status) and not is_asleep:
        posture = UNCLEAR
    return [Progress(group, rank, count, posture, is_asleep) for group, count in status.collectives.items()]


def most_telling(failures: Iterable[Failure]) -> Failure | None:
    """Return the failure that most likely has caused the others. Among equals, it is the first."""
    order = (OWN, SUDDEN, UNKNOWN, WAITED, PEER)
    return min(failures, key=lambda each: (order.index(each.kind), not killing_signal(each.exit_code)), default=None)
