"""Follows the steps of a node's machine. It logs the time lost, and writes the job's events to the history file."""

from __future__ import annotations

import time

from rallypoint.impl.agent.job.history_file import HistoryFile, is_users_log_dir
from rallypoint.impl.core.log import tell
from rallypoint.model.agent.job import SUCCEEDED, messages, time_lost
from rallypoint.model.agent.job.assignments import Assignment
from rallypoint.model.agent.job.fates import NO_FATES, find_final_failures
from rallypoint.model.agent.job.history import FORMAT
from rallypoint.model.agent.job.machine.actions import EndMixedJob, RaiseError, StartWorkers, WriteRoster, unwrap
from rallypoint.model.agent.job.machine.events import Assigned, Done, Event, RecordUpdated, RoundRead
from rallypoint.model.agent.job.machine.phases import (
    ClosingStore,
    Concluding,
    Failing,
    Mixed,
    Reporting,
    ShutOut,
    Starting,
)
from rallypoint.model.agent.job.machine.state import NodeState, Ready, Setup
from rallypoint.model.agent.job.machine.values import WorkerStart
from rallypoint.model.agent.job.progress import UNWATCHED, Advances, date_progress
from rallypoint.model.agent.job.record import ENDED, STOPPED_BY_OPERATOR, Record
from rallypoint.model.agent.job.roster import HostFailure, Roster
from rallypoint.model.agent.job.time_lost import Resumption, Stopwatch, Tally

MAX_EVENT_AGE_S = 2.0  # Any line puts off the next sign of life, but one that is dated back further is none itself.
MAX_ERROR_LENGTH = 1000


