"""Whether a node belongs to the job that it finds under its id. Only then may it join, or exit with 0 without work."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import zip_longest
from typing import NamedTuple

from rallypoint.model.agent.job.record import INTERRUPTED, Record, RollCall

ANY = "*"


class Launch(NamedTuple):
    """How a node was started: its role, its command, and its Slurm job, restart and step.

    ``command`` holds digests: of the program's name, of its folder, and of each argument. ``stable`` holds those of
    the same words without what differs from process to process, such as a memory address. A stored roster may lack
    it. ``undated`` also leaves out the time of the launch, and is empty if it would equal ``command``.
    """

    role: str
    command: tuple[str, ...]
    slurm: tuple[str, ...] = ()
    undated: tuple[str, ...] = ()
    stable: tuple[str, ...] = ()


def merge_launches(launches: Iterable[Launch]) -> tuple[Launch, ...]:
    """Summarise the launches of a job's nodes. A word in which the nodes of one role differ becomes ANY."""
    merged: dict[tuple[str, int, int], Launch] = {}
    for launch in launches:
        kind = launch.role, len(launch.command), len(launch.slurm)
        other = merged.get(kind, launch)
        undated = _merge(launch.undated, other.undated) if launch.undated and other.undated else ()
        stable = _merge(launch.stable, other.stable) if launch.stable and other.stable else ()
        command, slurm = _merge(launch.command, other.command), _merge(launch.slurm, other.slurm)
        merged[kind] = Launch(launch.role, command, slurm, undated, stable)
    return tuple(merged.values())


def why_another_job(mine: Launch, launches: Iterable[Launch], *, came_late: bool, finished_before: bool = False) -> str:
    """Return why this node does not belong to the job with these ``launches``, or "" if it does.

    A node that ``came_late`` belongs to no job, because an equal command may run an edited script or read other data.
    ``launches`` is empty if the job left no record, because it had a node of PyTorch.
    ``finished_before`` is what ``has_finished_and_left`` said when the node started.
    """
    if came_late:
        return "it had ended before this node came"
    if finished_before:
        return "this node had finished its part before this launch"
    if not (known := tuple(launches)):
        return ""
    alike = [launch for launch in known if _matches(_expected_command(launch, mine), mine.command)]
    if not alike:
        return "it ran another command"
    if not any(_matches(launch.slurm, mine.slurm) for launch in alike):
        return "it ran in another Slurm job or step"
    return ""


def runs_other_command(mine: Launch, launches: Iterable[Launch], *, is_relaunch: bool) -> bool:
    """Is a newcomer part of another job than the running one with these ``launches``?

    It needs the program of its role, and may have its own arguments. But a relaunch on the host of a member that is
    gone needs the same arguments, too: a script has otherwise gone on to its next command. Only the time of the launch
    may differ in them, as it does when a pod is created again.
    """
    commands = [_expected_command(launch, mine) for launch in launches if launch.role == mine.role]
    words = None if is_relaunch else 1
    return bool(commands) and not any(_matches(command[:words], mine.command[:words]) for command in commands)


def may_be_second_job(mine: Launch, launches: Iterable[Launch], max_nodes: int) -> bool:
    """Does a standby of a job of one node run another command? On the member's host, it could never take its place."""
    return max_nodes == 1 and runs_other_command(mine, launches, is_relaunch=True)


def find_differing_words(mine: Launch, launches: Iterable[Launch]) -> tuple[int, ...]:
    """Return the positions at which this command differs from the most similar one of its role.

    A position beyond the end of this command means that the other one is longer.
    """
    differences = []
    for launch in launches:
        if launch.role == mine.role:
            pairs = enumerate(zip_longest(_expected_command(launch, mine), mine.command))
            differences.append(tuple(index for index, (word, own) in pairs if own is None or word not in (own, ANY)))
    return min(differences, key=len, default=())


def has_finished_and_left(hostname: str, call: RollCall, living: Collection[str]) -> bool:
    """Has a member on this host finished and exited? Whatever starts there while the job goes on is the next job."""
    finished = (call.members[rank] for rank in call.finished)
    return any(member.hostname == hostname and member.rendezvous_id not in living for member in finished)


def has_gone_on(earlier: Record, later: Record) -> bool:
    """Have members of the job acted between these records? A job seems dead while its nodes have no lease.

    That happens between two rounds, and in an outage. Nodes of the next job can only interrupt its round.
    """
    has_acted = later.round > earlier.round or later.phase not in (earlier.phase, INTERRUPTED)
    return later.job_id == earlier.job_id and has_acted


def is_later_slurm_launch(mine: tuple[str, ...], launches: Iterable[Launch]) -> bool:
    """Is this another step, or a requeue, of the Slurm job in which these launches ran?"""
    same_job = [launch.slurm for launch in launches if mine and launch.slurm[:1] == mine[:1]]
    return bool(same_job) and not any(_matches(slurm, mine) for slurm in same_job)


def _expected_command(launch: Launch, mine: Launch) -> tuple[str, ...]:
    """Return the command of ``launch``, with ANY for each word that ``mine`` is not known to mean differently."""
    free = _find_equal(launch.undated, mine.undated) | _find_equal(launch.stable, mine.stable)
    if not launch.stable:  # The digest of a word with an address says nothing about the rest of that word.
        free |= set(range(len(mine.stable))) - _find_equal(mine.stable, mine.command)
    return tuple(ANY if index in free else word for index, word in enumerate(launch.command))


def _find_equal(first: tuple[str, ...], second: tuple[str, ...]) -> set[int]:
    return {index for index, (one, other) in enumerate(zip(first, second, strict=False)) if one == other}


def _merge(first: tuple[str, ...], second: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(one if one == other else ANY for one, other in zip(first, second, strict=True))


def _matches(pattern: tuple[str, ...], words: tuple[str, ...]) -> bool:
    return len(pattern) == len(words) and _merge(pattern, words) == pattern
