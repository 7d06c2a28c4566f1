"""Decides whether the workers of a job hang. Being busy is not hanging.

*Progress* is a collective that advances, a long phase, or the writing of much data. *Activity* is any other sign of
work. It cannot be told from a loop that only spins, so it extends the timeout, but not forever. Both count for all
nodes: each has a counter in the workers' store, which a node reads when its own workers stand still.

Work in the *background*, that of other threads and of descendants, counts only while it is sustained. A data loader
or an asynchronous save works most of the time, whereas a tracker takes a sample now and then, also during a hang.
A save that writes in short bursts differs from a tracker by its amount.

The limit is ``hang_timeout`` if a worker waits for a collective and nothing is active. It is ``PATIENCE_WITH_ACTIVITY``
times as long in these cases:

* A worker's main thread computes, reads, prints or waits for a disk, or the worker is inside a function that saves.
* Work in the background is sustained.
* No worker is seen to wait for a collective.
* The agent cannot see whether a device works, because the worker may replay graphs, sends or receives on HCCL, or has
  no working flight recorder. The log warns of this case.

There is no limit in these cases:

* The workers have made at most ``STARTUP_COLLECTIVES`` collectives in this round, or one of them has no working hook.
* A worker is in a long phase.
* A worker writes faster than ``BULK_BYTES_PER_S``. Its other threads and its descendants must sustain that rate, or
  write the same amount in shorter bursts.
* A worker of this node has exited or destroyed its process groups, or another node has finished.
* The agent cannot see the devices' work, and the main thread of each of its workers keeps reaching other lines of
  Python. That is then the only sign of progress, so an endless loop on all ranks looks like training.

Time in which the whole job was suspended counts toward neither limit.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Set
from typing import NamedTuple

from rallypoint.model.agent.job.evidence import UNCLEAR, WAITING
from rallypoint.model.agent.job.limits import Limits
from rallypoint.model.agent.job.machine.actions import Log
from rallypoint.model.agent.job.progress import STARTUP_COLLECTIVES, Advances, follow_advances, follow_pace
from rallypoint.model.agent.workers.status import BULK_BYTES_PER_S, Track

PATIENCE_WITH_ACTIVITY = 10  # It multiplies the timeout, because a late restart is better than a wrong one.
SUSTAINED_SHARE = 1 / 3  # Work in the background counts once it has filled this much of the last timeout.
EXCHANGES_PER_TIMEOUT = 8
PROGRESS_REPORTS_PER_TIMEOUT = 3  # These are all the requests that a job which trains sends.
SAMPLE_INTERVAL_S = 1.0
MAX_COUNTED_GAP_S = 1.5
CONNECTING_S = 2.0  # A store that is there accepts a worker sooner.


def sample_interval_s(timeout_s: float | None) -> float:
    """Return the time between two samples of the workers.

    The workers are also followed without ``hang_timeout``, to tell later whether a failed one had been waiting.
    """
    return SAMPLE_INTERVAL_S if timeout_s is None else min(timeout_s / 10, 0.25)


def count_time(elapsed_s: float, timeout_s: float | None) -> float:
    """Return how much of the time between two samples counts. In a long gap, the job may have been suspended."""
    if elapsed_s <= MAX_COUNTED_GAP_S:
        return elapsed_s
    return SAMPLE_INTERVAL_S if timeout_s is None else min(SAMPLE_INTERVAL_S, timeout_s / 10)


class Counters(NamedTuple):
    progress: int = 0
    activity: int = 0


class HangWatch(NamedTuple):
    """What a node knows of its job's last progress and activity. All times are on the clock of ``count_time``."""

    timeout_s: float
    progress_at: float = 0.0
    activity_at: float = 0.0
    told_progress_at: float = -math.inf
    told_activity_at: float = -math.inf
    counters: Counters | None = None
    """The counters as they were last read since this node's workers stand still."""
    read_at: float = -math.inf
    observed_at: float = 0.0
    background: tuple[tuple[float, float], ...] = ()
    """When each span of work in the background began and ended, since the last collective and within the timeout."""
    unobstructed_at: float = 0.0
    """When it was last not known that only the longer limit applies."""
    bulk_bytes: int = 0
    """What the workers have written in bulk since their last progress."""


def select_tracks_before_failure(tracks: Mapping[int, Track]) -> dict[int, Track]:
    """Return the tracks of the workers that have no runtime error.

    What a worker does after its exception does not tell whether it had been waiting.
    """
    return {local_rank: track for local_rank, track in tracks.items() if not track.sample.status.has_runtime_error}