class History:
    """Records the history of one agent.

    It sends no request, and waits only for a moment when its ``with`` block ends with the agent.
    """

    def __init__(self, setup: Setup, log_dir: str) -> None:
        self._file = HistoryFile(log_dir, setup.run_id, setup.label, setup.name) if is_users_log_dir(log_dir) else None
        self._watch = Stopwatch()
        self._advances: Advances | None = None
        """It is None unless workers run whose round is not known to be over."""
        self._earlier_progress: float | None = None
        self._round = Record()
        self._planned: WriteRoster | None = None
        self._has_ended = False
        self.have_workers_failed = False
        """Whether the agent exits with the failure of its workers, which is no exception."""
        self._write("start", time.monotonic(), format=FORMAT, pid=setup.pid)

    @property
    def tally(self) -> Tally:
        return self._watch.tally

    def follow_step(self, last: Ready, event: Event, ready: Ready, now: float) -> None:
        match event, ready.phase:
            case Assigned(assignment), Starting():
                self._note_round(assignment, now)
            case Done(StartWorkers(start)), phase:
                if isinstance(phase, Mixed):
                    self._note_mixed_round(start, now)
                self._advances = Advances()
                self._update(*time_lost.note_start(self._watch, now))
            case RoundRead(record), Reporting(RaiseError()) if self._is_foreign_success(record):
                self._has_ended = True
                self._write("refused", now)
            case RoundRead(record, roster, fates=fates), _ if isinstance(last.phase, Concluding | ShutOut):
                if self._is_own_end(record, ready.node):
                    summary = messages.describe_end(record, roster, fates, ready.node.read_time_lost(record, now))
                    self._note_end(record, summary, find_final_failures(record, roster, fates), now)
            case RecordUpdated(record), Failing() | ClosingStore() if self._is_own_end(record, ready.node):
                summary = messages.describe_end(record, Roster(), NO_FATES, self.tally.read(now))
                self._note_end(record, summary, find_final_failures(record, Roster(), NO_FATES), now)
            case _, Concluding(round=round, summary=summary) if summary:  # It could not read the roster.
                self._note_end(round.record, summary, find_final_failures(round.record, Roster(), NO_FATES), now)
        if self._advances is not None:
            self._follow_round(ready, self._advances, now)
        for action in map(unwrap, ready.actions if self._file else ()):
            if isinstance(action, WriteRoster):
                self._planned = action
            elif isinstance(action, EndMixedJob):
                self._note_end(self._round._replace(phase=action.outcome), f"the job has {action.outcome}", (), now)

    def follow_workers(self, advances: Advances) -> None:
        if self._advances is not None:
            last, self._advances = self._advances, advances
            if self._file is not None:
                self._file.note_progress(date_progress(advances, self._earlier_progress))
            self._update(*time_lost.note_advances(self._watch, advances))
            if advances.pace != last.pace and advances.progress_at is not None:
                moment = advances.sampled_at if advances.pace == UNWATCHED else advances.progress_at
                self._write(advances.pace, moment, round=self._round.round)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, stack: object) -> None:
        why = "its workers have failed" if self.have_workers_failed else None
        if error is not None:
            why = (str(error) or type(error).__name__)[:MAX_ERROR_LENGTH]
        self._write("exit", time.monotonic(), error=why)
        if self._file is not None:
            self._file.close()

    def _follow_round(self, ready: Ready, advances: Advances, now: float) -> None:
        outcome = ready.phase.round.record.phase if isinstance(ready.phase, Concluding) else ""
        noticed_at = ready.node.down_since
        if outcome == SUCCEEDED:
            self._advances = None
            self._update(*time_lost.note_success(self._watch, advances))
        elif outcome or noticed_at is not None:
            if advances.training_since is not None:
                self._earlier_progress = date_progress(advances, None)
            self._advances, known = None, self._watch.stall
            self._update(*time_lost.note_fault(self._watch, advances, now if noticed_at is None else noticed_at))
            stall = self._watch.stall
            if stall is not None and (known is None or stall.noticed_at != known.noticed_at):
                moment, is_seen = stall.noticed_at - (stall.noticing_s or 0.0), stall.noticing_s is not None
                self._write("stall", moment, round=self._round.round, is_seen=is_seen)

    def _note_round(self, assignment: Assignment, now: float) -> None:
        record, summary, planned = assignment.record, assignment.summary, self._planned
        assert assignment.ranks is not None
        is_survivor = (record.job_id, record.round) == (self._round.job_id, self._round.round + 1)
        total = summary.total_lost
        assert total is not None
        self._watch = time_lost.note_assignment(self._watch, total, summary.down_s, now, is_survivor=is_survivor)
        self._round, self._planned = record, None
        members = planned.roster.members if planned is not None and planned.round_id == record.round_id else None
        self._write(
            "round",
            now,
            job=record.job_id,
            round_id=record.round_id,
            round=record.round,
            nodes=assignment.ranks.group_world_size,
            rank=assignment.ranks.group_rank,
            restarts=record.restarts,
            causes=summary.changes,
            failures=_list_failures(summary.failures),
            has_new_store=record.round > record.first_round and not summary.previous_nodes,
            members=members and [{"host": it.hostname, "node": it.label, "agent": it.node} for it in members],
        )

    def _note_mixed_round(self, start: WorkerStart, now: float) -> None:
        """Write the line of a round that has PyTorch's agents in it.

        No coordinator has planned this round, so it has no job id, no causes and no common total.
        """
        self._round = self._round._replace(round=start.number)
        place = {"nodes": start.ranks.group_world_size, "rank": start.ranks.group_rank, "restarts": start.failures}
        ids = {"job": self._round.job_id, "round_id": f"mixed-{start.number}"}
        self._write("round", now, **ids, round=start.number, **place, causes=[], failures=[], members=None)

    def _is_own_end(self, record: Record, node: NodeState) -> bool:
        """Return whether the record shows the end of this node's own job.

        A node that finds the run closed may read the end of an earlier job under the same id.
        """
        return record.phase in ENDED and (record.job_id == node.job_id or record == node.final_record)

    def _is_foreign_success(self, record: Record) -> bool:
        """Return whether the record shows a success in which this node had no round.

        A node that fails in view of such a success belongs to another launch.
        """
        return record.phase == SUCCEEDED and not self._round.round

    def _note_end(self, record: Record, summary: str, failures: tuple[HostFailure, ...], now: float) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._write(
                "end",
                now,
                job=record.job_id,
                round=record.round,
                outcome=record.phase,
                is_stopped=record.cause == STOPPED_BY_OPERATOR,
                summary=summary,
                is_member=record.round_id == self._round.round_id,
                failures=_list_failures(failures),
            )

    def _update(self, watch: Stopwatch, resumption: Resumption | None) -> None:
        self._watch = watch
        if resumption is None:
            return
        lost = None
        if (interruption := resumption.interruption) is not None:
            tell(f"time lost before round {self._round.round}: {interruption}")
            parts = {"total_s": interruption.total.seconds, **interruption._asdict()}
            lost = {name: seconds and round(seconds, 3) for name, seconds in parts.items()}
        self._write("training", resumption.at, round=self._round.round, is_seen=resumption.is_seen, lost=lost)

    def _write(self, event: str, moment: float, **fields: object) -> None:
        if self._file is not None:
            self._file.append(event, moment, fields)
            if (now := time.monotonic()) > moment + MAX_EVENT_AGE_S:
                self._file.append("alive", now, {})


def _list_failures(failures: tuple[HostFailure, ...]) -> list[dict[str, str]]:
    return [{"host": failure.host, "node": failure.node, "kind": failure.kind} for failure in failures]
