"""Performs the steps of a command, which ``model/agent/job/commands.py`` decides, on the store of a job."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from contextlib import suppress

from rallypoint.cli.shared.runs import TCPSTORE, Runs
from rallypoint.impl.core.retry import OutOfTimeError
from rallypoint.impl.core.version import RELEASE
from rallypoint.impl.store.retries import HistoryLostError
from rallypoint.impl.store.running import UnreadableError
from rallypoint.model.agent.job import commands, marks
from rallypoint.model.agent.job.commands import Answer, Command, Observation, Progress, Step, Verdict
from rallypoint.model.agent.job.record import STOPPED_BY_OPERATOR, Record, decode_record, encode_record
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.core.codec import decode
from rallypoint.model.errors import BrokenDocumentError, Unavailable, UnusableError
from rallypoint.model.etcd.document import CLOSED

POLL_INTERVAL_S = 0.25
OUTAGES = (Unavailable, OutOfTimeError, HistoryLostError)


class Delivery:
    """One command on its way to the job with this ``run_id``."""

    def __init__(self, runs: Runs, run_id: str, command: Command) -> None:
        self._runs = runs
        self._run_id = run_id
        self._command = command
        self._progress = Progress()
        self._record_text = b""
        self._tokens: set[str] = set()
        self._answers: dict[str, Answer] = {}
        self._stopped: set[str] = set()

    def run(self, show_wait: Callable[[str], object]) -> Step:
        """Return the last step. Its verdict is WAIT if the time has run out. Raises UnusableError."""
        deadline = time.monotonic() + self._command.timeout_s
        try:
            while (step := self._step()).verdict is Verdict.WAIT and time.monotonic() < deadline:
                show_wait(step.text)
                time.sleep(POLL_INTERVAL_S)
            return step
        finally:
            self._withdraw_inquiry()

    def _step(self) -> Step:
        try:
            return self._look_and_write()
        except OUTAGES as error:
            if self._runs.SERVER == TCPSTORE and _is_refusal(error):
                return commands.step_without_store(self._command, self._progress)
            self._progress = self._progress._replace(silent_since={})  # The nodes may be cut off, too.
            return Step(Verdict.WAIT, f"the store must answer ({error})", self._progress)
        except (BrokenDocumentError, UnreadableError) as error:
            raise UnusableError("cannot read the job's state", str(error), "see `rallypoint status`") from error

    def _look_and_write(self) -> Step:
        before, token = self._progress, secrets.token_hex(6)
        step = commands.step(self._command, before, self._observe(), token)
        self._progress = step.progress
        if step.record is not None:
            self._tokens.add(token)
            is_written = self._replace_record(step.record)
            self._progress = commands.note_write(before, step, time.monotonic(), is_written=is_written)
        return step

    def _observe(self) -> Observation:
        """Read the job's state. The record is read first, so that replacing it fails if the job has changed since."""
        record = self._read_record()
        roster = decode(Roster, self._read(f"roster/{record.round_id}") or b"[]")
        if conflict := roster.describe_other_release("this command", RELEASE):
            raise UnusableError("the job takes no commands from this version", conflict, "use the job's version")
        report = self._runs.report(self._run_id)
        living = frozenset(member.who for member in report.members if member.alive) if report else frozenset()
        for process in sorted(commands.find_awaited_answers(self._progress, record, living)):
            is_known = process in self._answers and self._answers[process].inquiry == record.inquiry != ""
            if not is_known and (text := self._read(f"answer/{process}")):
                self._answers[process] = decode(Answer, text)
        if record.cause == STOPPED_BY_OPERATOR:
            tickets = [member.ticket for member in roster.members if member.ticket not in self._stopped]
            self._stopped.update(ticket for ticket in tickets if marks.proves_stop(self._read(f"dead/{ticket}")))
        is_closed = report is not None and report.status == CLOSED
        answers, stopped = dict(self._answers), frozenset(self._stopped)
        return Observation(record, roster, living, is_closed, answers, stopped, time.monotonic(), time.time())

    def _withdraw_inquiry(self) -> None:
        with suppress(*OUTAGES, UnusableError, BrokenDocumentError, UnreadableError):
            if self._tokens and (record := self._read_record()).inquiry in self._tokens:
                self._replace_record(commands.withdraw_inquiry(record))

    def _read(self, key: str) -> bytes:
        return self._runs.read_job_key(self._run_id, key) or b""

    def _read_record(self) -> Record:
        self._record_text = self._read("record")
        return decode_record(self._record_text)

    def _replace_record(self, record: Record) -> bool:
        return self._runs.replace_job_record(self._run_id, self._record_text, encode_record(record, self._record_text))


def _is_refusal(error: BaseException | None) -> bool:
    """Has the store's machine said that nobody listens on its port?"""
    while error is not None and not isinstance(error, ConnectionRefusedError):
        error = error.__cause__ or error.__context__
    return error is not None