def are_all_sampled(running: Set[int], tracks: Mapping[int, Track]) -> bool:
    return running <= {local_rank for local_rank, track in tracks.items() if not track.sample.status.is_unreadable}


def observe(
    watch: HangWatch, tracks: Mapping[int, Track], now: float, *, is_ending: bool, is_complete: bool = True
) -> tuple[HangWatch, Counters | None]:
    """Take in new samples. Also return what to add to the job's counters, or None if no request is due.

    Unless the samples are complete, a worker that has none may be making progress.
    """
    interval_s = watch.timeout_s / EXCHANGES_PER_TIMEOUT
    watch = _follow_background(watch, tracks, now)._replace(observed_at=now)
    if not is_training(tracks) or not why_devices_are_unseen(tracks):
        watch = watch._replace(unobstructed_at=now)
    is_sustained = sum(end - start for start, end in watch.background) >= SUSTAINED_SHARE * watch.timeout_s
    working = [it for it in tracks.values() if it.active_at == now or (is_sustained and it.background_at == now)]
    watch = watch._replace(bulk_bytes=watch.bulk_bytes + sum(track.bulk_bytes for track in tracks.values()))
    has_progress = (
        watch.bulk_bytes > BULK_BYTES_PER_S * SUSTAINED_SHARE * watch.timeout_s
        or any(track.bulk_bytes for track in working)
        or any(track.advanced_at == now or track.sample.status.in_long_phase for track in tracks.values())
    )
    is_active = bool(working) or any(map(_may_device_work_unseen, tracks.values()))
    if has_progress or is_ending or not is_complete or not is_training(tracks):
        watch = watch._replace(progress_at=now, activity_at=now, counters=None, bulk_bytes=0)
    elif is_active:
        watch = watch._replace(activity_at=now)
    if tracks and all(track.posture == UNCLEAR for track in tracks.values()):
        # No counter shows the progress of these workers. If the job hung, one of them would stand in its wait.
        watch = watch._replace(progress_at=max(watch.progress_at, min(track.moved_at for track in tracks.values())))
    if has_progress and now >= watch.told_progress_at + watch.timeout_s / PROGRESS_REPORTS_PER_TIMEOUT:
        return watch._replace(told_progress_at=now), Counters(progress=1)
    if is_active and not has_progress and now >= watch.told_activity_at + interval_s:
        return watch._replace(told_activity_at=now), Counters(activity=1)
    is_read_due = now >= max(watch.progress_at, watch.read_at) + interval_s
    return watch, Counters() if is_read_due or find_hang(watch, tracks, now) is not None else None


def _may_device_work_unseen(track: Track) -> bool:
    """A queue of sends and receives may also advance in front of the collective for which a worker waits."""
    status = track.sample.status
    return status.is_asynchronous and (track.posture == UNCLEAR or status.transfers > 0)


def _follow_background(watch: HangWatch, tracks: Mapping[int, Track], now: float) -> HangWatch:
    if any(track.advanced_at == now for track in tracks.values()):
        return watch._replace(background=())
    horizon = now - watch.timeout_s
    spans = [(max(start, horizon), end) for start, end in watch.background if end > horizon]
    if any(track.background_at == now for track in tracks.values()):
        start = spans.pop()[0] if spans and spans[-1][1] == watch.observed_at else watch.observed_at
        spans.append((start, now))
    return watch._replace(background=tuple(spans))


def take_counters(watch: HangWatch, counters: Counters, now: float) -> HangWatch:
    before, watch = watch.counters, watch._replace(read_at=now)
    if before is None:  # The other nodes tell of the last common step a little later, which must not count again.
        is_settled = now >= watch.progress_at + watch.timeout_s / EXCHANGES_PER_TIMEOUT
        return watch._replace(counters=counters) if is_settled else watch
    if counters.progress != before.progress:
        watch = watch._replace(progress_at=now)
    return watch if counters == before else watch._replace(counters=counters, activity_at=now)


def find_hang(watch: HangWatch, tracks: Mapping[int, Track], now: float) -> int | None:
    """If the job hangs, return the local rank of a worker that has noticed it."""
    waiting = [local_rank for local_rank, track in tracks.items() if track.posture in (WAITING, UNCLEAR)]
    if waiting and now - watch.activity_at > watch.timeout_s:
        return min(waiting)
    return min(waiting or tracks) if now - watch.progress_at > PATIENCE_WITH_ACTIVITY * watch.timeout_s else None


