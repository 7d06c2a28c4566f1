"""The changes that ``UpdateRecord`` applies to whatever the record is at that moment."""

from __future__ import annotations

from dataclasses import dataclass

from rallypoint.model.job.record import ACTIVE, Record
from rallypoint.model.job.rules import Rules


@dataclass(frozen=True)
class EndDoubt:
    doubt: str

    def __call__(self, record: Record) -> Record:
        return record._replace(doubt="") if record.doubt == self.doubt else record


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
        return record._replace(stop_signal=self.number) if record.round_id == self.round_id else record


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
