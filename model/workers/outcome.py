"""Sums up the workers of one node: whether they have failed, and what the node tells the others about it.

All workers are named by their local rank. The agent has sent a signal to those that are ``signalled``. For those that
are ``forewarned``, it was the signal of another node that leaves.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

from rallypoint.model.job.evidence import ABORT_CODES, PEER, WAITED, Evidence, Failure, Progress
from rallypoint.model.workers.failures import describe_progress, has_waited_to_the_end, most_telling
from rallypoint.model.workers.status import Track, WorkerStatus


def find_failed_exits(exit_codes: Mapping[int, int | None], signalled: Collection[int]) -> dict[int, int]:
    return {local_rank: code for local_rank, code in exit_codes.items() if code and local_rank not in signalled}


def have_failed(
    exit_codes: Mapping[int, int | None], signalled: Collection[int], forewarned: Iterable[int], hang: Failure | None
) -> bool:
    """A forewarned worker may exit with 0 before its work is done, so its exit is no success."""
    has_forewarned_ended = any(local_rank in exit_codes for local_rank in forewarned)
    return bool(find_failed_exits(exit_codes, signalled)) or has_forewarned_ended or hang is not None


def are_ending(exit_codes: Mapping[int, int | None], forewarned: Collection[int], *, is_job_ending: bool) -> bool:
    """Workers that are ending may make no more collectives, which is no hang."""
    return is_job_ending or bool(exit_codes or forewarned)


def choose_forewarned(
    running: Iterable[int], signalled: Collection[int], has_handler: Callable[[int], bool]
) -> set[int]:
    """A worker without a handler would die, and break the collectives of a save."""
    return {local_rank for local_rank in running if local_rank not in signalled and has_handler(local_rank)}


def may_have_waited(
    exit_code: int | None, status: WorkerStatus, track: Track | None, has_watchdog_fired: Callable[[], bool]
) -> bool:
    """``has_watchdog_fired`` costs a request, so it is asked last."""
    return has_waited_to_the_end(track, status) or (exit_code in ABORT_CODES and has_watchdog_fired())


def is_victim(failure: Failure) -> bool:
    return failure.kind in (PEER, WAITED)


def sum_up_evidence(
    first_rank: int,
    failures: Iterable[Failure],
    hang: Failure | None,
    ended_forewarned: Iterable[int],
    statuses: Mapping[int, WorkerStatus],
    tracks: Mapping[int, Track],
) -> Evidence:
    """The worker that has noticed a hang may also have caused it, so that does not make it a victim."""
    found = list(failures)
    if hang is not None:
        found.append(hang)
    found += [Failure(PEER, first_rank + local_rank) for local_rank in ended_forewarned]
    victims = {failure.rank for failure in found if is_victim(failure) and failure != hang}
    collectives: list[Progress] = []
    for local_rank, status in statuses.items():
        rank = first_rank + local_rank
        collectives += describe_progress(rank, status, tracks.get(local_rank), is_victim=rank in victims)
    return Evidence(most_telling(found), tuple(collectives))
