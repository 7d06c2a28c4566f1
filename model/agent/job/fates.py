"""What has become of the members of a round, by what they and others have stored about them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from typing import NamedTuple

from rallypoint.model.agent.job import FAILED
from rallypoint.model.agent.job.evidence import HUNG, Evidence
from rallypoint.model.agent.job.marks import suggests_death
from rallypoint.model.agent.job.record import FINISHED, LEFT, WORKER_FAILURE, Member, Record, RollCall, roll_call
from rallypoint.model.agent.job.roster import MAX_FAILED_HOSTS, HostFailure, Roster
from rallypoint.model.core.labels import Label
from rallypoint.model.core.node_ids import process_of


class Fate(Enum):
    REPLACED = "{} gave its place to a standby"
    BENCHED = "{} became a standby"
    DRAINED = "an operator drained {}"
    LEFT = "{} left"
    DEAD = "lost {} (connection reset)"
    LATE = "lost {} (not back in time)"
    SILENT = "lost {} (no heartbeat)"


class Fates(NamedTuple):
    """The tickets of the members that have reported their exit, and of those whose process seems to have ended."""

    left: frozenset[str] = frozenset()
    dead: frozenset[str] = frozenset()


NO_FATES = Fates()


def find_fates(reports: Mapping[str, str], marks: Mapping[str, bytes]) -> Fates:
    """Both arguments are by ticket."""
    return Fates(
        frozenset(ticket for ticket, report in reports.items() if report in (LEFT, FINISHED)),
        frozenset(ticket for ticket, mark in marks.items() if suggests_death(mark)),
    )


def call_roll(roster: Roster, living: Collection[str], reports: Mapping[str, str]) -> RollCall | None:
    """Return None if a later round has deleted the roster. Without members, all would seem to have finished."""
    return roll_call(roster.members, living, reports) if roster.members else None


def must_store_evidence(evidence: Evidence) -> bool:
    """Empty evidence costs no request, because ``infer_evidence`` restores it."""
    return evidence != Evidence()


def infer_evidence(report: str) -> Evidence | None:
    """A member that has answered the roll call without evidence has running workers, unless it has finished."""
    return None if report == FINISHED else Evidence()


def group_by_fate(
    record: Record, absent: Iterable[Member], fates: Fates, present: Collection[str] = (), living: Iterable[str] = ()
) -> dict[Fate, list[Member]]:
    """``present`` names all nodes that have joined, and ``living`` holds the rendezvous ids that have a heartbeat."""
    processes = set(map(process_of, living))
    by_fate: dict[Fate, list[Member]] = {}
    for member in absent:
        if record.replace_suspect and member.node == record.suspect:
            fate = Fate.REPLACED
        elif member.node in present:
            fate = Fate.BENCHED
        elif member.ticket in fates.left:
            fate = Fate.DRAINED if record.is_drained(member.node) else Fate.LEFT
        elif member.ticket in fates.dead:
            fate = Fate.DEAD
        elif process_of(member.rendezvous_id) in processes:
            fate = Fate.LATE
        else:
            fate = Fate.SILENT
        by_fate.setdefault(fate, []).append(member)
    return by_fate


def find_missing(record: Record, roster: Roster) -> list[Member]:
    return [member for rank, member in enumerate(roster.members) if rank in record.missing]


def find_failures(record: Record, absent: Mapping[Fate, Iterable[Member]]) -> tuple[HostFailure, ...]:
    """Return the failures that have ended a round. A node that has left, or may only be a victim, has not failed."""
    lost = (member for fate in (Fate.DEAD, Fate.LATE, Fate.SILENT) for member in absent.get(fate, ()))
    failures = [HostFailure(member.hostname, "lost", node=member.label) for member in lost]
    cause = record.root_cause
    if record.cause == WORKER_FAILURE and cause is not None and cause.host and not cause.is_only_noticed:
        kind = "hung" if cause.kind == HUNG else "failed"
        failures.insert(0, HostFailure(Label.decode(cause.host).hostname, kind, node=cause.host))
    return tuple(failures[:MAX_FAILED_HOSTS])


def find_final_failures(record: Record, roster: Roster, fates: Fates) -> tuple[HostFailure, ...]:
    """Return the failures that have ended the job, if it has failed."""
    if record.phase != FAILED:
        return ()
    return find_failures(record, group_by_fate(record, find_missing(record, roster), fates))


def add_up_failures(failures: Iterable[HostFailure]) -> tuple[HostFailure, ...]:
    """Return one entry for each host and kind, the most frequent first. Equally frequent ones keep their order."""
    counts: Counter[tuple[str, str]] = Counter()
    for host, kind, times, _ in failures:
        counts[host, kind] += times
    return tuple(HostFailure(host, kind, times) for (host, kind), times in counts.most_common())
