"""Tells a checkpoint that is being written from a log. This is a hint, and only ever makes a restart or a stop wait.

The agent never touches a file of the user: on NFS that would flush it, and on gcsfuse publish it. It knows only how the
file was opened and how it grows. A checkpoint grows fast, or is new. A log stays open while the training goes on.

A worker counts as saving if it has shown one of these signs within ``Limits.save_watch_s``:

* It is inside ``rallypoint.worker.saving()``, or inside one of the hook's ``SAVING_FUNCTIONS``.
* It or a descendant has a file open that grows fast.
* It or a descendant has a new file open for writing, which is neither opened for appending nor named like a log.

So the agent can miss a save, and can take other writing for one. A download cache or an offload file that grows fast
counts as a save. So can a tracker's log while it is new, and it stays new while the collectives stand still.
Under gVisor, a file may not be seen to grow.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from rallypoint.model.agent.job.evidence import WAITING
from rallypoint.model.agent.job.limits import Limits
from rallypoint.model.agent.workers.status import BUSY_BYTES_PER_S, Sample, WorkerStatus, find_posture

OTHER_FILES = re.compile(r"\.(log|out|err|txt|csv|tsv|jsonl|lock|pid|db|sqlite3?)(-\w+|\.\d+)?$")
LOOK_INTERVAL_S = 5.0  # The files are listed this often while nobody asks, so that their age is known.
FAST_BYTES_PER_S = 1 << 18  # A file that grows faster counts as a checkpoint, whatever its name and age.
RATE_INTERVAL_S = 1.0  # In a shorter time, a log that flushes its buffer would seem fast.
NEW_FILE_S = 10.0  # A file that has grown slowly during so much training is a log.
PAUSE_S = 3.0  # A file that has not changed for this long holds up no stop, and no longer counts as fast.
ORPHAN_PAUSE_S = 10.0  # The save of a dead agent's worker may pause for this long between two files.


class WrittenFile(NamedTuple):
    """A file that a process of the round has open for writing, other than as its standard output."""

    path: str
    position: int
    is_appended: bool = False
    stored_bytes: int = 0
    """What its process has written to all files. Only this shows writes that leave the position at 0."""
    local_rank: int | None = None
    """The worker from which that process descends, unless it is an orphan."""

    @property
    def is_opened_as_log(self) -> bool:
        return self.is_appended or OTHER_FILES.search(self.path) is not None

    @property
    def size(self) -> int:
        """It rises as the file is written."""
        return self.position or (0 if self.is_opened_as_log else self.stored_bytes)


class FileTrack(NamedTuple):
    file: WrittenFile
    changed_at: float
    measured_size: int
    measured_at: float
    """Its rate is measured from this time and that size."""
    fast_at: float = -math.inf
    slow_s: float = 0.0
    """For how long it has grown slowly or not at all, apart from the time in which the training stood still."""


class FileWatch(NamedTuple):
    looked_at: float
    collectives: int = 0
    """The sum of all workers at that time. It is 0 if nothing counts them."""
    tracks: Mapping[tuple[int | None, str], FileTrack] = MappingProxyType({})
    """By local rank and path."""


def follow_files(
    watch: FileWatch, files: Iterable[WrittenFile], statuses: Iterable[WorkerStatus], now: float
) -> FileWatch:
    collectives = sum(count for status in statuses for count in status.collectives.values())
    trained_s = 0.0 if 0 < collectives == watch.collectives else now - watch.looked_at
    largest = {(file.local_rank, file.path): file for file in sorted(files, key=lambda file: file.size)}
    tracks = {key: _follow_file(watch.tracks.get(key), file, trained_s, now) for key, file in largest.items()}
    return FileWatch(now, collectives, tracks)


def _follow_file(track: FileTrack | None, file: WrittenFile, trained_s: float, now: float) -> FileTrack:
    if track is None or file.position < track.file.position:
        return FileTrack(file, now, file.size, now)
    seconds = now - track.measured_at
    if file.size - track.measured_size > FAST_BYTES_PER_S * max(seconds, RATE_INTERVAL_S):
        return FileTrack(file, now, file.size, now, fast_at=now, slow_s=track.slow_s)
    if seconds >= RATE_INTERVAL_S:
        track = track._replace(measured_size=file.size, measured_at=now)
    changed_at = track.changed_at if file.size == track.file.size else now
    slow_s = track.slow_s + (0.0 if now < track.fast_at + PAUSE_S else trained_s)
    return track._replace(file=file, changed_at=changed_at, slow_s=slow_s)


def find_checkpoints(watch: FileWatch, patience_s: float) -> list[WrittenFile]:
    """Return the files that may be checkpoints. A new one still counts for ``patience_s`` after its last change.

    A file is new until the training has gone on beside it for ``NEW_FILE_S``. If no collectives are counted, nothing
    shows the training, and the file is new for ``Limits.abandoned_file_s``.
    """
    now, new_s = watch.looked_at, NEW_FILE_S if watch.collectives else Limits.abandoned_file_s
    return [
        track.file
        for track in watch.tracks.values()
        if now < track.fast_at + PAUSE_S
        or (track.slow_s < new_s and now < track.changed_at + patience_s and not track.file.is_opened_as_log)
    ]


def follow_save(seen_at: float, statuses: Iterable[WorkerStatus], watch: FileWatch) -> tuple[float, bool]:
    """Return when a save was last seen, and whether it may go on. A checkpoint has pauses between its files.

    A node that joins waits for such a save. For that node, a new file counts until it has not changed for
    ``Limits.abandoned_file_s``.
    """
    is_in_save = any(status.is_saving and not status.is_exiting for status in statuses)
    if is_in_save or find_checkpoints(watch, Limits.abandoned_file_s):
        seen_at = watch.looked_at
    return seen_at, watch.looked_at < seen_at + Limits.save_watch_s


class OrphanWatch(NamedTuple):
    """What a new launch knows of a dead agent's workers."""

    seen_at: float
    """When they last seemed to save."""
    stored_bytes: int

    def may_save(self, now: float) -> bool:
        return now < self.seen_at + ORPHAN_PAUSE_S


