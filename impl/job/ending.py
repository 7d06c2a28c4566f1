"""The end of a job as one node sees it: closing the run, judging a run that is closed, and giving up the store."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousStateError,
)

from rallypoint.impl.core.errors import JobSucceededError
from rallypoint.impl.core.handler import AnyHandler
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.outage import OutageTolerance, retry_during_outage, retry_once
from rallypoint.impl.job import story
from rallypoint.impl.job.monitor import GRACE_S, STORE_GRACE_S
from rallypoint.impl.job.predecessor import Predecessor
from rallypoint.impl.job.record import JobStore
from rallypoint.model.job import FAILED, SUCCEEDED
from rallypoint.model.job.identity import Launch, has_finished_and_left
from rallypoint.model.job.losses import is_turned_away
from rallypoint.model.job.record import ENDED, FINISHING, RUNNING, Record
from rallypoint.model.job.roster import Roster
from rallypoint.model.job.rules import Rules

POLL_INTERVAL_S = 0.5
ACKNOWLEDGEMENT_POLL_INTERVAL_S = 0.05
LATE_READER_S = 3.0
CUT_OFF_READER_S = 30.0  # The store's host waits this long for a finished node that has not yet learnt the outcome.

_T = TypeVar("_T")
_runs_of_this_process: set[str] = set()


class JobEnding:
    """Create it when the node starts. ``predecessor`` is the job that had ended or died out by then."""

    def __init__(self, handler: AnyHandler, job: JobStore, rules: Rules, launch: Launch, label: str) -> None:
        self._handler = handler
        self._rendezvous = handler.rendezvous
        self._job = job
        self._rules = rules
        self._launch = launch
        self._label = label
        self._started = time.monotonic()
        self._ran_before = handler.run_id in _runs_of_this_process
        _runs_of_this_process.add(handler.run_id)
        self._came_late = self._ran_before and self._rendezvous.store_outlives_job  # This holds if etcd does not say.
        self._finished_before = False
        self._needed_until = 0.0
        self.predecessor = Predecessor(Record())
        self.final_record: Record | None = None
        """The end of this node's job, if the node has read it already. The store may not be there much longer."""
        with suppress(RendezvousConnectionError):  # The store's host may start later.
            record = job.read_record()
            self._came_late = self._rendezvous.is_closed() or self._is_about_to_be_closed(record)
            if record.job_id and (record.phase in ENDED or not self._rendezvous.living_nodes()):
                self.predecessor = Predecessor(record)
            elif record.phase == FINISHING:
                living = self._rendezvous.living_nodes()
                call = job.call_roll(job.read_roster(record.round_id), living)
                self._finished_before = call is not None and has_finished_and_left(label, call, living)

    def _is_about_to_be_closed(self, record: Record) -> bool:
        """The members of a job first record its success, and then close its run."""
        if record.phase != SUCCEEDED:
            return False
        return self._job.read_roster(record.round_id).has_member_among(self._rendezvous.living_nodes())

    def check_program(self) -> None:
        """Raise RendezvousStateError if the running job would refuse this node, before its workers restart for it."""
        with suppress(RendezvousConnectionError):
            record = self._job.read_record()
            if record.phase == RUNNING and record.job_id != self.predecessor.job_id:
                roster = self._job.read_roster(record.round_id)
                if self._rules.runs_other_command(self._launch, roster.launches, is_relaunch=False):
                    raise RendezvousStateError(story.OTHER_COMMAND)
                if is_turned_away(record, roster, self._label, time.time()):
                    problem = story.describe_repeated_loss(self._label)
                    raise RendezvousStateError(f"{problem}; the job goes on without this node")

    def conclude(self, record: Record, *, was_broken: bool) -> str:
        """Close the run of a job that has ended, and log and return the summary.

        If the rendezvous of its last round ``was_broken``, a node without a heartbeat may still have to read the end.
        """
        summary = f"the job has {record.phase}"
        with suppress(RendezvousConnectionError):
            summary = story.describe_end(self._job, record, self._job.read_roster(record.round_id))
        tell(summary, logging.INFO if record.phase == SUCCEEDED else logging.ERROR)
        self.close_run(record.phase)
        if was_broken and record.phase == SUCCEEDED and self._rendezvous.hosts_store:
            time.sleep(LATE_READER_S)
        return summary

    def conclude_mixed_round(self, outcome: str) -> None:
        """End the job under PyTorch's rules, unless it goes on without this node."""
        with suppress(RendezvousConnectionError):
            self._handler.end_job(outcome)

    def close_run(self, outcome: str) -> None:
        """Close the run, so that waiting nodes learn of the end. The record has the last word, not the rendezvous."""

        def close() -> None:
            if not self._rendezvous.is_closed() and not self._handler.end_job(outcome):
                self._handler.set_closed()

        with suppress(RendezvousConnectionError):  # A TCPStore's host closes the run itself.
            self._retry(close, is_worthwhile=self._rendezvous.store_outlives_job and outcome == SUCCEEDED)

    def _retry(self, request: Callable[[], _T], *, is_worthwhile: bool) -> _T:
        if is_worthwhile:
            return retry_during_outage(request, self._rendezvous.timeout, self._rendezvous.where)
        return retry_once(request)

    def accept_closed_run(self, error: RendezvousClosedError, *, workers_failed: bool) -> None:
        """Return if this node's own job has succeeded without it. Otherwise raise RendezvousClosedError."""
        closed, is_worthwhile = f"run {self._handler.run_id!r} is closed", self._rendezvous.store_outlives_job
        if (record := self.final_record) is None:
            record = self._retry(self._job.read_record, is_worthwhile=is_worthwhile)
        try:
            roster = self._retry(lambda: self._job.read_roster(record.round_id), is_worthwhile=is_worthwhile)
        except RendezvousConnectionError:
            if self.final_record is None:
                raise
            roster = Roster()
        self.predecessor.reconsider(record)
        is_stale = record.job_id == self.predecessor.job_id and not self._came_late and self.final_record is None
        outcome = record.phase if record.phase in ENDED and not is_stale else ""
        if outcome == FAILED:
            advice = ". A new job needs its own --rdzv-id" * self._came_late
            raise RendezvousClosedError(f"{closed}: {story.describe_end(self._job, record, roster)}{advice}") from None
        if not outcome and not isinstance(error, JobSucceededError):
            raise error
        if not outcome and workers_failed:
            raise RendezvousClosedError(f"{closed}, and the workers of this node have failed") from None
        launches = roster.launches if outcome else ()
        why = self._rules.why_another_job(
            self._launch,
            launches,
            came_late=self._came_late,
            ran_before=self._ran_before,
            finished_before=self._finished_before,
        )
        if why:
            advice = "Give this job its own --rdzv-id (run_id in a LaunchConfig)"
            raise RendezvousClosedError(f"{closed}: a job has succeeded under this id, but {why}. {advice}") from None
        tell("the job has succeeded; this node is not needed. A new job needs its own --rdzv-id", logging.WARNING)

    def leave(self, *, at_once: bool) -> None:
        """Leave the run. The store's host stays while the job can go on without it, and otherwise ends the job."""
        try:
            if self._rendezvous.hosts_store and not at_once:
                self._rendezvous.leave()
                with suppress(RendezvousError):
                    self._host_for_others()
                    retry_during_outage(self._wait_for_finished_nodes, CUT_OFF_READER_S, self._rendezvous.where)
        finally:
            with suppress(RendezvousError):
                if self._rendezvous.hosts_store:
                    retry_once(self._end_job_for_all)
            self._rendezvous.close()

    def _end_job_for_all(self) -> None:
        if not self._rendezvous.is_closed():
            record = self._job.update_record(self._rules.store_host_leaves)
            if record.phase in ENDED or self._handler.has_joined is not False:  # A timeout closes nothing.
                self.close_run(SUCCEEDED if record.phase == SUCCEEDED else FAILED)

    def _wait_for_finished_nodes(self) -> None:
        """Keep the store until each finished member has left, because its exit code depends on the record."""
        record = self._job.read_record()
        call = self._job.call_roll(self._job.read_roster(record.round_id), ())
        if record.phase not in ENDED or call is None:
            return
        finished = (call.members[rank] for rank in call.finished)
        awaited = {member.ticket for member in finished if member.lifetime}  # Older agents do not say that they leave.
        deadline = time.monotonic() + CUT_OFF_READER_S
        while (awaited := awaited - self._job.find_marked(sorted(awaited))) and time.monotonic() < deadline:
            time.sleep(ACKNOWLEDGEMENT_POLL_INTERVAL_S)

    def _host_for_others(self) -> None:
        outage, has_told = OutageTolerance(STORE_GRACE_S, self._rendezvous.where), False
        while outage.ask(self._is_store_needed, True):
            if not has_told:
                tell("this node has left the job, but keeps hosting its store for the others", logging.WARNING)
            has_told = True
            time.sleep(POLL_INTERVAL_S)

    def _is_store_needed(self) -> bool:
        """The others ride out the absence of a node for ``GRACE_S``, and need the store meanwhile."""
        if self._rendezvous.is_closed() or (record := self._job.read_record()).phase in ENDED:
            return False
        others, now = len(self._rendezvous.living_nodes()), time.monotonic()
        if self._rules.store_host_stays(others, is_early=False):
            self._needed_until = now + GRACE_S
            return True
        if now < self._needed_until and self._has_remaining_member(record):
            return True
        is_early = now - self._started < self._handler.options.last_call_timeout and self._handler.has_joined is None
        return self._rules.store_host_stays(others, is_early=is_early)

    def _has_remaining_member(self, record: Record) -> bool:
        """Is there a member that is not known to have exited?"""
        tickets = [member.ticket for member in self._job.read_roster(record.round_id).members]
        return len(self._job.find_marked(tickets)) < len(tickets)
