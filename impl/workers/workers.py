"""The workers of this node in one round: whether and why they have failed, and how they are stopped.

This module touches the machine only through ``WorkerProcesses``.
"""

from __future__ import annotations

import logging
import signal
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from rallypoint.impl.core.log import tell
from rallypoint.impl.workers.failures import classify_failure, errors_in_traceback, killing_signal, most_telling
from rallypoint.impl.workers.hangs import HangDetector
from rallypoint.impl.workers.hooks import WorkerStatus
from rallypoint.impl.workers.processes import WorkerProcesses
from rallypoint.model.job.evidence import HUNG, OWN, PEER, WAITED, Evidence, Failure, Progress

STOP_POLL_INTERVAL_S = 0.05
CLEAN_UP_SHARE = 0.9  # A worker that has raised gets its signal after this share of the stop's timeout.
HUNG_TIMEOUT_S = 0.3  # A hung worker has this long to react to its signal.
SLOW_STOP_S = 2.0
HANDLING_TIME_S = 0.1


class Stop(NamedTuple):
    """Why and how the workers are stopped."""

    number: signal.Signals
    """The signal that they get."""
    timeout: float
    """After so many seconds, all that is left of the round is killed."""
    is_forwarded: bool = False
    """The agent has received this signal, so all workers get it at once."""
    is_final: bool = False
    """No round follows, so a worker that is exiting need not be hurried."""
    has_lost_peer: bool = False
    root_cause: Failure | None = None