def follow_orphans(
    watch: OrphanWatch, stored_bytes: int, unsent_bytes: int, now: float, *, is_saving: bool
) -> OrphanWatch:
    """Take in a look, which is due every ``RATE_INTERVAL_S``.

    No hook shows their save, and a file of it may be open for only a moment. So any fast writing or sending counts.
    """
    is_fast = max(stored_bytes - watch.stored_bytes, unsent_bytes) > BUSY_BYTES_PER_S * RATE_INTERVAL_S
    return OrphanWatch(now if is_saving or is_fast else watch.seen_at, stored_bytes)


class Writer(NamedTuple):
    """What a stop remembers of a worker that may be writing."""

    seen_at: float = -math.inf
    written_bytes: int | None = None

    def is_writing(self, now: float) -> bool:
        return now < self.seen_at + Limits.save_watch_s


def follow_writer(writer: Writer, local_rank: int, sample: Sample, watch: FileWatch) -> Writer:
    """Note whether a worker is writing something that a stop should wait for.

    A stop needs clearer signs of a save than a node that joins. A file counts only if it has changed within ``PAUSE_S``
    or may be in one long call, such as a sync. A function that saves does not count while it waits in a collective.
    But any writing counts once the worker has destroyed its process groups, because that is the training's result.
    """
    status, written_bytes = sample.status, sample.own.written_bytes
    if status.is_exiting:  # After a save it may end by itself, because a signal would also hit a child that uploads.
        has_saved = writer.is_writing(watch.looked_at) and not status.errors
        return Writer(watch.looked_at) if has_saved else Writer()
    may_be_in_one_call = sample.awaits_disk or status.is_silent  # It syncs the file, or pickles what goes into it.
    files = find_checkpoints(watch, math.inf if may_be_in_one_call else PAUSE_S)
    is_seen = (
        any(file.local_rank == local_rank for file in files)
        or (status.is_saving and find_posture(status) != WAITING)
        or (status.has_left_groups and written_bytes != writer.written_bytes)
    )
    return Writer(watch.looked_at if is_seen else writer.seen_at, written_bytes)
