"""The steps of one round, from its hand-over to its end, and the votes by which the ranks agree on them."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import torch.distributed as dist

from rallypoint.impl.training.rounds import link, outdated
from rallypoint.impl.training.rounds.groups import Groups, await_saves
from rallypoint.impl.training.rounds.meeting import Meeting
from rallypoint.impl.training.rounds.savepoints import Savepoint
from rallypoint.impl.training.rounds.state import StateError
from rallypoint.impl.training.rounds.tracker import Tracker
from rallypoint.model.training.handover.plan import (
    FRESH,
    HandoverPlan,
    Version,
    commit,
    is_training_step,
)
from rallypoint.model.training.handover.trust import Position

FINGERPRINT_BITS = 32
AFTER_STEP_SKIPPED = (
    "after_step has not run for the last step, because the script has left the loop of round.steps. "
    "Call round.stop() in after_step instead of break, and let round.steps be the first argument of zip"
)


class RoundOver(SystemExit):
    """The ranks have agreed to end their round between two steps. ``except Exception`` does not catch it.

    It ends a worker that is not kept, quietly and with 1, because the training is not finished.
    """

    def __init__(self) -> None:
        super().__init__(1)


class _Votes(NamedTuple):
    is_stopped: bool = False
    has_saved: bool = False


@dataclass
class Held:
    """Which state a worker holds. It outlasts the rounds."""

    version: Version = FRESH
    is_torn: bool = False
    """Whether a change has begun and not ended, so that no version describes the state."""
    confirmed_in: tuple[int, int] = (0, 0)
    """The number and the token of the round that has confirmed the state's last call of ``after_step``."""
    has_steps: bool = False
    """Whether the script has ever called ``steps`` or ``commit``. Otherwise nothing shows where a step ends."""