class LocalWorkers:
    """``first_rank`` is the RANK of the worker with local rank 0."""

    def __init__(self, processes: WorkerProcesses, first_rank: int, hangs: HangDetector | None) -> None:
        self.processes = processes
        self._first_rank = first_rank
        self._hangs = hangs
        self._hang: Failure | None = None
        self._next_hang_check = 0.0
        self._signalled: set[int] = set()
        self._killed: set[int] = set()
        self._reported: set[int] = set()
        self.is_stopped = False

    @property
    def has_failed(self) -> bool:
        return bool(self._failed_exits()) or self._hang is not None

    @property
    def was_killed(self) -> bool:
        """Whether a signal has ended a worker, which came neither from the agent nor from its guard."""
        return any(map(killing_signal, self._failed_exits().values())) and not self.processes.has_expired

    def wait(self, seconds: float, alarms: Collection[int] = (), *, is_job_ending: bool = False) -> None:
        """Sleep as ``WorkerProcesses.wait`` does. Then look for failures, and log them."""
        self.processes.wait(seconds, alarms)
        self._log_failures()
        if self._hangs is not None and not self.has_failed and time.monotonic() >= self._next_hang_check:
            self._next_hang_check = time.monotonic() + self._hangs.poll_interval
            workers = self.processes.read_status()
            is_ending = is_job_ending or bool(self.processes.exit_codes)
            if (hang := self._hangs.find_hang(workers, is_ending=is_ending)) is not None:
                local_rank, seconds = hang
                message = f"no collective has advanced for {seconds:.1f} s"
                self._hang = Failure(WAITED, self._first_rank + local_rank, None, message)
                tell(f"{message}, which exceeds hang_timeout", logging.ERROR)

    def note_failures(self, exit_codes: Mapping[int, int]) -> None:
        """Take note of failed workers that PyTorch has reaped before ``wait`` could see their exit codes."""
        self.processes.wait(0)
        self.processes.exit_codes.update(exit_codes)
        self._log_failures()

    def evidence(self) -> Evidence:
        if self.processes.has_expired:
            return Evidence()
        self.processes.wait(0)
        workers = self.processes.read_status()
        failures = [self._describe_exit(local_rank, workers) for local_rank in self._failed_exits()]
        failures += self._failures_in_progress(workers)
        if self._hang is not None:
            failures.append(self._hang)
        collectives = tuple(
            Progress(group, self._first_rank + local_rank, count)
            for local_rank, status in workers.items()
            for group, count in (status.collectives or {}).items()
        )
        return Evidence(most_telling(failures), collectives)

    def first_failure(self) -> Failure | None:
        """Return the most telling failure of a worker that has ended by itself, or else the hang."""
        workers = self.processes.read_status()
        return most_telling(self._describe_exit(rank, workers) for rank in self._failed_exits()) or self._hang

    def stop(self, stop: Stop, new_signals: Callable[[], Sequence[signal.Signals]]) -> None:
        """End all processes of the round. ``new_signals`` is called often, and returns signals to forward meanwhile."""
        self.is_stopped = True
        self.processes.wait(0)
        hung = self._log_stacks(stop.root_cause)
        began, motion, has_told = time.monotonic(), _Motion(), False
        is_peer_gone = not stop.is_forwarded and (stop.has_lost_peer or stop.root_cause is not None or self.has_failed)
        if stop.is_forwarded:
            self._send(self.processes.running, stop.number)
        while self.processes.running or self.processes.stop_leftovers():
            workers, elapsed = self.processes.read_status(), time.monotonic() - began
            self._send(self._due_for_signal(workers, stop, elapsed, is_peer_gone), stop.number)
            for number in new_signals():
                if not number == stop.number == signal.SIGINT:
                    self._send(self.processes.running, number)
                elif has_told:  # An earlier one may be the same Ctrl-C, which a wrapper has passed on.
                    self._send(self.processes.running, signal.SIGKILL)
            if is_peer_gone:
                still_s = motion.measure(workers)
                remaining = self.processes.running | {rank for rank, it in workers.items() if not it.is_exiting}
                self._send({rank for rank in hung & remaining if still_s.get(rank, 0) > HUNG_TIMEOUT_S}, signal.SIGKILL)
            if elapsed >= stop.timeout:
                tell(f"the workers have not ended within --shutdown-timeout={stop.timeout:g}", logging.WARNING)
                self._signalled |= self.processes.running
                self.processes.kill()
                break
            if elapsed > SLOW_STOP_S and not has_told:
                has_told = True
                offer = "; another Ctrl-C kills the workers" if stop.number == signal.SIGINT else ""
                tell(f"waiting up to {stop.timeout:g} s for {self._describe_remaining()}{offer}")
            self.processes.wait(STOP_POLL_INTERVAL_S, self.processes.exit_alarms())
            self._log_failures()
        self.processes.wait(0)

    def close(self) -> None:
        self.processes.close()
        if self._hangs is not None:
            self._hangs.close()

    def _failed_exits(self) -> dict[int, int]:
        exit_codes = self.processes.exit_codes.items()
        return {local_rank: code for local_rank, code in exit_codes if code and local_rank not in self._signalled}

    def _describe_exit(self, local_rank: int, workers: Mapping[int, WorkerStatus]) -> Failure:
        status = workers.get(local_rank, WorkerStatus())
        errors = status.errors if status.is_uncaught else errors_in_traceback(self.processes.read_traceback(local_rank))
        return classify_failure(self._first_rank + local_rank, self.processes.exit_codes[local_rank], errors)

    def _failures_in_progress(self, workers: Mapping[int, WorkerStatus]) -> list[Failure]:
        """Return the failures of the workers that have raised, and have not ended yet."""
        failures, doubtful = [], {}
        for local_rank, status in workers.items():
            if status.errors and local_rank in self.processes.running:
                failure = classify_failure(self._first_rank + local_rank, None, status.errors)
                if status.is_uncaught or failure.kind in (PEER, WAITED):
                    failures.append(failure)
                elif failure.kind == OWN and status.collectives == {}:  # It may have destroyed its groups.
                    doubtful[local_rank] = failure
        if doubtful:  # A healthy program handles exceptions, too, but only for a moment.
            time.sleep(HANDLING_TIME_S)
            later = self.processes.read_status()
            failures += [failure for rank, failure in doubtful.items() if later[rank].errors == workers[rank].errors]
        return failures

    def _log_failures(self) -> None:
        """Log a failure before the others learn of it: a scheduler may cancel this node when the first one exits."""
        for local_rank, exit_code in self._failed_exits().items():
            if local_rank not in self._reported and not self.processes.has_expired:
                self._reported.add(local_rank)
                failure = self._describe_exit(local_rank, self.processes.read_status())
                line = f"rank {failure.rank} has failed with exit code {exit_code}"
                if traceback := self.processes.read_traceback(local_rank):
                    line += f":\n{traceback.rstrip()}"
                elif failure.message:
                    line += f": {failure.message}"
                tell(line, logging.ERROR)

    def _log_stacks(self, root_cause: Failure | None) -> set[int]:
        """Log the stacks of the worker that the others wait for, and return its local rank if it is on this node.

        If that worker is unknown, every node that has noticed the hang logs all its stacks.
        """
        hung, shown = set(), set()
        if root_cause is not None and root_cause.kind == HUNG and root_cause.rank is not None:
            hung = shown = {root_cause.rank - self._first_rank} & self.processes.running
        elif self._hang is not None or (root_cause is not None and root_cause.kind == HUNG):
            shown = self.processes.running
        if shown:
            for local_rank, stacks in self.processes.read_stacks(shown).items():
                tell(f"the stacks of rank {self._first_rank + local_rank}:\n{stacks}", logging.ERROR)
        return hung

    def _due_for_signal(
        self, workers: Mapping[int, WorkerStatus], stop: Stop, elapsed: float, is_peer_gone: bool
    ) -> set[int]:
        """A worker that has raised is left alone, so that it can finish its ``except`` and ``finally`` blocks.

        While nothing has failed, an exception that is being handled is no reason: a script can train in that block.
        """
        due = self.processes.running - self._signalled
        if elapsed >= CLEAN_UP_SHARE * stop.timeout:
            return due
        for local_rank, status in workers.items():
            kind = classify_failure(local_rank, None, status.errors).kind
            has_raised = bool(status.errors) and (is_peer_gone or status.is_uncaught or kind in (PEER, WAITED))
            if has_raised and (not status.is_exiting or stop.is_final or kind == OWN):
                due.discard(local_rank)
        return due

    def _send(self, local_ranks: set[int], number: signal.Signals) -> None:
        if local_ranks := local_ranks - self._killed:
            self._signalled |= local_ranks
            if number == signal.SIGKILL:
                self._killed |= local_ranks
            for local_rank in local_ranks:
                self.processes.send_signal(local_rank, number)
            tell(f"sent {number.name} to {self._name_ranks(local_ranks)}", logging.WARNING)

    def _describe_remaining(self) -> str:
        if cleaning_up := self.processes.running - self._signalled:
            return f"{self._name_ranks(cleaning_up)} to finish handling an exception"
        if self.processes.running:
            return f"{self._name_ranks(self.processes.running)} to end"
        return "the processes that the workers have left behind"

    def _name_ranks(self, local_ranks: set[int]) -> str:
        ranks = ", ".join(str(self._first_rank + local_rank) for local_rank in sorted(local_ranks))
        return f"rank {ranks}" if len(local_ranks) == 1 else f"ranks {ranks}"


class _Motion:
    """Measures for how long each worker's status has not changed."""

    def __init__(self) -> None:
        self._seen: dict[int, tuple[WorkerStatus, float]] = {}

    def measure(self, workers: Mapping[int, WorkerStatus]) -> dict[int, float]:
        now = time.monotonic()
        for local_rank, status in workers.items():
            if local_rank not in self._seen or self._seen[local_rank][0] != status:
                self._seen[local_rank] = status, now
        return {local_rank: now - since for local_rank, (_, since) in self._seen.items()}
