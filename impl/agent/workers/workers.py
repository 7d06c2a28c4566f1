"""Gathers the facts about a round's local workers for ``model/agent/workers``, and performs what that decides."""

from __future__ import annotations

import logging
import math
import signal
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from rallypoint.impl.agent.workers.channels import Channel
from rallypoint.impl.agent.workers.failures import read_symptom, status_from_traceback
from rallypoint.impl.agent.workers.hangs import WorkerWatch
from rallypoint.impl.agent.workers.processes import WorkerProcesses
from rallypoint.impl.core.log import tell
from rallypoint.model.agent.job.evidence import MAX_MESSAGE_LENGTH, OWN, WAITED, Evidence, Failure
from rallypoint.model.agent.job.holders import Holding
from rallypoint.model.agent.job.machine.values import Occupation
from rallypoint.model.agent.job.progress import Advances
from rallypoint.model.agent.workers import outcome, saves
from rallypoint.model.agent.workers.devices import LastWorkers, why_devices_are_busy
from rallypoint.model.agent.workers.failures import Symptom, classify_failure, is_failing
from rallypoint.model.agent.workers.parking import (
    Candidate,
    Fate,
    choose_fate,
    describe_leaving,
    may_exit_by_itself,
    sum_up_holding,
)
from rallypoint.model.agent.workers.status import Sample, WorkerStatus
from rallypoint.model.agent.workers.stopping import (
    KillAll,
    LivingWorker,
    SignalLeftovers,
    SignalWorkers,
    Stop,
    StopAction,
    StopState,
    Survey,
    TellOfWait,
    step_stop,
)


