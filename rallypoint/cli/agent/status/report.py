"""What an operator is told about a job. ``command.py`` lays it out."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from rallypoint.cli.shared.inspector import RunInspector
from rallypoint.cli.shared.report import WAITING, Member, Report, locate
from rallypoint.cli.shared.runs import Runs
from rallypoint.impl.core.retry import OutOfTimeError
from rallypoint.impl.store.running import UnreadableError
from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.fates import NO_FATES, add_up_failures, find_final_failures
from rallypoint.model.agent.job.history import STOPPED, UNKNOWN
from rallypoint.model.agent.job.record import ENDED, RUNNING, STOPPED_BY_OPERATOR, Record, decode_record
from rallypoint.model.agent.job.roster import HostFailure, Roster
from rallypoint.model.core.codec import decode
from rallypoint.model.core.labels import Label
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.document import ABSENT, CLOSED, FINAL, FROZEN, JOINABLE, SETUP
from rallypoint.model.text import count_nodes, describe_joined

MISSING = "missing"


class NodeRow(NamedTuple):
    """A node in the terms of the job's log."""

    name: str
    rank: int | None
    """Its rank in the job's latest round, if it has one."""
    role: str
    """It is "member", "standby", "joining" or MISSING."""
    renewed_ago: float | None


@dataclass(frozen=True)
class JobReport(Report):
    """A report of a run, with what its agents have recorded about their job."""

    record: Record | None = None
    """The record of the job, if it has one."""
    roster: Roster = field(default_factory=Roster)
    """The members of the job's latest round, and the job's history."""

    @property
    def changes(self) -> object:
        """A value that changes whenever ``--watch`` should print the report again."""
        return self.text, self.keys, self.doubts, self.outcome, self.missing, self.record

    @cached_property
    def _labels(self) -> dict[Label, str]:
        """The names in the log by process, because a node that joins again has a new id."""
        return {locate(member.rendezvous_id): member.label for member in self.roster.members if member.label}

    @cached_property
    def nodes(self) -> tuple[NodeRow, ...]:
        """The members of the job's latest round by rank, and then all other nodes that are here."""
        present = {locate(it.who): it for it in sorted(self.members, key=lambda member: member.alive)}
        rows = []
        by_id = {member.who: member for member in self.members}  # Two containers may agree in host and process id.
        for rank, member in enumerate(self.roster.members):
            found = by_id.get(member.rendezvous_id) or present.get(locate(member.rendezvous_id))
            rows.append(NodeRow(member.label, rank, self._describe_role(found), found and found.renewed_ago))
        ranked = {member.rendezvous_id for member in self.roster.members}
        back = {present[it].who for it in map(locate, ranked - by_id.keys()) if it in present}
        for found in (member for member in self.members if member.who not in ranked and member.who not in back):
            # Without a job record, the ranks come from the protocol.
            is_ranked = self.record is None and found.role.startswith("member ")
            own_rank = int(found.role.removeprefix("member ")) if is_ranked else None
            rows.append(NodeRow(self.name_of(found.who), own_rank, self._describe_role(found), found.renewed_ago))
        return tuple(rows)

    def _describe_role(self, member: Member | None) -> str:
        if self.status == CLOSED:
            return "member" if member is None or member.role != WAITING else "standby"
        if member is None or not member.alive:
            return MISSING
        if self.status != FINAL:
            return "joining"
        if member.role == WAITING:
            return "standby" if len(self._participants) >= self.highest or self._has_no_room else "joining"
        is_left_over = self.record is not None and self.record.phase == RUNNING and self._has_unit
        return "standby" if is_left_over and locate(member.who) not in self._labels else "member"

    @property
    def _has_unit(self) -> bool:
        return (self.roster.node_unit or 1) > 1

    @property
    def _has_no_room(self) -> bool:
        """Are the nodes that are here too few for another ``node_unit``?"""
        living = sum(member.alive for member in self.members)
        return min(living, self.highest) < len(self.roster.members) + (self.roster.node_unit or 1)

    @property
    def missing_names(self) -> list[str]:
        """The names of the ``missing`` nodes, without the protocol's ids and numbers."""
        if not self.missing:
            return []
        of_round = "" if self.record is None else f" in round {self.record.round}"
        names = [
            row.name if row.rank is None else f"{row.name} (rank {row.rank}{of_round})"
            for row in self.nodes
            if row.role == MISSING
        ]
        return names or [text.partition(" (")[0] for text in self.missing]

    @property
    def ended(self) -> str:
        """The outcome of the job, or an empty text if none is recorded."""
        outcome = self.outcome or (self.record.phase if self.record and self.status == CLOSED else "")
        return outcome if outcome in (SUCCEEDED, FAILED) else ""

    @property
    def ending(self) -> str:
        """One of ``ENDINGS``, or "" while a job may go on. In an open run, a success may be that of an earlier job."""
        record = self.record or Record()
        if self.broken or (self.status != CLOSED and any(member.alive for member in self.members)):
            return ""
        if record.phase == FAILED and self.ended != SUCCEEDED:
            return STOPPED if record.cause == STOPPED_BY_OPERATOR else FAILED
        has_died_out = bool(record.job_id) and record.phase not in ENDED
        return self.ended or (UNKNOWN if self.status == CLOSED or has_died_out else "")

    @property
    def failures(self) -> tuple[HostFailure, ...]:
        """The job's failures by host, with the one that has ended it."""
        final = () if self.record is None else find_final_failures(self.record, self.roster, NO_FATES)
        return add_up_failures((*self.roster.failures, *final))

    @property
    def state(self) -> str:
        """The state of the run in one sentence."""
        if self.broken:
            return f"broken: {self.broken}"
        if self.status == CLOSED:
            closed = "closed: no node can join this run"
            if self.ending == STOPPED:
                return f"{closed}; an operator has stopped its job"
            return f"{closed}; its job has {self.ended}" if self.ended else closed
        size = len(self._participants)
        nodes = count_nodes(size)
        state = {
            ABSENT: "no node is here",
            SETUP: "a round is being opened",
            JOINABLE: describe_joined(size, self.lowest, self.highest) if self.lowest else f"{nodes} joined",
            FROZEN: f"{nodes} joined, {self.confirmed} confirmed",
            FINAL: f"running on {nodes}",
        }[self.status]
        lost = [member for member in self._participants if not member.alive]
        return f"{state}, {len(lost)} of them lost" if lost else state


class JobInspector(RunInspector):
    """Reads the runs at one endpoint, and the records of their jobs."""

    def reports(self, *, leases: bool) -> Mapping[str, JobReport]:
        def read(runs: Runs) -> dict[str, JobReport]:
            reports = runs.reports(leases=leases).items()
            return {name: _with_job(runs, name, it) if leases else JobReport(**vars(it)) for name, it in reports}

        return self._read_all(read)

    def report(self, run_id: str) -> JobReport | None:
        return self._read_one(run_id, lambda runs: _with_job(runs, run_id, it) if (it := runs.report(run_id)) else None)


def _with_job(runs: Runs, run_id: str, report: Report) -> JobReport:
    """Add the job's record and roster to the report, if the run has valid ones that this user may read."""
    with suppress(ValueError, UnusableError, UnreadableError, OutOfTimeError):
        if text := runs.read_job_key(run_id, "record"):
            record = decode_record(text)
            roster = decode(Roster, runs.read_job_key(run_id, f"roster/{record.round_id}") or b"[]")
            return JobReport(**vars(report), record=record, roster=roster)
    return JobReport(**vars(report))
