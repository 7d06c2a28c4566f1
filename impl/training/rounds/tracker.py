"""Follows a script's state from step to step, and gathers the facts for ``model/training/handover/trust.py``.

Rank 0 usually warns within two steps of a state that cannot be kept. The findings have these results:

* Weights or plain values differ between the ranks: every change of the nodes sends the job back to its checkpoint. In a
  round that began with a kept state, the job ends instead. That also hits local SGD if the job grows from one worker,
  or has a fault before its second commit.
* Another entry differs, such as a generator with a seed for each rank: the job goes back at a fault or a drain that
  leaves its size as it is.
* An entry is unreadable, added, replaced or missing on some ranks, or a model has new keys or shapes: every change of
  the nodes sends the job back.
* A buffer that is not persistent has changed since the worker's first step: the job goes back, because a new worker
  would not get it.
* A new worker cannot load the state, or differs afterwards: that costs one restart, and the job goes back. If that
  worker has built other entries or weights than the sender once did, it fails alone, and the state stays.
* The training has changed an object outside the state: after a fault, the job ends for an optimizer or an
  ``AveragedModel``, and goes back for a scheduler or other weights. An object that cannot be read is passed over.
* A fault loses accumulated gradients, or a loader does not go on where it was: the job goes back.
* Weights or moments are not finite: the worker gives up its state.
* A step does not commit exactly once, the script leaves the loop of ``rounds`` early, or ``DistributedDataParallel``
  takes the model's name: the worker fails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple

import torch.distributed as dist
from torch.optim.lr_scheduler import LRScheduler

from rallypoint.impl.training.rounds import link
from rallypoint.impl.training.rounds.census import Unlisted
from rallypoint.impl.training.rounds.comparison import find_difference, list_unequal
from rallypoint.impl.training.rounds.digests import digest_leaves, list_leaves
from rallypoint.impl.training.rounds.groups import Groups, count_collectives
from rallypoint.impl.training.rounds.savepoints import Sample, Sampler, Savepoint, digest_entries, find_changes
from rallypoint.impl.training.rounds.state import State, StateError, name_roots
from rallypoint.impl.training.rounds.transfer import Snapshot
from rallypoint.impl.training.rounds.writes import WriteCounter
from rallypoint.model.training.handover import trust
from rallypoint.model.training.handover.plan import Version
from rallypoint.model.training.handover.trust import Doubt, Findings, Position, Progress, name_entries

STEPS_PER_TURN = 16
DRIFT = (
    "{} differs between the ranks after {} steps, which the last hand-over may have caused. Is a scheduler, "
    "a scaler or another value that the steps change missing from the state? A checkpoint of the last steps may be "
    "wrong. If the ranks are meant to differ, run the job without keep_workers"
)
WOULD_GO_BACK = "a fault would send the job back to its checkpoint: {}"
UNEQUAL_DATA = (
    ". If the ranks split one shuffled order of the data, give them the same seed, "
    "or each epoch repeats some samples and leaves out others"
)
NOT_RESTORED = "{} differs between the ranks after the hand-over. Does its load_state_dict restore all of it?"
SKIPPED = (
    "a fault has interrupted step {} after its commit, so any validation or save there was skipped. " + trust.ADVICE
)


class StateDiscardedError(RuntimeError):
    """All workers give up their state, and the job goes back to its checkpoint."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the kept state is discarded: {reason}")


class CarryOver(NamedTuple):
    """What a broken round leaves for the next one to repeat or to restore."""

    progress: Progress
    dependents: frozenset[str]
    unlisted: frozenset[Unlisted]
    world_size: int


