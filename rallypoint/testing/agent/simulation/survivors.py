"""Simulated workers that run ``rallypoint.worker.rounds``, and their channels. A job with ``keep_workers`` has them.

They decide with the functions of ``model/agent/workers``, as real ones do. Their state is the list of its commits. A
kept process becomes a new ``KeptWorker`` in each round, with a new process id, because all records are about one round.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from rallypoint.impl.agent.workers.channels import CHANNEL_VARIABLE
from rallypoint.model.agent.workers.parking import Fate, Word, must_leave_at_once
from rallypoint.model.agent.workers.status import WorkerStatus
from rallypoint.model.training.handover.plan import FRESH, Claim, HandoverPlan, Version, commit, plan_handover
from rallypoint.testing.agent.simulation.training import (
    ERRORS,
    EXIT_S,
    TIMEOUT_ERROR,
    Agent,
    WorkerProcess,
    current_agent,
)
from rallypoint.testing.cluster import Outcome
from rallypoint.testing.simulation.kernel import WaitQueue
from rallypoint.testing.simulation.polling import Descriptor

COPY_S = (0.05, 1.0)
STEP_S = (0.1, 0.3)
VOTE_S = (0.001, 0.05)
"""A vote reaches each member after such a time, so a fault can leave them one step apart."""
LEAVE_S = (0.001, 0.05)


class Commit(NamedTuple):
    group: str
    """The token of the workers that have voted for it."""
    time: float


class Channel:
    """The class of this name in ``impl/agent/workers/channels.py``."""

    def __init__(self) -> None:
        self.word = Word()
        self.fatal_error = ""
        self.worker: KeptWorker | None = None
        self.readers = WaitQueue()
        self._unread: Word | None = None
        channels = current_agent().channels
        self.address = str(len(channels))
        channels.append(self)

    def say(self, word: Word) -> None:
        self._unread = word
        self.readers.wake_all()

    def is_readable(self) -> bool:
        return self._unread is not None

    def fileno(self) -> int:
        return Descriptor(self)

    def descriptors(self) -> list[int]:
        return [self.fileno()]

    def receive(self) -> None:
        self.word, self._unread = self._unread or self.word, None

    def tell(self, fate: Fate) -> None:
        if self.worker is not None and self.word.is_listening:
            self.worker.obey(Fate(fate.value))  # The simulated agent has its own classes.

    def begin_round(self, *_: object) -> None:
        self.word = Word(is_listening=True, has_trained=self.word.has_trained)

    def forget_process(self) -> None:
        self.word, self.worker, self._unread = Word(), None, None

    def close(self) -> None:
        self.forget_process()


class KeptWorker(WorkerProcess):
    """A simulated worker that runs ``rounds``.

    ``predecessor`` is the same process in its last round. ``brought`` and ``begun_with`` are for the checks.
    """

    def __init__(self, agent: Agent, environment: Mapping[str, str], predecessor: KeptWorker | None) -> None:
        super().__init__(agent, environment)
        self.predecessor = predecessor
        self.version: Version = FRESH if predecessor is None else predecessor.version
        self.state: tuple[Commit, ...] = () if predecessor is None else predecessor.state
        self.brought = self.state
        self.computes_until = 0.0
        """Until then it makes no collective, as in a long validation, and so it cannot park."""
        self.begun_with: tuple[Commit, ...] | None = None
        self._has_trained: bool = predecessor is not None and predecessor._has_trained
        self.has_parked = self.is_asked_to_leave = self._is_leaving = False
        self._channel: Channel = agent.channels[int(environment[CHANNEL_VARIABLE])]
        self._channel.worker = self
        self._is_listening = predecessor is not None
        if predecessor is not None:
            predecessor.exit(0)
            predecessor.reap()

    @property
    def returncode(self) -> int | None:
        """The exit code. With ``pid`` and ``poll``, this is what the agent uses of a ``Popen``."""
        return self.exit_code

    def poll(self) -> None:
        if self.exit_code is not None:
            self.reap()

    def status(self) -> WorkerStatus:
        status = super().status()
        return status._replace(is_uncaught=False, is_exiting=False) if self.has_parked else status

    def obey(self, fate: Fate) -> None:
        if fate is Fate.DISMISS:
            self._training.call_after(EXIT_S, 0, self.exit, 1)
        elif fate is not Fate.KEEP:
            self.is_asked_to_leave = True
            if must_leave_at_once(fate, has_begun=self.begun_with is not None) and not self._error:
                self._leave(ERRORS[Outcome.LOST_PEER])

    def send_signal(self, number: int) -> None:
        if not self.has_parked:
            super().send_signal(number)
        elif number == signal.SIGKILL or not self.has_handler:
            self._training.call_after(EXIT_S, 0, self.exit, -number)

    def end(self, outcome: Outcome, exit_code: int, error: str = "") -> None:
        if outcome is Outcome.LOST_PEER and not self.is_stopping:
            self._park(error or ERRORS[outcome])
        else:
            super().end(outcome, exit_code, error)

    def begin_training(self) -> None:
        if self is self.group[0]:
            group = [worker for worker in self.group if isinstance(worker, KeptWorker)]
            if len(group) == len(self.group):
                number = int(self.environment["RALLYPOINT_ROUND"])
                plan = plan_handover([Claim(worker.version, number, self.pid) for worker in group])
                self._training.call_after(COPY_S if plan.receivers else VOTE_S, 0, self._finish_copy, group, plan)

    def _join_store(self) -> None:
        if not self._is_listening and self.record.is_running:
            self._is_listening = True
            self._channel.say(Word(is_listening=True))
        super()._join_store()

    def _finish_copy(self, group: Sequence[KeptWorker], plan: HandoverPlan) -> None:
        if self._can_communicate(group):
            for rank in plan.receivers:
                group[rank].state, group[rank].version = group[plan.source].state, plan.version
            for worker in group:
                worker.begun_with = worker.state
                worker._channel.say(Word(is_listening=True, has_begun=True, has_trained=worker._has_trained))
            self._training.call_after(STEP_S, 0, self._vote, group, plan)
        elif all(worker.record.is_running for worker in group):
            self._training.call_after(COPY_S, 0, self._finish_copy, group, plan)

    def _vote(self, group: Sequence[KeptWorker], plan: HandoverPlan) -> None:
        if self._can_communicate(group):
            made = Commit(self.record.token, self.agent.world.now)
            is_last = any(worker.is_asked_to_leave for worker in group)
            for worker in group:
                self._training.call_after(VOTE_S, 0, worker._commit, made, plan, is_last)
            if is_last:
                return
        if all(worker.record.is_running for worker in group):
            self._training.call_after(STEP_S, 0, self._vote, group, plan)

    def _commit(self, made: Commit, plan: HandoverPlan, is_last: bool) -> None:
        if self.record.is_running and not self.is_hung:
            self.state, self.version = (*self.state, made), commit(self.version, plan, self.version.step + 1)
            if is_last:
                self._leave("")

    def _can_communicate(self, group: Sequence[KeptWorker]) -> bool:
        def takes_part(worker: KeptWorker) -> bool:
            is_busy = worker.is_hung or worker.is_stopping or worker._is_leaving or bool(worker._error)
            is_computing = self.agent.world.now < worker.computes_until
            return worker.record.is_running and bool(worker.group) and not (is_busy or is_computing)

        return all(map(takes_part, group)) and self._training.is_connected(list(group))

    def _leave(self, error: str) -> None:
        """Leave the round, and park. A save runs in the main thread, so it comes first."""
        if not self._is_leaving:
            self._is_leaving = True
            now = self.agent.world.now
            busy_s = max([0.0, *(activity.ends_at - now for activity in self._activities)])
            self._training.call_after(LEAVE_S, busy_s, self._park, error)

    def _park(self, error: str) -> None:
        if (left_s := self.computes_until - self.agent.world.now) > 0:
            self._training.call_after(LEAVE_S, left_s, self._park, error)
        elif self.record.is_running and not (self.is_hung or self.is_stopping or self.agent.world.is_closed):
            self.has_parked, self._error, self.gone_at = True, error, self.agent.world.now
            self._end_work(Outcome.STOPPED if self.is_asked_to_leave else Outcome.LOST_PEER)
            self._has_trained |= self.begun_with is not None
            self._channel.say(Word(True, True, error, error == TIMEOUT_ERROR, has_trained=self._has_trained))


def start_worker(agent: Agent, local_rank: int, environment: Mapping[str, str]) -> WorkerProcess:
    if CHANNEL_VARIABLE not in environment:
        return WorkerProcess(agent, environment)
    return KeptWorker(agent, environment, agent.keeper.take(local_rank, (), environment, ()))


@contextmanager
def starting_from(keeper: Any, *spares: object) -> Iterator[None]:
    """Stand in for the function of this name in ``impl/agent/patches.py``. A simulated worker never starts warm."""
    current_agent().keeper = keeper
    yield


def take_process(context: Any, local_rank: int) -> WorkerProcess:
    context.taken.add(local_rank)
    worker: WorkerProcess = context.workers[local_rank]
    return worker


STAND_INS: Mapping[str, Mapping[str, object]] = {
    "rallypoint.impl.agent.patches": {"starting_from": starting_from, "take_process": take_process},
    "rallypoint.impl.agent.workers.channels": {"Channel": Channel},
}