@dataclass
class Loop:
    held: Held
    plan: HandoverPlan
    groups: Groups
    meeting: Meeting
    tracker: Tracker
    agent: link.AgentLink | None
    check_script: Callable[[], None]
    lacks_state: bool
    has_garbage: bool
    """Whether what the script has built for an earlier round has yet to be collected."""
    has_stepped: bool = False
    """Whether the last commit was a step of the training."""
    has_ended_step: bool = False
    """Whether this round's first step is over. In the loop of ``steps``, that includes what follows its commit."""
    wants_to_stop: bool = False
    _is_round_over: bool = False
    _has_left: bool = False
    """Whether ``RoundOver`` was raised. The script may have swallowed it."""

    @property
    def is_stopped(self) -> bool:
        return self.tracker.progress.is_stopped

    @property
    def _end_of_loop(self) -> str:
        """The name of the point at which a rank has left the loop that made the last commit."""
        return f"loop/{self.held.version.round}/{self.held.version.commits}"

    def run_steps(self, total: int, after_step: Callable[[], object] | None) -> Iterator[int]:
        """Yield the number of each step. First repeat the call of ``after_step`` that a fault has interrupted."""
        self.held.has_steps = True
        if self.held.version.step > total:
            return
        tracker, first = self.tracker, self.held.version
        self.meeting.pass_point(self._end_of_loop)
        tracker.begin_loop(first.step, total, uses_after_step=after_step is not None)
        while True:
            if tracker.owes_after_step and after_step is not None:
                self._run_after_step(after_step, is_last=self.held.version.step >= total)
            if self.held.version.step >= total or tracker.progress.is_stopped:
                break
            if self.held.version == first:
                tracker.begin_first_step(self.held.version.step)
            self._begin_step()
            try:
                yield self.held.version.step
            except GeneratorExit:
                tracker.leave_loop()
                raise
            tracker.end_step()
            self.has_ended_step = True
        tracker.end_loop()
        # In a zip with a loader of its own length, a rank can leave the loop without coming here.
        if not self.lacks_state and self.meeting.do_all_pass(self._end_of_loop):
            tracker.confirm_end_of_loop()

    @contextmanager
    def commit(self, step: int | None, *, is_in_loop: bool) -> Iterator[None]:
        if self.held.is_torn:
            raise RuntimeError("an earlier commit has not ended, so the state may be half changed")
        self.held.has_steps = True
        self.check_script()
        self._leave_if_agreed()
        self.has_ended_step |= self.has_stepped
        before = self.held.version
        after = commit(before, self.plan, before.step + 1 if step is None else step)
        is_next = after.step == before.step + 1 and before != FRESH
        if is_step := step is None or is_next or (is_in_loop and after.step > before.step):
            self._refuse_skipped_after_step()
            self.tracker.prepare_step(before.step)
        self._vote(self.tracker.savepoint if is_step else None)
        self.held.is_torn = True
        with self.tracker.commit(before.step, after.step, is_step=is_step):
            yield
        self.held.version, self.held.is_torn = after, False
        self.has_stepped = is_training_step(before, after, has_set_step=step is not None)
        if self.has_stepped:  # Until then, the script may still have to load its checkpoint.
            self.has_ended_step |= not is_in_loop
            outdated.raise_delayed_signals()

    def finish(self) -> None:
        """Wait until all ranks have ended their block. Raises unless the training is over."""
        if self._has_left:
            raise RoundOver
        self.tracker.end_block()
        self._refuse_skipped_after_step()
        self.meeting.await_all(self._end_of_loop)
        self.tracker.confirm_end_of_loop()
        await_saves()
        self.meeting.await_all("finished")
        self.tracker.finish(self.held.version.step, has_saved=self._vote(self.tracker.savepoint).has_saved)
        if self._is_round_over:
            self.tracker.keep_result()
            raise RoundOver

    def _run_after_step(self, after_step: Callable[[], object], *, is_last: bool) -> None:
        self.tracker.take_census()
        after_step()
        if is_last:  # One rank may upload the result, for longer than the timeout of a collective.
            self.meeting.await_all(f"{self._end_of_loop}/after_step")
        self._confirm(self.tracker.take_savepoint())
        self.held.confirmed_in = self.plan.round, self.plan.token

    def _confirm(self, savepoint: Savepoint | None = None) -> None:
        """Wait until all ranks have done what follows the last commit."""
        votes = self._vote(savepoint or self.tracker.savepoint, may_leave=False)
        self.tracker.confirm(Position.CONFIRMED, savepoint, is_stopped=votes.is_stopped)

    def _leave_if_agreed(self) -> None:
        if self._is_round_over:
            if not self._has_left and self.tracker.progress.position is not Position.COMMITTED:
                self._confirm()
            self._has_left = True
            raise RoundOver

    def _begin_step(self) -> None:
        self._leave_if_agreed()
        if self.has_garbage:  # The script has only now replaced what it had built for the last round.
            self.has_garbage = False
            gc.collect()

    def _refuse_skipped_after_step(self) -> None:
        if self.tracker.owes_after_step:
            raise StateError(AFTER_STEP_SKIPPED)

    def _vote(self, compared: Savepoint | None, *, may_leave: bool = True) -> _Votes:
        """Wait for all ranks, and compare their fingerprints bit by bit."""
        wants_to_leave = may_leave and bool(self.agent and self.agent.is_asked_to_leave)
        fingerprints = self.tracker.take_fingerprints(compared) if compared else (0, 0)
        bits = [each >> bit & 1 for each in fingerprints for bit in range(FINGERPRINT_BITS)]
        flags = [self.wants_to_stop, self.tracker.writes.has_saved(), *bits]
        leaving, stopping, saving, *counts = self.groups.vote(wants_to_leave=wants_to_leave, flags=flags)
        if saving:
            self.tracker.note_save(self.held.version.step)
        self._is_round_over |= bool(leaving)
        self.wants_to_stop = False
        if compared:
            halves = counts[:FINGERPRINT_BITS], counts[FINGERPRINT_BITS:]
            are_equal = [set(half) <= {0, dist.get_world_size()} for half in halves]
            self.tracker.compare(compared, self.groups, self.held.version.step, are_equal)
        return _Votes(bool(stopping), bool(saving))