class LocalWorkers:
    """The workers of this node in one round.

    ``first_rank`` is the RANK of the worker with local rank 0. With ``keep_workers``, each has a channel.
    """

    def __init__(
        self,
        processes: WorkerProcesses,
        first_rank: int,
        watch: WorkerWatch,
        channels: Mapping[int, Channel] | None = None,
    ) -> None:
        self.processes = processes
        self._first_rank = first_rank
        self._watch = watch
        self._hang: Failure | None = None
        self._signalled: set[int] = set()
        self._forewarned: set[int] = set()
        """The workers that have got the signal of a node that leaves."""
        self._times_sent: Counter[tuple[int, frozenset[int]]] = Counter()
        self._reported: set[int] = set()
        self._files = saves.FileWatch(time.monotonic())
        self._saving_at = -math.inf
        self._writers: dict[int, saves.Writer] = {}
        self._last = LastWorkers()
        self._channels = channels or {}
        self._left: dict[int, Failure] = {}
        """The workers that have parked before the stop."""
        self._asked: set[int] = set()
        """The workers that have been asked to leave their round. Like after a signal, their exit is no failure."""
        self._has_logged_stacks = False
        self.kept: set[int] = set()
        self.is_stopped = False

    @property
    def has_failed(self) -> bool:
        told = self._signalled | self._asked
        return bool(self._left) or outcome.have_failed(self.processes.exit_codes, told, self._forewarned, self._hang)

    @property
    def has_failed_exit(self) -> bool:
        return bool(self._failed_exits())

    @property
    def was_killed(self) -> bool:
        return outcome.was_killed(self._failed_exits(), has_guard_struck=self.processes.has_expired)

    @property
    def occupation(self) -> Occupation:
        words = {rank: channel.word for rank, channel in self._running_channels().items()}
        return self._watch.find_occupation({rank for rank, it in words.items() if it.is_listening and not it.has_begun})

    @property
    def advances(self) -> Advances:
        return self._watch.advances

    def wait(self, seconds: float, alarms: Sequence[int] = (), *, is_job_ending: bool = False) -> None:
        """Sleep as ``WorkerProcesses.wait`` does. Then look for failures, and log them."""
        self.processes.wait(seconds, [*self._channel_alarms(), *alarms])
        self._log_failures()
        self._note_leaving()
        if time.monotonic() > self._files.looked_at + saves.LOOK_INTERVAL_S:
            self._look_at_files(track.sample.status for track in self._watch.tracks.values())
        is_ending = outcome.are_ending(self.processes.exit_codes, self._forewarned, is_job_ending=is_job_ending)
        if not self.has_failed and (hang := self._watch.sample_when_due(is_ending=is_ending)) is not None:
            local_rank, seconds = hang
            message = f"no collective has advanced for {seconds:.1f} s"
            self._hang = Failure(WAITED, self._first_rank + local_rank, None, message)
            tell(f"{message}, which exceeds hang_timeout", logging.ERROR)

    def note_unhealthy(self) -> None:
        """Take note that PyTorch calls the workers UNHEALTHY. They fail without an exit, as they do in a hang."""
        if not self.has_failed:
            self._hang = outcome.describe_unhealthy(self._first_rank, self.processes.read_samples())
            tell(self._hang.message, logging.ERROR)

    def note_failures(self, exit_codes: Mapping[int, int]) -> None:
        """Take note of failed workers that PyTorch has reaped before ``wait`` could see their exit codes."""
        self.processes.wait(0)
        self.processes.exit_codes.update(exit_codes)
        self._log_failures()

    def evidence(self) -> Evidence:
        self.processes.wait(0)
        workers = self.processes.read_status()
        self._note_leaving()
        failures = [self._describe_exit(local_rank, workers) for local_rank in self._failed_exits()]
        failures += [*self._left.values(), *self._failures_in_progress(workers)]
        ended = self._forewarned - self.processes.running
        return outcome.sum_up_evidence(
            self._first_rank,
            failures,
            self._hang,
            ended,
            workers,
            self._watch.tracks,
            has_guard_struck=self.processes.has_expired,
        )

    def first_failure(self) -> Failure | None:
        workers = self.processes.read_status()
        exits = [self._describe_exit(local_rank, workers) for local_rank in self._failed_exits()]
        return outcome.choose_cause([*exits, *self._left.values()], self._hang)

    def find_exit(self, exit_codes: Collection[int]) -> Failure | None:
        """Return the failure of the first worker that has ended with one of these codes, unless it was told to end.

        A worker that has found the training's state wrong counts as such, whatever its exit code.
        """
        for rank, channel in self._channels.items():
            channel.receive()
            if channel.fatal_error:
                return Failure(OWN, self._first_rank + rank, None, channel.fatal_error[:MAX_MESSAGE_LENGTH])
        local_rank = outcome.find_fatal_exit(
            self._failed_exits(), exit_codes, has_guard_struck=self.processes.has_expired
        )
        if local_rank is None:
            return None
        return self._describe_exit(local_rank, self.processes.read_status()).without_text()

    def is_saving(self) -> bool:
        """Is a process of the round writing a checkpoint, or was it found doing so a moment ago?"""
        statuses = self.processes.read_status().values()
        self._look_at_files(statuses)
        self._saving_at, is_saving = saves.follow_save(self._saving_at, statuses, self._files)
        return is_saving

    def holding(self) -> Holding:
        self._note_leaving()
        words = [channel.word for channel in self._running_channels().values()]
        return sum_up_holding(words, has_handler=bool(self._find_handlers(signal.SIGTERM)))

    def ask_to_finish_step(self) -> None:
        for channel in self._running_channels().values():
            if channel.word.is_listening:
                channel.tell(Fate.FINISH_STEP)

    def forward_signal(self, number: int, handled_signals: Collection[int]) -> None:
        """Send another node's signal to the workers that catch it.

        A hook may take a while to answer, so the hooks are asked only if their last answers leave a doubt.
        """
        statuses = {rank: track.sample.status for rank, track in self._watch.tracks.items()}
        known = {rank for rank, status in statuses.items() if number in (status.handlers or ())}
        if not all(rank in known and self.processes.catches(rank, number) for rank in self.processes.running):
            statuses = self.processes.read_status()
        local_ranks = outcome.choose_forewarned(
            self.processes.running,
            self._signalled,
            lambda rank: self._has_handler(rank, statuses.get(rank, WorkerStatus()), number),
            is_handled=number in handled_signals,
        )
        self._forewarned |= local_ranks
        self._send(local_ranks, number, spares_forks=True)

    def stop(
        self,
        stop: Stop,
        root_cause: Failure | None,
        new_signals: Callable[[], Sequence[int]],
        reap: Callable[[Collection[int]], None] = lambda local_ranks: None,
    ) -> None:
        """End, keep or leave each process. ``new_signals`` is called often, and returns signals to forward meanwhile.

        ``reap`` gets the workers that have ended, because a child may stay for as long as its parent's id exists.
        """
        self.is_stopped = True
        self.processes.wait(0)
        self.log_stacks(root_cause)
        failure = self.evidence().failure
        self.processes.note_stop(failure.rank - self._first_rank if failure and failure.rank is not None else None)
        if stop.signals_spared_forks(has_running_workers=bool(self.processes.running)):
            self.processes.signal_spared_forks(stop.number)
        state = StopState(stop, time.monotonic(), frozenset(self._signalled))
        while True:
            reap(self.processes.exit_codes)
            parking = self._park(state, root_cause)
            survey = self._survey(stop, tuple(new_signals()), parking)
            state, actions, wake_at = step_stop(state, survey, time.monotonic())
            for action in actions:
                self._perform(action, stop)
            if wake_at is None:
                break
            alarms = [*self._channel_alarms(), *self.processes.exit_alarms()]
            self.processes.wait(max(0.0, wake_at - time.monotonic()), alarms)
            self._log_failures()
        self.processes.wait(0)
        if stop.is_final:
            self.processes.kill(ends_trainers=stop.ends_trainers)
            self.processes.release()
        if self.kept:
            tell(f"keeping {self._name_ranks(self.kept)} for the next round")

    def close(self) -> None:
        statuses = self.processes.read_status()
        devices = frozenset(
            status.device for rank, status in statuses.items() if status.device and rank not in self.kept
        )
        self.processes.close()
        self._watch.close()
        self._last = LastWorkers(time.monotonic(), devices, outcome.have_exited_cleanly(self.processes.exit_codes))

    def why_devices_are_busy(self) -> str:
        """After ``close``, return what the next workers have to wait for, or ""."""
        holders = self.processes.find_device_holders(self._last.devices)
        return why_devices_are_busy(self._last, holders, time.monotonic())

    def _running_channels(self) -> dict[int, Channel]:
        return {rank: channel for rank, channel in self._channels.items() if rank in self.processes.running}

    def _channel_alarms(self) -> list[int]:
        return [descriptor for channel in self._running_channels().values() for descriptor in channel.descriptors()]

    def _note_leaving(self) -> None:
        for local_rank, channel in self._running_channels().items():
            channel.receive()
            if channel.word.is_parked and local_rank not in self._left and not self.is_stopped:
                failure = self._left[local_rank] = describe_leaving(self._first_rank + local_rank, channel.word)
                if failure.message:
                    tell(f"rank {failure.rank} has left its round: {failure.message}", logging.WARNING)

    def _park(self, state: StopState, root_cause: Failure | None) -> set[int]:
        """Give each worker its order or keep it, and return those that may still park."""
        for channel in self._running_channels().values():
            channel.receive()
        parking, handlers = set(), self._find_handlers(state.stop.number)
        for local_rank, channel in self._running_channels().items():
            channel.receive()
            has_handler = local_rank in handlers
            worker = Candidate(self._first_rank + local_rank, channel.word, local_rank in self._signalled, has_handler)
            elapsed_s = time.monotonic() - state.began_at
            fate = choose_fate(worker, state.stop, root_cause, elapsed_s)
            if fate is not Fate.STOP:
                channel.tell(fate)
            if fate is Fate.KEEP:
                self.processes.keep(local_rank)
                self.kept.add(local_rank)
            if fate.delays_signal or may_exit_by_itself(worker, state.stop, elapsed_s):
                parking.add(local_rank)
            if local_rank in parking or (channel.word.is_parked and not channel.word.error):
                self._asked.add(local_rank)
        return parking

    def _survey(self, stop: Stop, signals: tuple[int, ...], parking: Collection[int]) -> Survey:
        workers = self._list_living(stop, parking) if self.processes.running else ()
        leftovers = () if workers else self.processes.list_leftovers()
        if not leftovers:
            return Survey(workers, signals=signals)
        self._look_at_files(self.processes.read_status().values())
        return Survey(workers, leftovers, signals, has_files=bool(saves.find_checkpoints(self._files, saves.PAUSE_S)))

    def _list_living(self, stop: Stop, parking: Collection[int]) -> tuple[LivingWorker, ...]:
        workers, statuses = [], {} if stop.is_forwarded else self.processes.read_status()
        writing = self._find_writers(statuses) if stop.awaits_writers else set()
        for local_rank in sorted(self.processes.running):
            status = statuses.get(local_rank, WorkerStatus())
            is_victim = outcome.is_victim(self._describe(local_rank, None, status))
            has_handler = self._has_handler(local_rank, status, stop.number)
            has_lost_connection = read_symptom(status.errors) is Symptom.CONNECTION_ERROR
            worker = LivingWorker(local_rank, status, is_victim, has_handler, has_lost_connection)
            workers.append(worker._replace(is_writing=local_rank in writing, may_still_park=local_rank in parking))
        return tuple(workers)

    def _find_handlers(self, number: int) -> set[int]:
        """Return the workers whose script catches this signal. Until the hand-over, only the kernel shows that."""
        catching = {rank for rank in self._running_channels() if self.processes.catches(rank, number)}
        begun = {rank for rank in catching if self._channels[rank].word.has_begun}
        statuses = self.processes.read_status() if begun else {}
        return catching - {
            rank for rank in begun if not self._has_handler(rank, statuses.get(rank, WorkerStatus()), number)
        }

    def _has_handler(self, local_rank: int, status: WorkerStatus, number: int) -> bool:
        return outcome.has_script_handler(status, number, lambda: self.processes.catches(local_rank, number))

    def _look_at_files(self, statuses: Iterable[WorkerStatus]) -> None:
        self._files = saves.follow_files(self._files, self.processes.list_written_files(), statuses, time.monotonic())

    def _find_writers(self, statuses: Mapping[int, WorkerStatus]) -> set[int]:
        """Return those of the workers that still await their signal that are writing."""
        if not (awaiting := self.processes.running - self._signalled):
            return set()
        self._look_at_files(statuses.values())
        samples = self.processes.read_samples()
        for rank in awaiting:
            sample = samples.get(rank, Sample(statuses.get(rank, WorkerStatus())))
            self._writers[rank] = saves.follow_writer(
                self._writers.get(rank, saves.Writer()), rank, sample, self._files
            )
        return {rank for rank in awaiting if self._writers[rank].is_writing(self._files.looked_at)}

    def _perform(self, action: StopAction, stop: Stop) -> None:
        match action:
            case SignalWorkers(local_ranks, number, spares_children, spares_forks):
                self._send(local_ranks, number, spares_children=spares_children, spares_forks=spares_forks)
            case SignalLeftovers(pids, number):
                for pid in pids:
                    self.processes.signal_leftover(pid, number)
            case KillAll():
                tell(f"the workers have not ended within --shutdown-timeout={stop.timeout_s:g}", logging.WARNING)
                self._signalled |= self.processes.running
                self.processes.kill(ends_trainers=stop.ends_trainers)
            case TellOfWait(cleaning_up, running, writing):
                awaited = "the processes that the workers have left behind"
                if cleaning_up:
                    awaited = f"{self._name_ranks(cleaning_up)} to finish handling an exception"
                elif writing:
                    awaited = f"{self._name_ranks(writing)} to finish writing"
                elif running:
                    awaited = f"{self._name_ranks(running)} to end"
                offer = "; another Ctrl-C kills the workers" if stop.can_be_forced else ""
                tell(f"waiting up to {stop.timeout_s:g} s for {awaited}{offer}")

    def _failed_exits(self) -> dict[int, int]:
        return outcome.find_failed_exits(self.processes.exit_codes, self._signalled | self._asked)

    def _describe_exit(self, local_rank: int, workers: Mapping[int, WorkerStatus]) -> Failure:
        status = workers.get(local_rank, WorkerStatus())
        if not status.is_uncaught:
            status = status_from_traceback(status, self.processes.read_traceback(local_rank))
        return self._describe(local_rank, self.processes.exit_codes[local_rank], status)

    def _describe(self, local_rank: int, exit_code: int | None, status: WorkerStatus) -> Failure:
        track = self._watch.tracks.get(local_rank)
        may_have_waited = outcome.may_have_waited(exit_code, status, track, self._watch.has_watchdog_fired)
        kind = classify_failure(exit_code, read_symptom(status.errors), status, may_have_waited=may_have_waited)
        message = status.errors[0].partition("\n")[0][:MAX_MESSAGE_LENGTH] if status.errors else ""
        return Failure(kind, self._first_rank + local_rank, exit_code, message)

    def _failures_in_progress(self, workers: Mapping[int, WorkerStatus]) -> list[Failure]:
        running = sorted((self.processes.running & workers.keys()) - self._left.keys())
        failures = ((workers[rank], self._describe(rank, None, workers[rank])) for rank in running)
        return [failure for status, failure in failures if is_failing(status, failure.kind)]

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

    def log_stacks(self, root_cause: Failure | None) -> None:
        """Log the stacks that explain this cause, once in a round."""
        if self._has_logged_stacks:
            return
        self._has_logged_stacks = True
        if shown := outcome.choose_stacks(root_cause, self._hang, self._first_rank, self.processes.running):
            for local_rank, stacks in self.processes.read_stacks(shown).items():
                tell(f"the stacks of rank {self._first_rank + local_rank}:\n{stacks}", logging.ERROR)

    def _send(
        self, local_ranks: Collection[int], number: int, *, spares_children: bool = False, spares_forks: bool = False
    ) -> None:
        if local_ranks:
            self._signalled.update(local_ranks)
            for local_rank in local_ranks:
                self.processes.send_signal(
                    local_rank, number, spares_children=spares_children, spares_forks=spares_forks
                )
            line = f"sent {signal.Signals(number).name} to {self._name_ranks(local_ranks)}"
            sent = number, frozenset(local_ranks)
            self._times_sent[sent] += 1
            count = self._times_sent[sent]
            tell(line if count == 1 else f"{line} again ({count} times in all)", logging.WARNING)

    def _name_ranks(self, local_ranks: Collection[int]) -> str:
        ranks = ", ".join(str(self._first_rank + local_rank) for local_rank in sorted(local_ranks))
        return f"rank {ranks}" if len(local_ranks) == 1 else f"ranks {ranks}"
