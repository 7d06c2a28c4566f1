"""The keys of a job that outlive its rounds. This module reads and writes them, and decides nothing.

record              the job record (``model/job/record.py``); small, because every member reads it
roster/ROUND_ID     the members of that round and the job's history; written before the record names the round
report/TICKET       what one member has reported in its round
dead/TICKET         another node has seen that member's process end; this only explains the loss in the log
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from torch.distributed import DistError
from torch.distributed.distributed_c10d import Store
from torch.distributed.elastic.rendezvous import RendezvousConnectionError

from rallypoint.impl.core.rendezvous import JOB_RECORD_KEY, ChangeBell, rendezvous_errors
from rallypoint.model.job.codec import decode, encode
from rallypoint.model.job.record import Record, RollCall, roll_call
from rallypoint.model.job.roster import Roster

_T = TypeVar("_T")
_NEVER_STORED = b"?"


def decode_stored(kind: type[_T], text: bytes) -> _T:
    """Decode what the store holds. Raises RendezvousStateError."""
    with rendezvous_errors("cannot read the job's state"):
        return decode(kind, text)


class JobStore:
    """Access to the keys of one job. All methods raise RendezvousConnectionError and RendezvousStateError."""

    def __init__(self, store: Store, bell: ChangeBell | None = None) -> None:
        self._bell = bell
        self._store: Any = store  # PyTorch's stubs do not admit bytes as values.
        self._record_text = b""
        self._reports: dict[str, str] = {}

    def read_record(self) -> Record:
        """Return the record as it is now."""
        self._record_text = self._read(JOB_RECORD_KEY)
        return decode_stored(Record, self._record_text) if self._record_text else Record()

    def watch_record(self) -> None:
        """From now on, ``may_have_changed`` tells of every write of the record."""
        if self._bell is not None:
            with _connection_errors():
                self._bell.listen()

    def may_have_changed(self) -> bool:
        """Return without a request whether the record has to be read again."""
        return self._bell is None or self._bell.has_rung()

    def replace_record(self, record: Record) -> bool:
        """Write the record, unless it has changed since the last ``read_record``."""
        text = encode(record)
        with _connection_errors():
            is_written = bool(self._store.compare_set(JOB_RECORD_KEY, self._record_text, text) == text)
            if is_written and self._bell is not None:
                self._bell.ring()
        return is_written

    def update_record(self, change: Callable[[Record], Record]) -> Record:
        """Apply ``change`` atomically and return the result."""
        while True:
            record = self.read_record()
            if (changed := change(record)) == record or self.replace_record(changed):
                return changed

    def read_roster(self, round_id: str) -> Roster:
        """Return the roster of this round. It is empty once a later round has started."""
        text = self._read(f"roster/{round_id}")
        return decode_stored(Roster, text) if text else Roster()

    def write_roster(self, round_id: str, roster: Roster) -> None:
        with _connection_errors():
            self._store.set(f"roster/{round_id}", encode(roster))

    def delete_roster(self, round_id: str) -> None:
        with _connection_errors():
            self._store.delete_key(f"roster/{round_id}")

    def read_report(self, ticket: str) -> str:
        """Return what this member has reported, or "" if nothing."""
        return self._reports.get(ticket) or self._read(f"report/{ticket}").decode(errors="replace")

    def write_report(self, ticket: str, report: str) -> None:
        """Report, unless there is a report already."""
        with _connection_errors():
            self._store.compare_set(f"report/{ticket}", b"", report.encode())

    def mark_dead(self, ticket: str) -> None:
        with _connection_errors():
            self._store.set(f"dead/{ticket}", b"1")

    def is_marked_dead(self, ticket: str) -> bool:
        return bool(self._read(f"dead/{ticket}"))

    def delete_reports(self, ticket: str) -> None:
        """Delete what is stored about a member of an earlier round."""
        with _connection_errors():
            self._store.delete_key(f"report/{ticket}")
            self._store.delete_key(f"dead/{ticket}")

    def call_roll(self, roster: Roster, living: Collection[str]) -> RollCall | None:
        """Read the reports of all members. Return None for an empty roster."""
        reports = {member.ticket: self._reports.get(member.ticket, "") for member in roster.members}
        unknown = [ticket for ticket, report in reports.items() if not report]
        values = self._read_many([f"report/{ticket}" for ticket in unknown])
        self._reports = reports | {
            it: value.decode(errors="replace") for it, value in zip(unknown, values, strict=True)
        }
        return roll_call(roster.members, living, self._reports) if roster.members else None

    def _read_many(self, keys: list[str]) -> list[bytes]:
        if not hasattr(self._store, "read_many"):
            return [self._read(key) for key in keys]
        with _connection_errors():
            return [value or b"" for value in self._store.read_many(keys)]

    def _read(self, key: str) -> bytes:
        """Return the value, or b"". A comparison that fails is the only way to read a Store without waiting."""
        with _connection_errors():
            value = bytes(self._store.compare_set(key, _NEVER_STORED, _NEVER_STORED))
        return b"" if value == _NEVER_STORED else value


@contextmanager
def _connection_errors() -> Iterator[None]:
    try:
        yield
    except DistError as error:
        raise RendezvousConnectionError(str(error)) from error
