"""What a training script can tell its agent. Importing this is cheap, and it works under any launcher."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

    from rallypoint.impl.training.rounds.member import Member
    from rallypoint.model.training.handover.plan import Version

__all__ = ["Round", "long_phase", "rounds", "saving", "trainer_state"]

_open_phases: list[str] = []  # The agent's hook reads this from its own thread.
_members: list[Member] = []


def rounds(
    state: Mapping[str, Any] | None = None, /, *, check: bool = True, may_differ: Collection[str] = (), **options: Any
) -> Iterator[Round]:
    """Yield each round of the job, with its process group set up, until the ``with`` block of one runs to its end.

    A round begins with the newest state that any of its workers holds. Without ``--rdzv-conf=keep_workers=true``, a
    process has one round, and a lost peer ends it as always.

    Once that block has run to its end on all ranks, the loop ends and the process group is destroyed. Before that, it
    waits for any asynchronous save of PyTorch.

    Args:
        state: What the training changes, and what is equal on all ranks. An entry is an object with ``state_dict`` and
            ``load_state_dict``, or a plain value, which the script reads and assigns in this dictionary. Plain values
            are numbers, text, tensors, and containers of these. They can be added later, unless the state was empty.
        check: Whether to compare the ranks' states, and to look for changes that a hand-over would lose.
        may_differ: The names of entries that are not compared, such as a timer.
        options: The arguments of ``init_process_group``. A group that the script has created before is replaced.

    Yields:
        Each round. The body of the loop must be one block ``with round:``.

    Raises:
        TypeError: An argument is wrong, or the state is sharded.
        RuntimeError: The ranks' states differ after a hand-over, or the script has broken a rule of the loop.
    """
    _check_arguments(state, may_differ, options)
    from rallypoint.impl.training.rounds.member import Member
    from rallypoint.impl.training.rounds.state import State

    _members.append(member := Member(State(state or {}, may_differ), options, sys._getframe(1), is_checked=bool(check)))
    try:
        while True:
            with ExitStack() as start_up:
                if state:  # hang_timeout would take the collectives of the hand-over for the first steps.
                    start_up.enter_context(long_phase())
                member.enter_round()
                yield (round := Round(member, start_up.close, state))
            if not round._is_over:
                raise RuntimeError("the body of `for round in rounds(...)` must be a block `with round:`")
            if member.finish():
                return
    finally:
        member.close()


def trainer_state(model: Any) -> dict[str, Any]:
    """Build the state that ``rounds`` needs for ``Round.train``.

    Args:
        model: The model that each round's Trainer gets.

    Returns:
        The entries "model", "optimizer" and "trainer". A script can add others before it calls ``rounds``.

    Raises:
        TypeError: ``model`` is not a module.
    """
    import torch

    from rallypoint.impl.training.trainer.entries import KeptOptimizer, KeptProgress

    if not isinstance(model, torch.nn.Module):
        raise TypeError(f"trainer_state takes the model, and not a {type(model).__name__}")
    return {"model": model, "optimizer": KeptOptimizer(), "trainer": KeptProgress(model)}


class Round:
    """One set of workers. As a context manager, it ends its block when a peer is lost or the job's nodes change."""

    def __init__(
        self, member: Member, end_start_up: Callable[[], None], state: Mapping[str, Any] | None = None
    ) -> None:
        self._member, self._loop, self._state = member, member.loop, state or {}
        self._end_start_up = end_start_up
        self._is_entered = self._is_over = self._is_after_step = self._has_trained = False
        self._version_before_step: Version | None = None
        self._rank, self._world_size = member.place

    @property
    def rank(self) -> int:
        return self._rank

    @property
    def world_size(self) -> int:
        return self._world_size

    @property
    def step(self) -> int:
        """How many steps the state has been through. It is 0 if no worker holds one."""
        return self._member.held.version.step

    @property
    def is_stopped(self) -> bool:
        """Whether a rank has called ``stop``. A loop around ``steps`` must then end, too."""
        return self._loop.is_stopped

    def steps(self, total: int, *, after_step: Callable[[Round], object] | None = None) -> Iterator[int]:
        """Yield ``step`` until it reaches ``total``. Each step must commit once. Planned changes fall between steps.

        All ranks call ``after_step`` with this round after each step, to validate, to save or to ``stop``. If a fault
        interrupts that on any rank, its changes of the state are undone, and the next round calls it again. That
        costs one more small collective in each step.

        This method also frees what the script had built for the last round. As in plain PyTorch, a collective that
        still runs when its ``DistributedDataParallel`` is freed can hang the worker.

        Args:
            total: The number of steps of the whole training.
            after_step: The work that follows each step.

        Yields:
            The number of steps that are committed so far.

        Raises:
            RuntimeError: A step has not committed, or the call is outside ``with round:``.
        """

        def call_after_step() -> None:
            assert after_step is not None
            self._is_after_step = True
            try:
                after_step(self)
            finally:
                self._is_after_step = False

        self._check_is_open()
        for step in self._loop.run_steps(total, None if after_step is None else call_after_step):
            before = self._version_before_step = self._member.held.version
            try:
                yield step
            finally:
                self._version_before_step = None
            if self._member.held.version == before:
                raise RuntimeError(
                    f"step {self.step} has not committed: put optimizer.step() in `with round.commit():`"
                )
            self._check_is_open()

    def train(self, trainer: Any, *, ignore_keys_for_eval: list[str] | None = None) -> Any:
        """Run a Trainer of Hugging Face from the kept state, or else from the newest checkpoint in its ``output_dir``.

        It saves as after ``prepare_trainer``. The next round repeats an evaluation or a save that a fault interrupts.

        Args:
            trainer: A Trainer that was built in this round. If its constructor is untested, no worker is kept.
            ignore_keys_for_eval: As for ``Trainer.train``.

        Returns:
            The result of ``Trainer.train``.

        Raises:
            TypeError: ``trainer`` is no Trainer of a supported version, or the state is not from ``trainer_state``.
            ValueError: The Trainer has another model than the state, or a setting that cannot be kept.
            RuntimeError: This round has trained before, or the ranks do not share ``output_dir``.
        """
        from rallypoint.impl.training.trainer.training import Training

        self._check_is_open()
        if self._has_trained:
            raise RuntimeError("a round can call train only once, because the state holds one training")
        training = Training(trainer, self, self._state, self._member, ignore_keys_for_eval)
        self._has_trained = True
        return training.run()

    def stop(self) -> None:
        """End ``steps`` on all ranks, in this round and in any later one. Any rank can call this in ``after_step``.

        Raises:
            RuntimeError: The call is outside ``after_step``.
        """
        if not self._is_after_step:
            raise RuntimeError("call round.stop() in the function that is passed to round.steps as after_step")
        self._loop.wants_to_stop = True

    def discard_state(self, reason: str) -> NoReturn:
        """End this round, and let all workers start anew from the checkpoint. Any rank can call this.

        It counts as a failure of the workers, so it uses up a restart. It uses up two if rank 0 serves the workers'
        store and another worker is new.

        Args:
            reason: What the log shows.

        Raises:
            RuntimeError: Always. Let it reach ``with round:``.
        """
        from rallypoint.impl.training.rounds.tracker import StateDiscardedError

        self._check_is_open()
        raise StateDiscardedError(reason)

    @contextmanager
    def commit(self, *, step: int | None = None) -> Iterator[None]:
        """Change the weights in this block. It runs once all ranks have come here without a failure.

        Args:
            step: The step that the state then has, as after loading a checkpoint. By default, it is the next one.

        Raises:
            ValueError: ``step`` is not a whole number from 0 on.
            RuntimeError: This step has committed before, or the call is in ``after_step`` or outside ``with round:``.
        """
        self._check_is_open()
        if step is not None and (not isinstance(step, int) or step < 0):
            raise ValueError(f"step={step!r}: it must be a whole number from 0 on")
        if self._is_after_step:
            raise RuntimeError(
                "after_step takes no commit: its changes of the state count once all ranks have returned"
            )
        if self._version_before_step not in (None, self._member.held.version):
            raise RuntimeError(
                "a step can commit only once, because a round can end between two commits. "
                "Put both changes into one commit, or make them two steps"
            )
        with self._loop.commit(step, is_in_loop=self._version_before_step is not None):
            yield
        if self._loop.has_stepped:
            self._end_start_up()

    def __enter__(self) -> Round:
        if self._is_entered:
            raise RuntimeError("a round has only one block `with round:`")
        self._is_entered = True
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        self._is_over = True
        has_parked = error is not None and self._member.park(error)
        self._end_start_up()
        return has_parked

    def _check_is_open(self) -> None:
        if self._is_over or not self._is_entered:
            raise RuntimeError("steps and commits belong inside the block `with round:`")