def is_training(tracks: Mapping[int, Track]) -> bool:
    """Have the workers finished their start-up, and not yet destroyed their process groups?"""
    statuses = [track.sample.status for track in tracks.values()]
    totals = [sum(status.collectives.values()) for status in statuses]
    return bool(totals) and min(totals) > 0 and max(totals) > STARTUP_COLLECTIVES


def follow_training(advances: Advances, tracks: Mapping[int, Track], now: float) -> Advances:
    """Take in new samples for the measurement of the time lost. ``now`` is on the agent's monotonic clock."""
    statuses = [track.sample.status for track in tracks.values()]
    collectives = max((sum(status.collectives.values()) for status in statuses), default=0)
    in_long_phase = any(status.in_long_phase for status in statuses)
    has_graphs = any(status.has_graphs for status in statuses)
    return follow_pace(
        follow_advances(advances, collectives, now, in_long_phase=in_long_phase, has_graphs=has_graphs),
        has_groups=collectives > 0 and not any(status.is_unreadable for status in statuses),
        is_waiting=any(track.posture == WAITING for track in tracks.values()),
        in_long_phase=in_long_phase,
    )


def why_devices_are_unseen(tracks: Mapping[int, Track]) -> str:
    """Return why a device may work although nothing shows it, or "". Then only the longer limit applies."""
    statuses = [track.sample.status for track in tracks.values() if track.sample.status.is_asynchronous]
    if unrecorded := sorted({backend for status in statuses for backend in status.unrecorded}):
        return f"no flight recorder shows the collectives of the backend {' or '.join(unrecorded)}"
    if any(status.transfers for status in statuses):
        return "hccl does not show when a send or a receive is complete"
    return "a worker may replay graphs" if any(status.has_graphs for status in statuses) else ""


def describe_wrong_store(tracks: Mapping[int, Track], address: tuple[str, int]) -> Log | None:
    """Warn of a worker that keeps waiting for a store at another address than the round's. It waits for minutes."""
    for track in tracks.values():
        host, port = track.sample.status.awaited_store or address
        if (host.lower(), port) != (
            address[0].lower(),
            address[1],
        ) and track.sampled_at > track.moved_at + CONNECTING_S:
            option = f", or start torchrun with --master-port={port}" if port != address[1] else ""
            remedy = f"let it use the MASTER_ADDR and MASTER_PORT that it is given{option}"
            return Log(f"the script names its own address, {host}:{port}, where no store answers: {remedy}", "WARNING")
    return None


def describe_coverage(
    watch: HangWatch, tracks: Mapping[int, Track], complete_at: float, now: float, *, is_importing: bool = False
) -> Log | None:
    """Say whether hangs are watched, once that is known. All workers last had a working hook at ``complete_at``."""
    if complete_at == now and is_training(tracks):
        if not (reason := why_devices_are_unseen(tracks)):
            return Log(f"hangs are watched from now on, with a timeout of {watch.timeout_s:g} s")
        limit = f"{PATIENCE_WITH_ACTIVITY * watch.timeout_s:g} s ({PATIENCE_WITH_ACTIVITY} times hang_timeout)"
        is_settled = now > watch.unobstructed_at + Limits.stall_s  # The first collectives may still be under way.
        return Log(f"hangs are watched only with a limit of {limit}: {reason}", "WARNING") if is_settled else None
    if now > complete_at + Limits.missing_hook_s:
        if is_importing:
            return Log("hang_timeout does not apply yet, because a warm interpreter is still importing")
        return Log("hangs are not watched while a worker's hook is off (hook=off), not loaded or failing", "WARNING")
    is_still = bool(tracks) and all(now > track.advanced_at + Limits.missing_group_s for track in tracks.values())
    if is_still and not is_training(tracks):
        return Log(f"hangs are not watched {_describe_start_up(tracks)}", "WARNING")
    return None


def _describe_start_up(tracks: Mapping[int, Track]) -> str:
    """Say why ``is_training`` does not hold."""
    totals = [sum(track.sample.status.collectives.values()) for track in tracks.values()]
    if not any(track.sample.status.collectives for track in tracks.values()):
        return "while no process group counts the workers' collectives"
    if min(totals) == 0:
        return "while a worker of this node has no counted collective"
    return f"yet: the first {STARTUP_COLLECTIVES} collectives count as the start-up, and the workers have made no more"
