"""What an agent knows about one worker, and whether that shows that the worker waits for others."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol, TypeVar

from rallypoint.model.agent.job.evidence import BUSY, IDLE, UNCLEAR, WAITING
from rallypoint.model.agent.job.limits import Limits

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
    unrecorded: tuple[str, ...] = ()
    """Its asynchronous backends whose flight recorder has not been seen to work."""
    is_asynchronous: bool = False
    """Whether it has a backend other than gloo, whose calls may return before the collective is complete."""
    has_left: bool = False
    """Whether it has had such a backend, and has ended its script or is destroying its process groups."""
    has_graphs: bool = False
    """Whether it may have captured graphs. No counter shows their replays."""
    transfers: int = 0
    """How many sends and receives it has begun on a backend that does not show when they are complete."""
    is_in_collective: bool = False
    """Whether its main thread is in a function of ``torch.distributed``."""
    is_in_backward: bool = False
    may_call_wait: bool = False
    """Whether the function that its main thread is in uses a method ``wait``, as that of an ``isend`` or ``irecv``."""
    position: str = ""
    """The instruction that its main thread is at."""
    in_long_phase: bool = False
    is_saving: bool = False
    device: str = ""
    """It is "cuda" or "npu" once the worker has initialized such a device."""
    owes_answer: bool = False
    """Whether its hook has not yet answered the last question. A busy machine is enough for that."""
    is_silent: bool = False
    """Whether it has owed an answer for so long that it probably holds the GIL or is stopped."""
    is_unreadable: bool = False
    """Whether its hook has failed at the last question. Then nothing is known about its progress."""
    handlers: tuple[int, ...] | None = None
    """The signals for which its Python code has a handler, if that is known."""
    awaited_store: tuple[str, int] | None = None
    """The host and port to which it is connecting, in the belief that an agent serves a store there."""


class Record(NamedTuple):
    """What the flight recorder of one backend says, as pairs of the last enqueued and the last completed number."""

    groups: Sequence[tuple[int, int]] = ()

    @property
    def is_live(self) -> bool:
        """Whether the recorder has seen a collective complete.

        A recorder that is off, unknown or never updated looks like that of a rank that waits for nothing.
        """
        return any(completed > 0 for _, completed in self.groups)


def make_status(
    exceptions: Iterable[tuple[str, bool, int]] = (),
    records: Mapping[str, Mapping[str, Any]] = MappingProxyType({}),
    are_records_current: bool = False,
    **fields: Any,
) -> WorkerStatus:
    """Return the status for a hook's answer. An exception no longer counts once the script trains inside its block.

    The hook tells of each one its text, whether it is a RuntimeError, and how many collectives have followed it.
    ``records`` has the arguments of each backend's ``Record``, as they were last read.
    """
    by_backend = {backend: Record(**record) for backend, record in records.items()}
    live = [record for record in by_backend.values() if record.is_live]
    unrecorded = tuple(backend for backend, record in by_backend.items() if backend != "gloo" and not record.is_live)
    numbers = tuple(pair for record in live for pair in record.groups)
    recorder = numbers if numbers and are_records_current and not unrecorded else None
    status = WorkerStatus(recorder=recorder, unrecorded=unrecorded, **fields)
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
    is_unrecorded = status.recorder is None and (status.is_asynchronous or status.is_in_backward)
    return UNCLEAR if is_unrecorded or status.has_graphs or status.transfers else IDLE


def may_wait_unseen(status: WorkerStatus) -> bool:
    """Might it wait for an operation that the recorder does not show? gloo only counts an ``isend`` or ``irecv``."""
    if status.is_asynchronous or status.recorder is None:
        return False
    recorded = Counter(enqueued for enqueued, _ in status.recorder)  # The recorder keeps destroyed groups, too.
    return status.may_call_wait or not Counter(filter(None, status.collectives.values())) <= recorded


def has_advanced(before: WorkerStatus, after: WorkerStatus) -> bool:
    if before.recorder is not None and after.recorder is not None and before.recorder != after.recorder:
        return True
    return before.collectives != after.collectives or before.transfers != after.transfers


class Usage(NamedTuple):
    """What a process has used so far."""

    cpu_s: float = 0.0
    read_bytes: int = 0
    written_bytes: int = 0


class Sample(NamedTuple):
    status: WorkerStatus
    main: Usage = Usage()
    """What the worker's main thread has used."""
    own: Usage = Usage()
    """It includes the worker's other threads."""
    total: Usage = Usage()
    """It also includes the worker's descendants, such as those of a DataLoader."""
    wakeups: int = 0
    """How often its main thread has slept and woken up."""
    is_asleep: bool = False
    """Whether that thread waits for a timer or a disk. A wait for a ``send`` or ``recv`` of gloo looks different."""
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
    """When its main thread last worked."""
    moved_at: float
    """When its main thread was last found at another instruction."""
    bulk_bytes: int = 0
    """What it has written since the sample before, if it wrote as fast as a checkpoint does."""
    background_at: float = -math.inf
    """When its threads and descendants together last worked. That may have been only the sample of a tracker."""

    @property
    def posture(self) -> str:
        posture = find_posture(self.sample.status)
        worked_at = max(self.active_at, self.background_at)
        is_active = self.sampled_at - worked_at < Limits.stall_s or self.sample.status.in_long_phase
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
        or _has_main_thread_worked(last, sample, seconds)
    )
    written_bytes = sample.total.written_bytes - last.total.written_bytes
    return Track(
        sample,
        sampled_at=now,
        advanced_at=now if has_progressed else track.advanced_at,
        active_at=now if is_active else track.active_at,
        moved_at=now if has_moved else track.moved_at,
        bulk_bytes=written_bytes if written_bytes > BULK_BYTES_PER_S * seconds else 0,
        background_at=now if _has_background_worked(last, sample, seconds) else track.background_at,
    )


def _has_main_thread_worked(last: Sample, sample: Sample, seconds: float) -> bool:
    if _has_transferred(last.main, sample.main, seconds) or sample.main.written_bytes != last.main.written_bytes:
        return True
    if _may_spin(sample.status):
        return False
    has_looped = sample.wakeups - last.wakeups > BUSY_WAKEUPS_PER_S * seconds
    return sample.awaits_disk or has_looped or sample.main.cpu_s - last.main.cpu_s > BUSY_CPU_SHARE * seconds


def _has_background_worked(last: Sample, sample: Sample, seconds: float) -> bool:
    if _has_transferred(last.total, sample.total, seconds):
        return True
    watchdogs = len(sample.status.collectives) if sample.status.is_asynchronous else 0
    threads_s = (sample.own.cpu_s - sample.main.cpu_s) - (last.own.cpu_s - last.main.cpu_s)
    polling_s = min(threads_s, watchdogs * WATCHDOG_CPU_SHARE * seconds)
    has_computed = sample.total.cpu_s - last.total.cpu_s - polling_s > BUSY_CPU_SHARE * seconds
    return has_computed and not _may_spin(sample.status)


def _has_transferred(before: Usage, after: Usage, seconds: float) -> bool:
    transferred = after.read_bytes + after.written_bytes - before.read_bytes - before.written_bytes
    return transferred > BUSY_BYTES_PER_S * seconds


def _may_spin(status: WorkerStatus) -> bool:
    """Return whether the worker may be waiting for a device, which uses the processor."""
    return status.is_asynchronous and find_posture(status) == WAITING
