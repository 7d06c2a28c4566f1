"""Makes the loop of a Trainer a loop of ``round.steps``.

A commit reaches from the optimizer's step to the end of ``on_step_end``. Trainer then logs, evaluates and saves, and
``after_step`` follows when it asks for its next batches. Its progress is copied into the state at these two points. If
the next round finds the first copy, it repeats the work between them.

That round's Trainer resumes from a checkpoint without weights, whose note has its position in the data.
Each replacement of a method gets the plain method as its first argument.

A user sees the following:

* Each round's block begins with the random generators as they were at the call of ``rounds``, so it can split the data
  at random. To restore them for the steps, the ranks exchange their states twice in each step.
* A stream is read again up to its position, also in a later pass, or after a callback has ended an epoch early.
* If the job changes its size, it keeps its position and its global batch as after ``prepare_trainer``.
* If all workers are lost, or a fault comes after ``load_best_model_at_end`` has replaced the weights, the job goes back
  to the newest checkpoint. It takes no further step if the training had ended there, even by an early stop. The result
  then covers only the steps since that checkpoint, so its loss can be 0.
* DPO keeps its first reference, although each round still spends the time for ``precompute_ref_log_probs``. If a later
  round has another ``ref_model``, the job goes back, which uses up one more restart.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from rallypoint.impl.training.checkpoints.trainer_files import STATE, read_json
from rallypoint.impl.training.rounds.member import Member
from rallypoint.impl.training.rounds.state import undo_casts
from rallypoint.impl.training.trainer import constructors, dpo, ranks, refusals
from rallypoint.impl.training.trainer.entries import KeptOptimizer, KeptProgress
from rallypoint.impl.training.trainer.private_names import Feature, check_private_names
from rallypoint.impl.training.trainer.resizing import NOTE, Resizing
from rallypoint.impl.training.trainer.saves import KeptTraining, SafeTrainer, replacing
from rallypoint.model.training.checkpoints.position import Position

Method = Callable[..., Any]
LOSS_COUNTERS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step")
TRL_COUNTERS = ("_total_train_tokens", "_metrics")
UNTESTED = "{} would run again on trained weights, which is not known to be safe"
OTHER_REFERENCE = "this DPOTrainer lacks the reference with which the training began. Build any ref_model before rounds"


class Training:
    """One call of ``Trainer.train`` in one round."""

    _saver: SafeTrainer
    _position: Position

    def __init__(
        self, trainer: Any, round: Any, state: Mapping[str, Any], member: Member, ignored_keys: list[str] | None
    ) -> None:
        self._methods: dict[str, Method] = {
            "_run_epoch": self._run_epoch,
            "get_batch_samples": self._begin_step,
            "_get_grad_norm": self._note_norm,
            "_finalize_training": self._finish,
        }
        refusals.check_trainer(trainer, state)
        self._trainer, self._round, self._ignored_keys = trainer, round, ignored_keys
        self._member, self._groups = member, member.loop.groups
        self._optimizer: KeptOptimizer = state["optimizer"]
        self._progress: KeptProgress = state["trainer"]
        self._commit = ExitStack()
        self._steps: Iterator[int] | None = None
        self._is_in_step = False
        self._logged: dict[str, float | None] = {}
        """The norm and the rate of the last step, which Trainer holds only in local variables."""
        self._log_length = -1
        self._generators: dict[str, bytes] = {}
        self._at_first_batch: dict[str, Any] | None = None
        """The ranks' generators when this epoch began. A sampler may have taken its order from them."""
        self._resumes_epoch = False
        self._counters: tuple[str, ...] = LOSS_COUNTERS
        self._keeps_reference = False

    def run(self) -> Any:
        self._account_for_constructor()
        trainer = self._trainer
        self._saver = saver = SafeTrainer(trainer, KeptTraining(self._round.step > 0, self._locate))
        checkpoint = saver.start.resumed
        events: dict[str, Method] = {
            "on_train_begin": self._begin_training,
            "on_pre_optimizer_step": self._begin_commit,
            "on_step_end": self._end_commit,
            "on_epoch_end": self._end_epoch,
        }
        with ExitStack() as stack, self._commit:
            if self._round.step:
                if (saver.start.resumed_step or 0) > self._round.step:
                    self._round.discard_state(f"it is older than {checkpoint}")
                checkpoint = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                self._prepare_resumption(checkpoint)
                if handler := trainer.accelerator.ddp_handler:  # A fault in DDP's first broadcast can hang a survivor.
                    options = handler.to_kwargs() | {"init_sync": False}
                    stack.enter_context(replacing(handler, to_kwargs=options.copy))
            elif checkpoint and self._round.rank == 0:
                print(f"resuming from {checkpoint}", flush=True)
            if checkpoint:
                stack.enter_context(replacing(trainer.args, eval_on_start=False))
            for target, methods in ((trainer, self._methods), (trainer.callback_handler, events)):
                bound = {name: partial(method, getattr(target, name)) for name, method in methods.items()}
                stack.enter_context(replacing(target, **bound))
            stack.callback(self._remove_noise)
            resumed = str(checkpoint) if checkpoint else None
            return trainer.train(resume_from_checkpoint=resumed, ignore_keys_for_eval=self._ignored_keys)

    def _account_for_constructor(self) -> None:
        """Correct what the Trainer has derived from trained weights, or let every fault restart this worker."""
        trainer, is_dpo = self._trainer, constructors.is_instance(self._trainer, constructors.DPO)
        if options := trainer.args.accelerator_config.gradient_accumulation_kwargs:
            options.pop("num_steps", None)  # Trainer has written this, and its next constructor would refuse it.
        untested = constructors.find_untested(trainer)
        if is_dpo and self._progress.had_reference:
            untested = f"the constructor of DPOTrainer with the script's own adapter {dpo.ADAPTER!r}"
        if untested:
            self._member.stop_being_kept(UNTESTED.format(untested))
            return
        if constructors.is_instance(trainer, constructors.TRL_BASE):
            self._counters += TRL_COUNTERS
        self._keeps_reference = is_dpo
        if is_dpo and self._round.step:
            self._restore_reference()

    def _restore_reference(self) -> None:
        trainer, progress = self._trainer, self._progress
        reference = progress.read("reference") if progress.has("reference") else {}
        if not (reference and dpo.can_restore(trainer, reference)):
            self._round.discard_state(OTHER_REFERENCE)
        dpo.restore_reference(trainer, reference)
        trained = progress.read("trained")  # Adding an adapter freezes all weights outside the adapters.
        for name, weight in trainer.model.named_parameters():
            weight.requires_grad = name in trained

    @property
    def _resizing(self) -> Resizing:
        assert self._saver.resizing is not None
        return self._saver.resizing

    def _remove_noise(self) -> None:
        """Remove NEFTune's hook from the model.

        An interrupted Trainer leaves it there, and the next one would add a second.
        """
        if hook := getattr(self._trainer, "neftune_hook_handle", None):
            hook.remove()

    def _prepare_resumption(self, folder: Path) -> None:
        read = self._progress.read
        (folder / STATE).write_text(json.dumps(read("state") | {"log_history": read("log")}, default=_as_plain))
        (folder / NOTE).write_text(json.dumps(read("batching")))
        self._methods |= {
            "_load_from_checkpoint": lambda *_: None,
            "_load_optimizer_and_scheduler": self._load_optimizer,
            "_load_rng_state": lambda *_: ranks.set_generators(self._generators, self._trainer.args.device),
        }

    def _load_optimizer(self, *_: object) -> None:
        trainer = self._trainer
        trainer.optimizer.load_state_dict(saved := self._optimizer.state_dict())
        undo_casts(trainer.optimizer, saved)
        self._optimizer.state = trainer.optimizer.state
        trainer.lr_scheduler.load_state_dict(self._progress.read("scheduler"))
        if scaler := trainer.accelerator.scaler:
            scaler.load_state_dict(self._progress.read("scaler"))

    def _begin_training(self, plain: Method, *args: Any) -> Any:
        trainer = self._trainer
        check_private_names(trainer, Feature.KEEPING, has_begun=True)
        refusals.check_optimizer(trainer.optimizer.optimizer, trainer.model)
        self._position = self._resizing.first_position
        self._progress.stand_for(trainer.lr_scheduler)
        trainer.control = plain(*args)
        if self._round.step:
            self._resume_kept()
        elif checkpoint := self._saver.start.resumed:
            self._resume_saved(read_json(checkpoint / STATE))
        trainer.control.should_training_stop |= trainer.state.global_step >= trainer.state.max_steps
        return trainer.control

    def _resume_saved(self, saved: Mapping[str, Any]) -> None:
        """Restore the saved callbacks, and the decision to stop early.

        A plain Trainer would forget its patience, and train on after an early stop.
        """
        callbacks = saved.get("stateful_callbacks") or {}
        self._restore_callbacks(callbacks)
        has_stopped = callbacks.get("TrainerControl", {}).get("args", {}).get("should_training_stop", False)
        self._trainer.control.should_training_stop |= has_stopped and saved["global_step"] < saved["max_steps"]

    def _resume_kept(self) -> None:
        trainer, read = self._trainer, self._progress.read
        vars(trainer).update(read("counters"))
        vars(trainer.control).update(read("control"))
        self._restore_callbacks(read("callbacks"))
        ranks.restore_rank(trainer, read("ranks"))
        if logged := read("unfinished"):
            self._repeat_work_after_commit(read("state")["epoch"], logged)
        self._generators = ranks.read_generators(trainer.args.device)

    def _repeat_work_after_commit(self, epoch: float, logged: Mapping[str, Any]) -> None:
        trainer = self._trainer
        arguments = trainer._tr_loss, logged["norm"], trainer.model_wrapped, None, epoch, self._ignored_keys, None
        trainer._maybe_log_save_evaluate(*arguments, learning_rate=logged["rate"])
        if epoch % 1 == 0 or trainer.control.should_epoch_stop or trainer.control.should_training_stop:
            trainer.control = trainer.callback_handler.on_epoch_end(trainer.args, trainer.state, trainer.control)
            trainer._maybe_log_save_evaluate(*arguments, learning_rate=logged["rate"])

    def _list_callbacks(self) -> dict[str, list[Any]]:
        """Return the callbacks that export their state, by the name of their class."""
        found: dict[str, list[Any]] = {}
        for each in self._trainer.callback_handler.callbacks:
            if isinstance(each, sys.modules["transformers.trainer_callback"].ExportableState):
                found.setdefault(type(each).__name__, []).append(each)
        return found

    def _restore_callbacks(self, saved: Mapping[str, Any]) -> None:
        """Give each callback the attributes of its last saved state.

        For several callbacks of one class, a checkpoint lists the states of all saves so far.
        """
        for name, callbacks in self._list_callbacks().items():
            states = found if isinstance(found := saved.get(name, []), list) else [found]
            for callback, state in zip(reversed(callbacks), reversed(states), strict=False):
                for attribute, value in state.get("attributes", {}).items():
                    setattr(callback, attribute, value)

    def _run_epoch(self, plain: Method, *args: Any, **kwargs: Any) -> None:
        """Run Trainer's epoch, unless that epoch is over or the training has to stop.

        Trainer itself takes one step before it looks whether it has to stop. A repeated evaluation can end an epoch.
        """
        if self._trainer.control.should_training_stop or kwargs["epoch"] < self._position.epoch:
            return
        if kwargs["epoch"] > self._position.epoch:
            self._position = Position(kwargs["epoch"], 0)
        self._resumes_epoch, self._at_first_batch = self._round.step > 0 and self._position.steps_in_epoch > 0, None
        self._advance(sys.maxsize)  # A loader may draw a seed as soon as Trainer asks for its iterator.
        plain(*args, **kwargs)

    def _locate(self, *, has_epoch_ended: bool = False) -> Position:
        """Return the position of the next step. Trainer counts ``max_steps`` of a stream as an epoch."""
        trainer, position = self._trainer, self._position
        is_used_up = not self._resizing.is_stream and trainer.state.epoch >= position.epoch + 1
        is_over = has_epoch_ended or is_used_up or trainer.control.should_epoch_stop
        return Position(position.epoch + 1, 0) if is_over and position.steps_in_epoch else position

    def _end_epoch(self, plain: Method, *args: Any, **kwargs: Any) -> Any:
        """Note the position of the next step, and let Trainer end its epoch.

        A training that stops within an epoch goes on there if it is extended.
        """
        self._position = self._locate(has_epoch_ended=not self._trainer.control.should_training_stop)
        return plain(*args, **kwargs)

    def _begin_step(self, plain: Method, *args: Any, **kwargs: Any) -> Any:
        self._advance(sys.maxsize)
        if self._at_first_batch is None:
            if self._resumes_epoch:  # Trainer loads the step's own generators once it has the batches.
                ranks.restore_generators(self._trainer, self._progress.read("first_batch"))
            self._at_first_batch = ranks.gather_ranks(self._trainer, self._groups)
        return plain(*args, **kwargs)

    def _finish(self, plain: Method, *args: Any, **kwargs: Any) -> Any:
        self._trainer.control.should_training_stop = True
        self._advance(self._round.step)
        return plain(*args, **kwargs)

    def _advance(self, total: int) -> None:
        """Begin the next step of ``round.steps``, unless one is open.

        A step stays open if the data had no batch left for it.
        """
        self._steps = self._steps or self._round.steps(total, after_step=self._after_step)
        if not self._is_in_step:
            self._is_in_step = next(self._steps, None) is not None

    def _note_norm(self, plain: Method, *args: Any, **kwargs: Any) -> Any:
        norm = plain(*args, **kwargs)
        self._logged["norm"] = None if norm is None else float(norm)
        return norm

    def _begin_commit(self, plain: Method, *args: Any, **kwargs: Any) -> Any:
        control, step = plain(*args, **kwargs), self._trainer.state.global_step
        self._logged["rate"] = self._trainer._get_learning_rate()
        gathered = ranks.gather_ranks(self._trainer, self._groups)
        self._commit.enter_context(self._round.commit(step=None if step == self._round.step else step + 1))
        self._progress.write(ranks=gathered, first_batch=self._at_first_batch, unfinished=self._logged)
        return control

    def _end_commit(self, plain: Method, *args: Any, **kwargs: Any) -> Any:
        self._position = Position(self._position.epoch, self._position.steps_in_epoch + 1)
        self._trainer.control = plain(*args, **kwargs)
        self._copy_progress()
        self._commit.close()
        self._is_in_step = False
        return self._trainer.control

    def _after_step(self, round: Any) -> None:
        self._progress.write(ranks=ranks.gather_ranks(self._trainer, self._groups), unfinished=None)
        self._copy_progress()
        if self._trainer.control.should_training_stop:
            round.stop()

    def _copy_progress(self) -> None:
        trainer, scaler = self._trainer, self._trainer.accelerator.scaler
        self._optimizer.follow(trainer.optimizer)
        self._progress.write(
            state={name: getattr(trainer.state, name) for name in trainer.state.__dataclass_fields__}
            | {"log_history": []},
            control=vars(trainer.control),
            counters={name: getattr(trainer, name) for name in self._counters},
            callbacks={name: [each.state() for each in found] for name, found in self._list_callbacks().items()},
            scheduler=trainer.lr_scheduler.state_dict(),
            scaler=scaler and scaler.state_dict(),
            batching=self._resizing.note,
        )
        if self._keeps_reference:
            self._progress.write(trained={name for name, it in trainer.model.named_parameters() if it.requires_grad})
            if not self._progress.has("reference"):
                self._progress.write(reference=dpo.read_reference(trainer))
        if self._log_length != len(log := trainer.state.log_history):
            self._log_length = len(log)
            self._progress.write(log=log)


def _as_plain(value: Any) -> object:
    """Convert a value to a list, a number or a string. A Trainer that never saves can log arrays and other objects."""
    return value.tolist() if hasattr(value, "tolist") else str(value)
