"""The changes that ``UpdateRecord`` applies to whatever the record is at that moment."""

from __future__ import annotations

from dataclasses import dataclass

from rallypoint.model.agent.job.evidence import Failure
from rallypoint.model.agent.job.record import (
    ACTIVE,
    ENDED,
    FINISHING,
    REGROUPING,
    RUNNING,
    Record,
    failed_fatally,
    interrupted,
)
from rallypoint.model.agent.job.rules import Rules


@dataclass(frozen=True)
class EndDoubt:
    doubt: str

    def __call__(self, record: Record) -> Record:
        return record._replace(doubt="") if record.doubt == self.doubt else record


@dataclass(frozen=True)
class EndRegrouping:
    """A member has stopped its workers. Otherwise the next rendezvous would only serve to find that out."""

    round_id: str

    def __call__(self, record: Record) -> Record:
        return interrupted(record) if record.round_id == self.round_id and record.phase == REGROUPING else record


@dataclass(frozen=True)
class AskForSignOfLife:
    round_id: str
    rank: int

    def __call__(self, record: Record) -> Record:
        is_current = record.round_id == self.round_id and record.phase in ACTIVE
        return record._replace(probed=self.rank) if is_current else record


@dataclass(frozen=True)
class NoteSignal:
    round_id: str
    number: int

    def __call__(self, record: Record) -> Record:
        is_due = record.round_id == self.round_id and not record.signal_time
        return record._replace(stop_signal=self.number) if is_due else record


@dataclass(frozen=True)
class ScheduleSignal:
    """If several nodes receive a signal, the first one sets the moment for all."""

    round_id: str
    number: int
    moment: float

    def __call__(self, record: Record) -> Record:
        is_due = record.round_id == self.round_id and record.phase in (RUNNING, FINISHING) and not record.signal_time
        return record._replace(stop_signal=self.number, signal_time=self.moment) if is_due else record


@dataclass(frozen=True)
class NoteFatalExit:
    round_id: str
    node: str
    failure: Failure

    def __call__(self, record: Record) -> Record:
        is_due = record.round_id == self.round_id and record.phase not in ENDED
        return failed_fatally(record, self.node, self.failure) if is_due else record


@dataclass(frozen=True)
class NoteWrongAddress:
    rules: Rules
    other_nodes: int

    def __call__(self, record: Record) -> Record:
        return self.rules.address_unreachable(record, self.other_nodes)


@dataclass(frozen=True)
class NoteThatHostLeaves:
    rules: Rules

    def __call__(self, record: Record) -> Record:
        return self.rules.store_host_leaves(record)