def _check_arguments(state: object, may_differ: object, options: Mapping[str, object]) -> None:
    if _members:
        raise RuntimeError("a process can call rounds only once, because a new worker would begin in the first call")
    if not isinstance(state, Mapping | None):
        raise TypeError('the state must be a dictionary, such as {"model": model, "optimizer": optimizer}')
    if isinstance(may_differ, str) or not isinstance(may_differ, Collection):
        raise TypeError('may_differ must be a list of names in the state, such as ["timer"]')
    for name, value in options.items():
        if name in ("init_method", "store", "rank", "world_size"):
            raise TypeError(f"rounds takes no {name}, because each round has its own")
        if hasattr(value, "state_dict"):
            raise TypeError(f'pass the state as a dictionary: rounds({{"{name}": ...}})')


@contextmanager
def long_phase() -> Iterator[None]:
    """Suspend ``hang_timeout`` on all nodes while this block or decorated function runs. One rank's call is enough."""
    yield from _mark("long")


@contextmanager
def saving() -> Iterator[None]:
    """Keep a node that joins from restarting the workers while this block runs. It is a long phase, too."""
    with open(__file__, "rb"):  # If the agent has died, a relaunch sees the save by this descriptor.
        yield from _mark("saving")


def _mark(phase: str) -> Iterator[None]:
    _open_phases.append(phase)
    try:
        _tell_agent()
        yield
    finally:
        _open_phases.remove(phase)
        _tell_agent()


def _tell_agent() -> None:
    for hook in getattr(sys.modules.get("rallypoint_hook"), "hooks", ()):
        hook.tell_of_phases()
