"""What an agent knows about one worker, and whether that shows that the worker waits for others."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol, TypeVar

from rallypoint.model.job.evidence import BUSY, IDLE, UNCLEAR, WAITING
from rallypoint.model.job.limits import Limits

TRAINING_COLLECTIVES = 10  # A script that makes more while it handles one exception trains inside that block.


class WorkerStatus(NamedTuple):
    """What a worker was doing when its hook last answered."""

    errors: tuple[str, ...] = ()
    """The exception that it is handling or that has ended its script, followed by those that led to it."""
    has_runtime_error: bool = False
    """Whether one of them is a RuntimeError, as all errors of devices and collectives are."""
    is_uncaught: bool = False
    is_exiting: bool = False
    """Whether the script and its exit handlers have ended."""
    uses_torch: bool = False
    """Whether it has imported ``torch.distributed``."""
    collectives: Mapping[str, int] = MappingProxyType({})
    """How many collectives it has enqueued in each process group that tells that."""
    has_left_groups: bool = False
    """Whether it was seen with process groups and has destroyed them, so that it no longer trains."""
    recorder: tuple[tuple[int, int], ...] | None = None
    """The flight recorder's last enqueued and last completed number for each group, if they were read."""
    is_asynchronous: bool = False
    """Whether it has a backend whose calls return before the collective is complete, unlike gloo's."""
    has_left: bool = False
    """Whether it has had such a backend, and has ended its script or is destroying its process groups."""
    has_graphs: bool = False
    """Whether it has captured graphs. No counter shows their replays."""
    is_in_collective: bool = False
    """Whether its main thread is in a function of ``torch.distributed``."""
    is_in_backward: bool = False
    position: str = ""
    """The instruction that its main thread is at."""
    in_long_phase: bool = False
    is_saving: bool = False
    device: str = ""
    """It is "cuda" or "npu" once the worker has initialized such a device."""
    is_silent: bool = False
    """Whether it has left a question unanswered, so that all the rest may be out of date."""
    is_unreadable: bool = False
    """Whether its hook has failed at the last question. Then nothing is known about its progress."""


def make_status(exceptions: Iterable[tuple[str, bool, int]] = (), **fields: Any) -> WorkerStatus:
    """Return the status for a hook's answer. An exception no longer counts once the script trains inside its block.

    The hook tells of each one its text, whether it is a RuntimeError, and how many collectives have followed it.
    """
    status = WorkerStatus(**fields)
    for depth, (text, is_runtime_error, collectives) in enumerate(exceptions):
        if collectives <= TRAINING_COLLECTIVES or (status.is_uncaught and depth == 0):
            has_runtime_error = status.has_runtime_error or is_runtime_error
            status = status._replace(errors=(*status.errors, text), has_runtime_error=has_runtime_error)
    return status


class HookedProgram(Protocol):
    """A Python process whose hook has connected to the agent."""

    local_rank: int | None
    """It is None until the hook has named its worker."""
    is_open: bool
    """Whether the hook is still connected."""
    status: WorkerStatus


_Program = TypeVar("_Program", bound=HookedProgram)


def choose_programs(oldest_first: Iterable[_Program]) -> dict[int, _Program]:
    """Return the program that stands for each local rank.

    A wrapper script can run several Python programs. The one that communicates counts, or else the latest.
    """
    ordered = sorted(oldest_first, key=lambda each: each.is_open and bool(each.status.collectives))
    return {each.local_rank: each for each in ordered if each.local_rank is not None}


def find_posture(status: WorkerStatus) -> str:
    """Return WAITING, IDLE or UNCLEAR. A count alone never tells, because it rises when a collective is enqueued."""
    if not status.collectives or status.is_unreadable:
        return UNCLEAR
    if status.is_silent:  # gloo releases the GIL while it waits. A call that finds a device's queue full may not.
        return UNCLEAR if status.is_asynchronous else IDLE
    if status.is_in_collective or any(enqueued != completed for enqueued, completed in status.recorder or ()):
        return WAITING
    if status.has_graphs or (status.recorder is None and (status.is_asynchronous or status.is_in_backward)):
        return UNCLEAR
    return IDLE


