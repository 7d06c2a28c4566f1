"""One worker on its way through the rounds of a job.

Its collectives are the same with and without ``keep_workers``, so nodes with and without the option can share a round.
"""

from __future__ import annotations

import atexit
import gc
import os
import re
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist

from rallypoint.impl.rounds import link, outdated, transfer
from rallypoint.impl.rounds.groups import Groups, await_saves
from rallypoint.impl.rounds.meeting import Meeting, serves_store
from rallypoint.impl.rounds.mistakes import ScriptCheck
from rallypoint.impl.workers.failures import read_symptom
from rallypoint.model.job.evidence import MAX_MESSAGE_LENGTH
from rallypoint.model.workers.failures import Symptom
from rallypoint.model.workers.handover import (
    FRESH,
    Claim,
    HandoverPlan,
    Version,
    commit,
    is_training_step,
    keeps_requests_to_save,
    must_build_again,
    plan_handover,
)
from rallypoint.model.workers.parking import Word, may_park

MAX_CAUSES = 5
PEER_PORT = re.compile(r"\]:\d+")  # gloo names the broken connection, and each round has other ports.
UNFINISHED = (
    "the script has left `for round in rounds(...)` after a broken round, so its training is not finished. "
    "Do not leave that loop with break or return"
)


class RoundOver(SystemExit):
    """The ranks have agreed to end their round between two steps. ``except Exception`` does not catch it.

    It ends a worker that is not kept, quietly and with 1, because the training is not finished.
    """

    def __init__(self) -> None:
        super().__init__(1)


