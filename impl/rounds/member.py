"""One worker on its way through the rounds of a job.

Its collectives are the same with and without ``keep_workers``, so nodes with and without the option can share a round.
"""

from __future__ import annotations

import atexit
import gc
import os
import secrets
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist

from rallypoint.impl.rounds import transfer
from rallypoint.impl.rounds.groups import Groups
from rallypoint.impl.rounds.link import AgentLink
from rallypoint.impl.workers.channels import CHANNEL_VARIABLE
from rallypoint.impl.workers.failures import read_symptom
from rallypoint.model.job.evidence import MAX_MESSAGE_LENGTH
from rallypoint.model.workers.failures import Symptom
from rallypoint.model.workers.handover import FRESH, Claim, HandoverPlan, Version, commit, plan_handover
from rallypoint.model.workers.parking import Word, may_park

ROUND_VARIABLE = "RALLYPOINT_ROUND"
MAX_CAUSES = 5


class RoundOver(SystemExit):
    """The ranks have agreed to end their round between two steps. ``except Exception`` does not catch it.

    It ends a worker that is not kept, quietly and with 1, because the training is not finished.
    """

    def __init__(self) -> None:
        super().__init__(1)


class Member:
    """``options`` are the arguments of ``init_process_group``."""

    _handover: HandoverPlan

    def __init__(self, state: Mapping[str, transfer.Stateful], options: Mapping[str, Any]) -> None:
        self.version = FRESH
        self._state = state
        self._options = options
        self._groups: Groups | None = None
        self._is_state_torn = self._is_round_over = self._has_committed = self._has_garbage = False
        self._owes_round = False
        """Whether the agent has given it a round that it has not entered yet."""
        self._agent = None
        if address := os.environ.pop(CHANNEL_VARIABLE, ""):
            self._agent = AgentLink(address, self._interrupt)
            if ROUND_VARIABLE not in os.environ:
                self._agent.await_first_round()

    @property
    def place(self) -> tuple[int, int]:
        """This worker's rank, and the world size."""
        return dist.get_rank(), dist.get_world_size()

    def enter_round(self) -> None:
        """Return once this worker is in a round and has its state. Rounds that break before that are passed over."""
        while True:
            self._is_round_over, self._owes_round, self._groups = False, False, Groups()
            try:
                if agent := self._agent:
                    self._groups.await_store(self._options, lambda: agent.is_interrupted)
                self._groups.create(self._options)
                self._take_over_state(self._groups)
                if self._agent is not None:
                    self._agent.has_begun = True
                return
            except Exception as error:
                if not self.park(error):
                    raise

    def begin_step(self) -> None:
        if self._is_round_over:
            raise RoundOver
        if self._has_garbage:  # The script has only now replaced what it had built for the last round.
            self._has_garbage = False
            gc.collect()

    @contextmanager
    def commit(self, step: int) -> Iterator[None]:
        if self._is_state_torn:
            raise RuntimeError("an earlier commit has not ended, so the state may be half changed")
        if not self._has_committed:  # A state that cannot be handed over must not wait for the first fault to show it.
            self._has_committed = True
            transfer.take_snapshot(self._state)
        self._vote()
        self._is_state_torn = True
        yield
        self.version, self._is_state_torn = commit(self.version, self._handover, step), False

    def finish(self) -> bool:
        """Return whether the training is over. No worker takes its state away before all have done their work."""
        if self._groups is None:  # This worker has parked, and has got another round.
            return False
        try:
            self._vote()
            if self._is_round_over:
                raise RoundOver
        except (Exception, RoundOver) as error:
            if self.park(error):
                return False
            raise
        self.close()
        dist.destroy_process_group()
        return True

    def park(self, error: BaseException) -> bool:
        """Wait for the next round, if this exception allows that. Return False if it has to end the worker."""
        agent, groups, is_agreed = self._agent, self._groups, isinstance(error, RoundOver)
        if agent is None or groups is None or not (is_agreed or isinstance(error, Exception)):
            return False
        texts = [] if is_agreed else _describe_causes(error)
        symptom = read_symptom(texts)
        if not may_park(
            symptom, was_told_to_leave=is_agreed or agent.is_interrupted, is_state_torn=self._is_state_torn
        ):
            return False
        if not is_agreed:
            groups.interrupt()
        groups.destroy()
        self._groups, self._has_garbage = None, True
        for each in self._state.values():
            if hasattr(each, "zero_grad"):  # The gradients of the broken step must not be added to those of the next.
                each.zero_grad()
        if not self._state:  # What the script has built inside the round is gone, so it needs its checkpoint.
            self.version = FRESH
        line = texts[0].partition("\n")[0][:MAX_MESSAGE_LENGTH] if texts else ""
        self._owes_round = agent.park(Word(True, True, line, symptom is Symptom.COLLECTIVE_TIMEOUT))
        return self._owes_round

    def close(self) -> None:
        """From now on, the agent stops this worker like any other."""
        if (agent := self._agent) is not None:
            self._agent = None
            agent.close()
        if self._owes_round:
            atexit.register(_fail_unfinished_training)

    def _interrupt(self) -> None:
        if (groups := self._groups) is not None:
            groups.interrupt()

    def _vote(self) -> None:
        assert self._groups is not None
        if self._is_round_over:
            raise RoundOver
        self._is_round_over = self._groups.vote(wants_to_leave=bool(self._agent and self._agent.is_asked_to_leave))

    def _take_over_state(self, groups: Groups) -> None:
        rows = groups.gather([*self.version, int(os.environ.get(ROUND_VARIABLE, "0")), secrets.randbits(63)])
        self._handover = handover = plan_handover([Claim(Version(*row[:-2]), *row[-2:]) for row in rows])
        rank = dist.get_rank()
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
        if rank == 0 and self._state and self._agent and os.environ.get("LOGLEVEL", "INFO") in ("INFO", "DEBUG"):
            print(f"rallypoint: {_describe_handover(handover)}", file=sys.stderr, flush=True)


def _fail_unfinished_training() -> None:
    """The script would otherwise exit with 0. A generator that is being closed cannot raise."""
    line = "the script has left `for round in rounds(...)` after a broken round, so its training is not finished"
    print(f"rallypoint: {line}. Put no break or return behind the block `with round:`", file=sys.stderr, flush=True)
    os._exit(1)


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
        return "no worker holds a state, so the script starts from its checkpoint or from the beginning"
    origin = f"rank {handover.source} has sent its state" if handover.receivers else "all workers have kept their state"
    return f"the training goes on from step {handover.version.step}: {origin}"
