"""The keys of a job that outlive its rounds. This module reads and writes them, and decides nothing.

record              the job record (``model/agent/job/record.py``); small, because every member reads it
roster/ROUND_ID     the members of that round and the job's history; written before the record names the round
report/TICKET       what one member has reported in its round
evidence/TICKET     how that member's workers had failed when it answered the roll call
saving/TICKET       while newcomers wait: whether that member's workers write a checkpoint
dead/TICKET         what is known about that member's end (``model/agent/job/marks.py``)
answer/PROCESS      what that node has last said to a command (``model/agent/job/commands.py``)
ports               the ports of the workers' stores that a worker may still connect to
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from itertools import product
from typing import Any, NamedTuple, TypeVar

from torch.distributed import DistError
from torch.distributed.distributed_c10d import Store
from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousError

from rallypoint.impl.agent.job.trace import JobTrace
from rallypoint.impl.core.cleanup import discard_keys
from rallypoint.impl.core.outage import PROBE_TIMEOUT_S
from rallypoint.impl.core.rendezvous import JOB_RECORD_KEY, ChangeNotifier, rendezvous_errors
from rallypoint.model.agent.job import marks
from rallypoint.model.agent.job.commands import Answer
from rallypoint.model.agent.job.events import Event, Sent, Written
from rallypoint.model.agent.job.evidence import Evidence
from rallypoint.model.agent.job.fates import Fates, call_roll, find_fates, infer_evidence, must_store_evidence
from rallypoint.model.agent.job.fencing import GivenPort, find_stopped_members
from rallypoint.model.agent.job.limits import closed_store_s
from rallypoint.model.agent.job.machine.values import SaveStatus
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import Member, Record, RollCall, decode_record, encode_record
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.core.codec import decode, encode
from rallypoint.model.core.node_ids import process_of

POLL_INTERVAL_S = 0.05  # Between two reads of the record, if no notification tells of its changes.

_T = TypeVar("_T")
_NEVER_STORED = b"?"
_CANNOT_READ = "cannot read the job's state"


class _Ports(NamedTuple):
    given: tuple[GivenPort, ...] = ()


def decode_stored(kind: type[_T], text: bytes) -> _T:
    """Decode what the store holds. Raises RendezvousStateError."""
    with rendezvous_errors(_CANNOT_READ):
        return decode(kind, text)


class JobStore:
    """Access to the keys of one job. All methods raise RendezvousConnectionError and RendezvousStateError."""

    def __init__(self, store: Store, notifier: ChangeNotifier | None = None, trace: JobTrace | None = None) -> None:
        self._trace = trace
        self._record = Record()
        self._notifier = notifier
        self._store: Any = store  # PyTorch's stubs do not admit bytes as values.
        self._record_text = b""
        self._ports_text = b""
        self._reports: dict[str, str] = {}

    def read_record(self) -> Record:
        """Return the record as it is now."""
        self._record_text = self._read(JOB_RECORD_KEY)
        with rendezvous_errors(_CANNOT_READ):
            self._record = decode_record(self._record_text)
        return self._record

    def probe(self) -> None:
        """Make a request with a longer timeout. No other thread may use the store meanwhile."""
        usual = self._store.timeout
        self._store.set_timeout(timedelta(seconds=PROBE_TIMEOUT_S))
        try:
            self._read(JOB_RECORD_KEY)
        finally:
            self._store.set_timeout(usual)

    def trace(self, event: Event) -> None:
        """Record the event, if this agent is traced."""
        if self._trace is not None:
            self._trace.record(event)

    def watch_record(self) -> None:
        """From now on, ``may_have_changed`` tells of every write of the record."""
        if self._notifier is not None:
            with _connection_errors():
                self._notifier.listen()

    def may_have_changed(self) -> bool:
        """Return without a request whether the record has to be read again."""
        return self._notifier is None or self._notifier.is_notified()

    def change_descriptor(self) -> int | None:
        """Return a descriptor that becomes readable when ``may_have_changed`` has news, if there is one."""
        return None if self._notifier is None else self._notifier.descriptor()

    def await_change(self, seconds: float) -> None:
        """Return when the record may have changed, or after so many seconds."""
        if self._notifier is None:
            time.sleep(min(seconds, POLL_INTERVAL_S))
        else:
            self._notifier.is_notified(seconds)

    def replace_record(self, before: Record, record: Record) -> bool:
        """Write the record if it is still ``before``.

        The store compares text, and a stored record may have other fields. So the last read supplies that text.
        """
        if before != self._record:
            return False
        text = encode_record(record, self._record_text)
        self.trace(Sent(self._record, record))
        with _connection_errors():
            is_written = bool(self._store.compare_set(JOB_RECORD_KEY, self._record_text, text) == text)
            if is_written:
                self.trace(Written(self._record, record))
                if self._notifier is not None:
                    self._notifier.notify()
        return is_written

    def update_record(self, change: Callable[[Record], Record]) -> Record:
        """Apply ``change`` atomically and return the result."""
        while True:
            record = self.read_record()
            if (changed := change(record)) == record or self.replace_record(record, changed):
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
            discard_keys(self._store, [f"roster/{round_id}"])

    def write_report(self, ticket: str, report: str) -> None:
        """Report, unless there is a report already."""
        with _connection_errors():
            self._store.compare_set(f"report/{ticket}", b"", report.encode())

    def mark_dead(self, ticket: str, *, is_proved: bool) -> None:
        """Record that the process of this member is gone."""
        mark = marks.for_death(is_proved=is_proved)
        with _connection_errors():
            if marks.may_overwrite(mark):
                self._store.set(f"dead/{ticket}", mark)
            else:
                self._store.compare_set(f"dead/{ticket}", b"", mark)

    def mark_stopped(self, ticket: str) -> None:
        """Record that the workers of this member have stopped, unless its process is known to have ended."""
        with _connection_errors():
            stored = bytes(self._store.compare_set(f"dead/{ticket}", b"", marks.WORKERS_STOPPED))
            if (mark := marks.with_stopped_workers(stored)) != stored:
                self._store.set(f"dead/{ticket}", mark)

    def find_marked(self, tickets: Sequence[str]) -> set[str]:
        """Return those of the tickets whose mark proves that they are dead or have stopped."""
        found = zip(tickets, self._read_many([f"dead/{ticket}" for ticket in tickets]), strict=True)
        return {ticket for ticket, mark in found if marks.proves_stop(mark)}

    def find_stopped(self, record: Record, roster: Roster, offers: Sequence[Offer] = ()) -> tuple[int, ...]:
        """Return the ranks of the members that are known to have stopped. Those with offers cost no request."""
        rejoined = set(find_stopped_members(record, roster.members, {}, (), offers))
        unknown = [member.ticket for rank, member in enumerate(roster.members) if rank not in rejoined]
        reports = self._read_many([f"report/{ticket}" for ticket in unknown])
        by_ticket = {ticket: report.decode(errors="replace") for ticket, report in zip(unknown, reports, strict=True)}
        return find_stopped_members(record, roster.members, by_ticket, self.find_marked(unknown), offers)

    def write_evidence(self, ticket: str, evidence: Evidence) -> None:
        """Write the evidence before the report that answers the roll call. No key means that the workers still run."""
        if must_store_evidence(evidence):
            with _connection_errors():
                self._store.set(f"evidence/{ticket}", encode(evidence))

    def read_evidence(self, members: Sequence[Member]) -> tuple[Evidence | None, ...]:
        """Return the evidence of the members of the last roll call."""
        texts = self._read_many([f"evidence/{member.ticket}" for member in members])
        return tuple(
            decode_stored(Evidence, text) if text else infer_evidence(self._reports.get(member.ticket, ""))
            for member, text in zip(members, texts, strict=True)
        )

    def write_save_status(self, ticket: str, status: SaveStatus) -> None:
        with _connection_errors():
            if status is SaveStatus.UNKNOWN:
                self._store.delete_key(f"saving/{ticket}")
            else:
                self._store.set(f"saving/{ticket}", status.value.encode())

    def read_save_statuses(self, members: Sequence[Member]) -> tuple[SaveStatus, ...]:
        known = {status.value.encode(): status for status in SaveStatus}
        texts = self._read_many([f"saving/{member.ticket}" for member in members])
        return tuple(known.get(text, SaveStatus.UNKNOWN) for text in texts)

    def write_answer(self, answer: Answer) -> None:
        with _connection_errors():
            self._store.set(f"answer/{process_of(answer.rendezvous_id)}", encode(answer))

    def read_ports(self) -> tuple[GivenPort, ...]:
        self._ports_text = self._read("ports")
        return decode_stored(_Ports, self._ports_text).given if self._ports_text else ()

    def replace_ports(self, given: tuple[GivenPort, ...]) -> bool:
        """Write the ports, unless they have changed since the last ``read_ports``."""
        text = encode(_Ports(given))
        with _connection_errors():
            return bool(self._store.compare_set("ports", self._ports_text, text) == text)

    def read_fates(self, members: Sequence[Member]) -> Fates:
        tickets = [member.ticket for member in members]
        reports = [text.decode(errors="replace") for text in self._read_many([f"report/{it}" for it in tickets])]
        deaths = self._read_many([f"dead/{ticket}" for ticket in tickets])
        return find_fates(dict(zip(tickets, reports, strict=True)), dict(zip(tickets, deaths, strict=True)))

    def delete_reports(self, tickets: Sequence[str]) -> None:
        """Delete what is stored about these members of earlier rounds."""
        keys = [f"{kind}/{ticket}" for ticket, kind in product(tickets, ("report", "evidence", "saving", "dead"))]
        with _connection_errors():
            discard_keys(self._store, keys)

    def call_roll(self, roster: Roster, living: Collection[str]) -> RollCall | None:
        """Read the reports of all members. Return None for an empty roster."""
        reports = {member.ticket: self._reports.get(member.ticket, "") for member in roster.members}
        unknown = [ticket for ticket, report in reports.items() if not report]
        values = self._read_many([f"report/{ticket}" for ticket in unknown])
        self._reports = reports | {
            it: value.decode(errors="replace") for it, value in zip(unknown, values, strict=True)
        }
        return call_roll(roster, living, self._reports)

    def _read_many(self, keys: list[str]) -> list[bytes]:
        if not keys or not hasattr(self._store, "read_many"):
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


def read_host_lifetime_s(keys: Store) -> float:
    """Return for how many seconds the host of the TCPStore may live after this job's run has been closed."""
    job = JobStore(keys)
    try:
        return closed_store_s(job.read_roster(job.read_record().round_id).members)
    except RendezvousError:
        return closed_store_s(())