class Member:
    """``options`` are the arguments of ``init_process_group``, and ``script`` is the frame that runs the loop."""

    _handover: HandoverPlan
    _meeting: Meeting

    def __init__(self, state: Mapping[str, transfer.Stateful], options: Mapping[str, Any], script: FrameType) -> None:
        self.version = FRESH
        self.has_stepped = False
        """Whether its last commit was a step of the training."""
        self._check: ScriptCheck | None = ScriptCheck(state, script)
        self._state = state
        self._options = options
        self._groups: Groups | None = None
        self._is_state_torn = self._is_round_over = self._has_garbage = False
        self._last_error = ""
        self._owes_round = False
        """Whether the agent has given it a round that it has not entered yet."""
        models = [each for each in state.values() if isinstance(each, torch.nn.Module)]
        self._modes = [(module, module.training) for model in models for module in model.modules()]
        self._agent = link.connect()
        if self._agent is not None:
            if self._agent.was_started_before_round:
                outdated.suspend()
            self._agent.offer_to_park(Word(is_listening=True, lacks_state=not state), self._interrupt)
            atexit.register(self._fail_if_unfinished, os.getpid())

    @property
    def place(self) -> tuple[int, int]:
        """This worker's rank, and the world size."""
        return dist.get_rank(), dist.get_world_size()

    def enter_round(self) -> None:
        """Return once this worker is in a round and has its state. Rounds that break before that are passed over."""
        with outdated.exiting_on_error():
            while not self._try_round():
                pass

    def begin_step(self) -> None:
        if self._is_round_over:
            raise RoundOver
        if self._has_garbage:  # The script has only now replaced what it had built for the last round.
            self._has_garbage = False
            gc.collect()

    @contextmanager
    def commit(self, step: int | None) -> Iterator[None]:
        if self._is_state_torn:
            raise RuntimeError("an earlier commit has not ended, so the state may be half changed")
        if (check := self._check) is not None:
            self._check = None
            check.run()
        self._vote()
        self._is_state_torn = True
        yield
        before = self.version
        after = commit(before, self._handover, before.step + 1 if step is None else step)
        self.version, self._is_state_torn = after, False
        self.has_stepped = is_training_step(before, after, has_set_step=step is not None)
        if self.has_stepped:  # Until then, the script may still have to load its checkpoint.
            outdated.raise_delayed_signals()

    def finish(self) -> bool:
        """Return whether the training is over. No worker takes its state away before all have done their work."""
        if self._groups is None:  # This worker has parked, and has got another round.
            return False
        if not dist.is_initialized():
            raise RuntimeError("the script has destroyed the round's process group: leave that to rounds")
        try:
            if not self._is_round_over:
                await_saves()
                self._meeting.await_all("finished")
            self._vote()
            if self._is_round_over:
                raise RoundOver
        except (Exception, RoundOver) as error:
            if self.park(error):
                return False
            raise
        self.close()
        self._groups.finish()
        return True

    def park(self, error: BaseException) -> bool:
        """Wait for the next round, if this exception allows that. Return False if it has to end the worker."""
        agent, groups, is_agreed = self._agent, self._groups, isinstance(error, RoundOver)
        if agent is None or groups is None or not (is_agreed or isinstance(error, Exception)):
            return False
        texts = [] if is_agreed else _describe_causes(error)
        symptom = read_symptom(texts)
        line = texts[0].partition("\n")[0][:MAX_MESSAGE_LENGTH] if texts else ""
        was_told, is_old = is_agreed or agent.is_interrupted, line == self._last_error and bool(PEER_PORT.search(line))
        if not may_park(symptom, was_told_to_leave=was_told, is_state_torn=self._is_state_torn, is_error_old=is_old):
            return False
        self._last_error = line
        if not is_agreed:
            groups.interrupt()
        groups.destroy()
        self._groups, self._has_garbage = None, True
        for each in self._state.values():
            if hasattr(each, "zero_grad"):  # The gradients of the broken step must not be added to those of the next.
                each.zero_grad()
        for module, is_training in self._modes:  # The round may have broken during an evaluation.
            module.training = is_training
        if not self._state:  # What the script has built inside the round is gone, so it needs its checkpoint.
            self.version = FRESH
        has_timed_out = symptom is Symptom.COLLECTIVE_TIMEOUT
        self._owes_round = agent.park(Word(True, True, line, has_timed_out, lacks_state=not self._state))
        if not self._owes_round:  # While Python closes the loop of rounds, the hook cannot see the error.
            self.close()
        return self._owes_round

    def close(self) -> None:
        """From now on, the agent stops this worker like any other."""
        if (agent := self._agent) is not None:
            self._agent = None
            agent.close()

    def _fail_if_unfinished(self, pid: int) -> None:
        """The script would otherwise exit with 0. A generator that is being closed cannot raise."""
        if self._owes_round and os.getpid() == pid:
            link.tell(UNFINISHED)
            os._exit(1)

    def _interrupt(self) -> None:
        if (groups := self._groups) is not None:
            groups.interrupt()

    def _vote(self) -> None:
        assert self._groups is not None
        if self._is_round_over:
            raise RoundOver
        self._is_round_over = self._groups.vote(wants_to_leave=bool(self._agent and self._agent.is_asked_to_leave))

    def _try_round(self) -> bool:
        """Return False if this round has broken, and the worker has got another one."""
        self._is_round_over, self._owes_round, self._groups = False, False, Groups()
        try:
            self._meet_peers()
            self._groups.create(self._options)
            self._take_over_state(self._groups)
        except Exception as error:
            if self.park(error):
                return False
            raise
        if self._agent is not None:
            self._agent.has_begun = True
        return True

    def _meet_peers(self) -> None:
        agent = self._agent
        if serves_store():  # A later start would take the store from its peers, so it cannot ask them first.
            self._build_again_if_needed(is_state_held=self.version != FRESH)
        self._meeting = Meeting(self._options.get("timeout"), None if agent is None else lambda: agent.is_interrupted)
        self._build_again_if_needed(is_state_held=self._meeting.arrive(holds_state=self.version != FRESH))
        self._meeting.await_all("ready")

    def _build_again_if_needed(self, *, is_state_held: bool) -> None:
        if (agent := self._agent) is not None and self._state:
            is_early = agent.was_started_before_round
            if must_build_again(was_started_before_round=is_early, does_anybody_hold_state=is_state_held):
                agent.start_anew("it knows of no committed state, and has built its own before the round")

    def _take_over_state(self, groups: Groups) -> None:
        rows = groups.gather([*self.version, _read_round(), secrets.randbits(63)])
        self._handover = handover = plan_handover([Claim(Version(*row[:-2]), *row[-2:]) for row in rows])
        rank = dist.get_rank()
        if not keeps_requests_to_save(self.version, handover):
            outdated.drop_delayed_signals()
        if rank not in handover.receivers:
            outdated.resume()
        if handover.receivers:
            if rank == handover.source:
                transfer.send(transfer.take_snapshot(self._state), groups.device)
            else:
                snapshot = transfer.receive(handover.source, groups.device, is_needed=rank in handover.receivers)
            groups.vote(wants_to_leave=False)
            if rank in handover.receivers:
                self._is_state_torn = True
                snapshot.load_into(self._state)
                self.version, self._is_state_torn = handover.version, False
                outdated.resume()
        is_verbose = os.environ.get("LOGLEVEL", "INFO") in ("INFO", "DEBUG")
        if rank == 0 and self._state and _read_round() > 1 and is_verbose:
            link.tell(_describe_handover(handover))


def _read_round() -> int:
    return int(os.environ.get(link.ROUND_VARIABLE, "0"))


def _describe_causes(error: BaseException) -> list[str]:
    """An error that only follows a failed collective, in a ``finally`` block, is the worker's own."""
    texts: list[str] = []
    cause: BaseException | None = error
    while cause is not None and len(texts) < MAX_CAUSES:
        texts.append(f"{type(cause).__name__}: {cause}")
        cause = cause.__cause__
    return texts


def _describe_handover(handover: HandoverPlan) -> str:
    if handover.version == FRESH:
        return "no worker holds a state, so the training goes back to its checkpoint or to its beginning"
    origin = f"rank {handover.source} has sent its state" if handover.receivers else "all workers have kept their state"
    return f"the training goes on from step {handover.version.step}: {origin}"