def has_advanced(before: WorkerStatus, after: WorkerStatus) -> bool:
    if before.recorder is not None and after.recorder is not None and before.recorder != after.recorder:
        return True
    return before.collectives != after.collectives


class Usage(NamedTuple):
    """What a process has used so far."""

    cpu_s: float = 0.0
    read_bytes: int = 0
    written_bytes: int = 0


class Sample(NamedTuple):
    status: WorkerStatus
    own: Usage = Usage()
    total: Usage = Usage()
    """It includes the worker's descendants, such as those of a DataLoader."""
    wakeups: int = 0
    """How often its main thread has slept and woken up."""
    is_asleep: bool = False
    """Whether that thread waits for a timer or a disk. A wait for a ``send`` or ``recv`` of gloo looks different."""
    background_cpu_s: float = 0.0
    """What its other threads have used."""
    awaits_disk: bool = False
    """Whether its main thread waits for a disk, as in the ``fsync`` of a checkpoint. No counter rises meanwhile."""


BUSY_CPU_SHARE = 0.1
WATCHDOG_CPU_SHARE = 0.2  # The watchdog of an idle group of HCCL takes about a tenth of a core.
BUSY_WAKEUPS_PER_S = 25
BUSY_BYTES_PER_S = 1 << 16
BULK_BYTES_PER_S = 1 << 20


class Track(NamedTuple):
    """The last sample of a worker, and when it was last seen to do what."""

    sample: Sample
    sampled_at: float
    advanced_at: float
    active_at: float
    moved_at: float
    """When its main thread was last found at another instruction."""
    wrote_at: float = -math.inf
    """When it last wrote as much as a checkpoint does."""

    @property
    def posture(self) -> str:
        posture = find_posture(self.sample.status)
        is_active = self.sampled_at - self.active_at < Limits.stall_s or self.sample.status.in_long_phase
        return BUSY if posture == IDLE and is_active else posture

    @property
    def may_have_waited(self) -> bool:
        """Has it stalled, and does nothing show that it had no collective pending?"""
        has_stalled = self.sampled_at - self.advanced_at >= Limits.stall_s
        return has_stalled and bool(self.sample.status.collectives) and self.posture in (WAITING, UNCLEAR)


def follow(track: Track | None, sample: Sample, now: float) -> Track:
    if track is None:
        return Track(sample, now, now, now, now)
    last, seconds = track.sample, now - track.sampled_at
    has_progressed, has_moved = has_advanced(last.status, sample.status), last.status.position != sample.status.position
    is_active = (
        has_progressed
        or has_moved
        or (sample.status.is_saving and not sample.status.is_in_collective)
        or _has_worked(last, sample, seconds)
    )
    has_written = sample.total.written_bytes - last.total.written_bytes > BULK_BYTES_PER_S * seconds
    return Track(
        sample,
        sampled_at=now,
        advanced_at=now if has_progressed else track.advanced_at,
        active_at=now if is_active else track.active_at,
        moved_at=now if has_moved else track.moved_at,
        wrote_at=now if has_written else track.wrote_at,
    )


def _has_worked(last: Sample, sample: Sample, seconds: float) -> bool:
    transferred = (
        sample.total.read_bytes + sample.total.written_bytes - last.total.read_bytes - last.total.written_bytes
    )
    if transferred > BUSY_BYTES_PER_S * seconds or sample.own.written_bytes != last.own.written_bytes:
        return True
    if sample.status.is_asynchronous and find_posture(sample.status) == WAITING:
        return False  # A wait for a device spins.
    if sample.awaits_disk or sample.wakeups - last.wakeups > BUSY_WAKEUPS_PER_S * seconds:
        return True
    watchdogs = len(sample.status.collectives) if sample.status.is_asynchronous else 0
    polling_s = min(sample.background_cpu_s - last.background_cpu_s, watchdogs * WATCHDOG_CPU_SHARE * seconds)
    return sample.total.cpu_s - last.total.cpu_s - polling_s > BUSY_CPU_SHARE * seconds