class Tracker:
    """Follows the script's state through one round. ``carried`` is None if the round begins with no step behind it."""

    def __init__(
        self,
        state: State,
        began_with: Version,
        carried: CarryOver | None,
        loaders: Mapping[str, Snapshot],
        *,
        is_checked: bool,
    ) -> None:
        self._state, self._is_checked = state, is_checked
        self.began_with = began_with
        self._drift = ""
        """Why the state cannot be kept, once its weights or plain values have differed. Nothing is compared then."""
        self._renormalizing = state.find_renormalizing() if is_checked else frozenset()
        self._sampler = Sampler(state, is_checked=is_checked)
        self.savepoint = self._sampler.take_savepoint(loaders, reads_loaders=False)
        self.writes, self._world_size = WriteCounter(state), dist.get_world_size()
        self.progress = carried.progress if carried else Progress()
        self._carried = carried
        """It is dropped once the script has taken up the work where it was left."""
        self._unlisted = carried.unlisted if carried else frozenset()
        self._is_first_comparison = is_checked and carried is not None and carried.world_size == self._world_size
        moving = state.loaders | {name for name, each in state.objects.items() if isinstance(each, LRScheduler)}
        digests = self.savepoint.digests if self._is_first_comparison else {}
        self._loaded = {name: digest for name, digest in digests.items() if name in moving}
        self._has_census = self._has_equal_weights = False
        self._steps_taken = 0
        self._collectives_at_exit: int | None = None
        """The count when a loop was left early. If it grows, the script has left the loop, and not an exception."""
        self._has_step_behind = carried is not None
        self._last_step: tuple[Sample, Sample] | None = None
        """The weights before and after the commit of this round's last step."""
        self._unread: list[tuple[Savepoint, Savepoint, Callable[[Progress, frozenset[str]], Progress]]] = []
        """Pairs of savepoints that have not been compared yet, each with the function that notes its changes."""
        self._warnings: set[str] = set()

    @property
    def owes_after_step(self) -> bool:
        return self.progress.uses_after_step and self.progress.position < Position.CONFIRMED

    def begin_loop(self, step: int, total: int, *, uses_after_step: bool) -> None:
        """Note a call of ``round.steps``, and raise if the last loop's ``after_step`` can no longer be repeated.

        A call of ``after_step`` stays due, but the next epoch's function cannot stand in for the last one's.
        """
        if self._carried and self.owes_after_step and step == self.progress.total != total:
            raise StateDiscardedError(Doubt.END_LOST.describe())
        self._collectives_at_exit = None
        self.progress = self.progress._replace(total=total, uses_after_step=uses_after_step or self.owes_after_step)

    def leave_loop(self) -> None:
        self._collectives_at_exit = count_collectives()

    def begin_first_step(self, step: int) -> None:
        """Note that ``round.steps`` is about to yield its first step, and raise if the state cannot be trusted."""
        is_after_loop = self.progress.is_between_loops
        self._doubt_first_step()
        if self._carried and (is_after_loop or self.progress.position is Position.COMMITTED) and dist.get_rank() == 0:
            link.tell(SKIPPED.format(step - 1))
        self.progress = self.progress._replace(is_between_loops=False)
        self._advance(Position.NEXT_LOOP_BEGUN if is_after_loop else Position.STEP_ENDED)
        loaded, self._loaded = self._loaded, {}
        moved = find_changes(loaded, self.savepoint.digests).intersection(loaded)
        if moved and not is_after_loop:
            raise StateDiscardedError(Doubt.MOVED.describe(moved))

    def end_step(self) -> None:
        self._advance(Position.STEP_ENDED)

    def end_loop(self) -> None:
        if self._carried and (doubt := trust.find_doubt_at_end_of_loop(self.progress)):
            raise StateDiscardedError(doubt)
        self.take_census()
        self._carried, self.progress = None, self.progress._replace(is_between_loops=True)

    def confirm_end_of_loop(self) -> None:
        """Note that all ranks have left the loop. That says nothing about the loop of an earlier round."""
        if self.progress.is_between_loops and not self._carried:
            self.confirm(Position.LOOP_ENDED)

    def end_block(self) -> None:
        if self._carried:
            self.take_census()
        self.progress = self.progress._replace(has_ended_block=True)

    def finish(self, step: int, *, has_saved: bool) -> None:
        """Raise if a save may be missing. Call this when all ranks have ended the block."""
        if doubt := trust.find_doubt_at_end(self.progress, step, has_resumed=not self._carried, has_saved=has_saved):
            raise StateDiscardedError(doubt)

    def keep_result(self) -> None:
        """Keep the state of the finished round, because the agent wants another one.

        Weights that only some ranks have changed are void.
        """
        savepoint = self.take_savepoint()
        if not self._has_equal_weights:
            savepoint = replace(savepoint, sample=self.savepoint.sample)
        self.confirm(Position.FINISHED, savepoint)

    def confirm(self, position: Position, savepoint: Savepoint | None = None, *, is_stopped: bool = False) -> None:
        """Note that all ranks have reached this position, and adopt the ``savepoint`` if there is one."""
        if savepoint:
            self._unread.append((self.savepoint, savepoint, trust.note_step))
            self._loaded = {name: digest for name, digest in self._loaded.items() if name in self._state.loaders}
        self._read_changes()
        self.savepoint, old = savepoint or self.savepoint, self.progress
        self.progress = old._replace(
            position=max(position, old.position), unconfirmed=frozenset(), is_stopped=old.is_stopped or is_stopped
        )

    def note_save(self, step: int) -> None:
        """Note that the script has saved at this step.

        Writes up to a round's first step do not count, because compilers write their caches then.
        """
        if self._steps_taken > 1 and self._is_checked:
            self.progress = self.progress._replace(saves=self.progress.saves.add(step))

    def take_savepoint(self, *, has_loaded: bool = False) -> Savepoint:
        self._state.exclude_other_objects()
        return self._sampler.take_savepoint({} if has_loaded else self.savepoint.copies, reads_loaders=not has_loaded)

    def prepare_step(self, step: int) -> None:
        """Raise if the script must not commit a step."""
        self._state.exclude_other_objects()
        self._doubt_first_step()
        self.take_census()
        if self._carried:
            self.progress = trust.note_skipped_work(self.progress, step)

    def take_census(self) -> None:
        """Raise if this worker lacks something that the last round has changed beside the state."""
        if self._is_checked and self._state.entries and not self._has_census:
            self._has_census = True
            if missing := self._unlisted - self._state.census.take(self._state.list_identities()):
                raise (StateError if max(missing).is_certain else StateDiscardedError)(str(max(missing)))

    @contextmanager
    def commit(self, before: int, after: int, *, is_step: bool) -> Iterator[None]:
        """Surround the block of a commit, which leads from one number of steps to the other."""
        self._read_changes()
        if is_step:
            self._warn_of_doubts()
        if not self._steps_taken or after % STEPS_PER_TURN == 0:
            self._sampler.move_windows(after // STEPS_PER_TURN)
        previous, sample, modes = self.savepoint, self._sampler.take_sample(), self._sampler.read_modes()
        yield
        self.savepoint = saved = self.take_savepoint(has_loaded=not is_step and after != before)
        # A mode that was set before the block may be a temporary one.
        saved.modes = previous.modes | {key: each for key, each in saved.modes.items() if each != modes[key]}
        if is_step or (after == before and self._steps_taken):
            self._unread.append((previous, saved, trust.note_step if is_step else trust.note_extra_commit))
        self._collectives_at_exit = None
        self._last_step = (sample, saved.sample) if is_step else None
        if is_step and self._state.first_unsaved is None:
            self._state.first_unsaved = saved.read_unsaved()
        if is_step or after != before:
            self._carried, self._unlisted, self._loaded = None, frozenset(), {}
            self._steps_taken, self._has_step_behind = self._steps_taken + 1 if is_step else 0, is_step
            self.progress = trust.note_commit(self.progress, is_step=is_step)

    def take_fingerprints(self, savepoint: Savepoint) -> tuple[int, int]:
        """Return one number for the weights and one for the small entries, without those that are known to differ."""
        if self._drift or not self._is_checked:
            return 0, 0
        values = [each for each in savepoint.digests.items() if each[0] not in self.progress.differing]
        return digest_leaves(self._sampler.take_sample().digests.items()), digest_leaves(values)

    def compare(self, savepoint: Savepoint, groups: Groups, step: int, are_equal: list[bool]) -> None:
        """Find out why fingerprints were unequal, and raise if the training must not go on."""
        self._has_equal_weights, has_equal_values = are_equal
        is_first, self._is_first_comparison = self._is_first_comparison, False
        if not self._has_equal_weights and self._last_step:
            # A script may average its weights after the commit, or load the best ones on one rank at the end.
            samples = self._last_step[1], self._sampler.take_sample()
            after_commit, now = (find_difference(dict(list_leaves(each.values)), groups, step) for each in samples)
            if after_commit and now:
                self._note_drift(name_roots([now[0]]), step)
        if not self._drift and (not has_equal_values or (self.progress.differing and step % STEPS_PER_TURN == 0)):
            self._note_differing(frozenset(list_unequal(savepoint.digests, groups)), step, is_first=is_first)

    def leave(self) -> tuple[CarryOver | None, str]:
        """Undo what the interrupted work has changed. Return what the next round inherits, and any doubt."""
        self._state.exclude_other_objects()
        carried, doubt = (None, "") if self._obstacle else self._roll_back()
        return carried, self._obstacle or doubt

    @property
    def _obstacle(self) -> str:
        """Why the state cannot be kept, wherever a fault comes, or ""."""
        changed = Doubt.CHANGED.describe(self._renormalizing) if self._renormalizing else ""
        return next(iter(self._state.excluded.values()), self._drift or changed)

    def _roll_back(self) -> tuple[CarryOver | None, str]:
        self._read_changes()
        if self._collectives_at_exit is not None and count_collectives() > self._collectives_at_exit:
            self.progress = trust.note_leaving_loop(self.progress)
        findings = self._inspect()
        doubt = trust.find_doubt(self.progress, findings, is_checked=self._is_checked)
        self.savepoint.restore_modules()
        if self.progress.position is not Position.COMMITTED:
            self.savepoint.restore_groups()
        dependents = trust.find_dependents(self.progress, findings) if self._is_checked else frozenset()
        has_changed = self._has_census and not self._unlisted
        unlisted = self._state.census.list_changed(self._state.list_identities()) if has_changed else self._unlisted
        return CarryOver(
            self.progress, dependents, unlisted, self._world_size
        ) if self._has_step_behind else None, doubt

    def _inspect(self) -> Findings:
        saved, optimizers = self.savepoint, frozenset(self._state.optimizers)
        now = self._sampler.take_savepoint(saved.copies)
        accumulating = frozenset[str]()
        if self._last_step:
            before, after = self._last_step
            applied = find_changes(before.digests, after.digests) | find_changes(before.writes, after.writes)
            if not applied & before.with_gradients:
                accumulating = saved.sample.with_gradients
        lost_buffers = saved.find_lost_buffers(now)
        if (first := self._state.first_unsaved) is not None:
            lost_buffers |= find_changes(digest_entries(first), digest_entries(now.read_unsaved()))
        return Findings(
            lost_buffers=lost_buffers,
            reshaped=self._state.find_reshaped(),
            not_finite=self._state.find_poisoned(),
            changed_weights=saved.find_lasting_changes(now),
            changed_values=find_changes(saved.digests, now.digests) - optimizers,
            accumulating=accumulating,
            small=frozenset(saved.digests) - optimizers,
            is_evaluating=any(
                saved.modes.get(key, each) != each for key, each in now.modes.items() if "training" in key
            ),
        )

    def _doubt_first_step(self) -> None:
        if self._carried and (doubt := trust.find_doubt_at_first_step(self.progress, self._carried.dependents)):
            raise StateDiscardedError(doubt)

    def _advance(self, position: Position) -> None:
        previous, self.savepoint = self.savepoint, self.take_savepoint()
        if self._steps_taken:
            self._unread.append((previous, self.savepoint, trust.note_work_after_commit))
        self.progress = self.progress._replace(position=max(position, self.progress.position))

    def _read_changes(self) -> None:
        """Note in ``progress`` which entries have changed between the savepoints that are not compared yet.

        Call this only when the host has waited for the device anyway.
        """
        for earlier, later, note in self._unread if self._is_checked else ():
            changed = find_changes(earlier.digests, later.digests)
            if note is trust.note_work_after_commit:  # A commit can move the windows, so its samples do not compare.
                changed |= earlier.find_lasting_changes(later)
            self.progress = note(self.progress, changed)
        self._unread.clear()

    def _note_drift(self, names: frozenset[str], step: int) -> None:
        if trust.must_end_job_for_drift(self.began_with):
            raise StateError(DRIFT.format(name_entries(names), step))
        self._drift = Doubt.DIFFERING.describe(names)
        self._warn_of_difference(names)

    def _note_differing(self, names: frozenset[str], step: int, *, is_first: bool) -> None:
        if names.difference(self._state.objects):
            self._note_drift(names, step)
        elif is_first and names:
            raise StateDiscardedError(NOT_RESTORED.format(name_entries(names)))
        else:
            self._warn_of_difference(names - self.progress.differing)
            self.progress = self.progress._replace(differing=names)

    def _warn_of_difference(self, names: frozenset[str]) -> None:
        if names.difference(self._state.excluded):
            self._warn(Doubt.DIFFERING.describe(names) + (UNEQUAL_DATA if names & self._state.loaders else ""))

    def _warn_of_doubts(self) -> None:
        """Say what a fault before this commit would have cost. The second step is tried, as the first fills caches."""
        for reason in self._state.excluded.values():
            self._warn(reason)
        if self._renormalizing:
            self._warn(Doubt.CHANGED.describe(self._renormalizing))
        if self._steps_taken == 1 and self._is_checked and not self._obstacle:
            now = self._sampler.take_savepoint(self.savepoint.copies, reads_loaders=False)
            findings = Findings(
                changed_weights=self.savepoint.find_lasting_changes(now) - self._state.loaders,
                lost_buffers=self.savepoint.find_lost_buffers(now),
                reshaped=self._state.find_reshaped(),
            )
            self._warn(trust.find_doubt(Progress(), findings, is_checked=True))

    def _warn(self, reason: str) -> None:
        if reason and reason not in self._warnings and dist.get_rank() == 0:
            self._warnings.add(reason)
            link.tell(WOULD_GO_BACK.format(reason))
