"""Sums up the workers of one node: whether they have failed, and what the node tells the others about it.

All workers are named by their local rank. The agent has sent a signal to those that are ``signalled``. For those that
are ``forewarned``, it was the signal of another node that leaves.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Set

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.evidence import (
    ABORT_CODES,
    BUSY,
    HUNG,
    IDLE,
    OWN,
    PEER,
    WAITED,
    WAITING,
    Evidence,
    Failure,
    Progress,
)
from rallypoint.model.agent.job.limits import Limits
from rallypoint.model.agent.job.machine.values import Occupation, Sequel, StopOrder
from rallypoint.model.agent.job.record import RUNNING
from rallypoint.model.agent.workers.failures import (
    SHELL_SIGNAL_BASE,
    describe_progress,
    has_waited_to_the_end,
    killing_signal,
    most_telling,
)
from rallypoint.model.agent.workers.status import Sample, Track, WorkerStatus

LONGEST_STEP_S = 10.0  # A worker that has made no collective for so long does not seem to train with its peers.


def find_failed_exits(exit_codes: Mapping[int, int | None], signalled: Collection[int]) -> dict[int, int]:
    return {local_rank: code for local_rank, code in exit_codes.items() if code and local_rank not in signalled}


def find_fatal_exit(
    failed_exits: Mapping[int, int], fatal_codes: Collection[int], *, has_guard_struck: bool
) -> int | None:
    """Return the first worker that has failed with a code that forbids a restart.

    A signal counts with the code that a shell gives it, such as 137 for SIGKILL, unless it came from the guard.
    """
    for local_rank, code in failed_exits.items():
        is_by_signal = code < 0 and not has_guard_struck
        if (SHELL_SIGNAL_BASE - code if is_by_signal else code) in fatal_codes:
            return local_rank
    return None


def have_exited_cleanly(exit_codes: Mapping[int, int | None]) -> bool:
    """Only an exit with 0 shows that a worker has freed its device. A signal of the agent is no excuse here."""
    return set(exit_codes.values()) == {0}


def have_failed(
    exit_codes: Mapping[int, int | None], signalled: Collection[int], forewarned: Iterable[int], hang: Failure | None
) -> bool:
    """A forewarned worker may exit with 0 before its work is done, so its exit is no success."""
    has_forewarned_ended = any(local_rank in exit_codes for local_rank in forewarned)
    return bool(find_failed_exits(exit_codes, signalled)) or has_forewarned_ended or hang is not None


def describe_unhealthy(first_rank: int, samples: Mapping[int, Sample]) -> Failure:
    """PyTorch does not say which worker is unhealthy. Its own check looks for one in uninterruptible sleep."""
    stuck = [local_rank for local_rank, sample in samples.items() if sample.awaits_disk]
    return Failure(OWN, first_rank + min(stuck, default=0), None, "PyTorch calls the workers UNHEALTHY")


def choose_cause(failures: Iterable[Failure], hang: Failure | None) -> Failure | None:
    """A worker that has failed says more than a hang, which may only be the consequence."""
    return most_telling(failures) or hang


def sum_up_workers(*, has_failed: bool, have_all_exited: bool) -> str:
    """Workers that have all exited with 0 may still have failed: they may have done so on another node's signal."""
    if has_failed:
        return FAILED
    return SUCCEEDED if have_all_exited else RUNNING


def was_killed(failed_exits: Mapping[int, int], *, has_guard_struck: bool) -> bool:
    """Has a signal ended a worker, which came neither from the agent nor from its guard?"""
    return not has_guard_struck and any(map(killing_signal, failed_exits.values()))


def are_ending(exit_codes: Mapping[int, int | None], forewarned: Collection[int], *, is_job_ending: bool) -> bool:
    """Workers that are ending may make no more collectives, which is no hang."""
    return is_job_ending or bool(exit_codes or forewarned)


def find_occupation(running: Set[int], tracks: Mapping[int, Track], awaiting_state: Set[int]) -> Occupation:
    """The workers in ``awaiting_state`` are inside ``rounds``, and have not completed the round's hand-over."""
    others = running - awaiting_state
    seen = [tracks[local_rank] for local_rank in others if local_rank in tracks]
    if any(map(_is_independent, seen)):
        return Occupation.INDEPENDENT
    are_blocked = bool(running) and len(seen) == len(others) and all(map(_is_blocked, seen))
    return Occupation.BLOCKED if are_blocked else Occupation.UNKNOWN


def _is_independent(track: Track) -> bool:
    status = track.sample.status
    if status.is_in_collective or track.sampled_at - track.advanced_at < LONGEST_STEP_S:
        return False
    return status.is_saving or status.in_long_phase or not status.collectives or track.posture in (BUSY, IDLE)


def _is_blocked(track: Track) -> bool:
    """A collective of gloo fails by itself. That of a device may not, and neither does the set-up of a first group."""
    status = track.sample.status
    if status.errors or status.is_saving or status.in_long_phase or track.bulk_bytes:
        return False
    is_connecting = status.is_in_collective and not (status.collectives or status.has_left_groups)
    is_waiting = is_connecting or (status.is_asynchronous and track.posture == WAITING)
    return is_waiting and track.sampled_at - track.active_at >= Limits.stall_s


def has_script_handler(status: WorkerStatus, number: int, is_caught: Callable[[], bool]) -> bool:
    """Only Python knows the script's handlers. The kernel also shows native ones like CANN's, which save nothing."""
    return is_caught() if status.handlers is None or status.is_exiting else number in status.handlers


def choose_forewarned(
    running: Iterable[int], signalled: Collection[int], has_handler: Callable[[int], bool], *, is_handled: bool
) -> set[int]:
    """A worker without a handler would die, and break the collectives of a save.

    A signal that this node's agent does not handle is not passed on, either.
    """
    if not is_handled:
        return set()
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
    *,
    has_guard_struck: bool,
) -> Evidence:
    """The worker that has noticed a hang may also have caused it, so that does not make it a victim.

    Workers that the guard has killed say nothing about the cause.
    """
    if has_guard_struck:
        return Evidence()
    found = [failure.without_text() for failure in failures]
    if hang is not None:
        found.append(hang)
    found += [Failure(PEER, first_rank + local_rank) for local_rank in ended_forewarned]
    victims = {failure.rank for failure in found if is_victim(failure) and failure != hang}
    collectives: list[Progress] = []
    for local_rank, status in statuses.items():
        rank = first_rank + local_rank
        collectives += describe_progress(rank, status, tracks.get(local_rank), is_victim=rank in victims)
    return Evidence(most_telling(found), tuple(collectives))


def choose_stacks(root_cause: Failure | None, hang: Failure | None, first_rank: int, running: set[int]) -> set[int]:
    """Show the stacks of the worker that the others wait for. If the cause is unknown, show those of all workers."""
    if root_cause is not None and root_cause.kind == HUNG and root_cause.rank is not None:
        return {root_cause.rank - first_rank} & running
    is_cause_unknown = hang is not None or (root_cause is not None and root_cause.is_only_noticed)
    return running if is_cause_unknown else set()


def do_failures_count(order: StopOrder) -> bool:
    """An agent that a signal ends reports that signal, unless its work was over before."""
    return not order.received_signal or order.sequel is Sequel.END_OF_WORK


def exit_code_of(failure: Failure) -> int:
    """A hung worker may exit with 0 when it is stopped, but its node must not."""
    return failure.exit_code or 1
