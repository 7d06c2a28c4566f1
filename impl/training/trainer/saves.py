"""Lets Hugging Face's Trainer save through a ``Start``.

Callbacks do not suffice: none is called before a save, and ``on_save`` misses the saves of ``enable_jit_checkpoint``.
So methods of the one Trainer object are replaced. Each replacement gets the plain method as its first argument.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from rallypoint.impl.training.checkpoints import files, marks, publishing
from rallypoint.impl.training.checkpoints.folder import read_checkpoints, read_recorded_starts
from rallypoint.impl.training.checkpoints.group import CACHE_TIMEOUT_S, wait_until
from rallypoint.impl.training.checkpoints.owner import Owner
from rallypoint.impl.training.checkpoints.start import Start
from rallypoint.impl.training.checkpoints.trainer_files import (
    STATE,
    adopt_checkpoints,
    read_best_step,
    read_json,
)
from rallypoint.impl.training.trainer.private_names import Feature, check_private_names
from rallypoint.impl.training.trainer.resizing import Resizing
from rallypoint.model.training.checkpoints import choice
from rallypoint.model.training.checkpoints.position import Position

# A rank waits this long for the others to begin the same save. A signal may reach them at different steps.
_REGULAR_SAVE_TIMEOUT_S, _SIGNALLED_SAVE_TIMEOUT_S = 60.0, 3.0


@contextmanager
def replacing(target: Any, **values: Any) -> Iterator[None]:
    """Give an object these attributes during the block."""
    before = {name: vars(target)[name] for name in values if name in vars(target)}
    vars(target).update(values)
    try:
        yield
    finally:
        for name in values:
            del vars(target)[name]
        vars(target).update(before)


class KeptTraining(NamedTuple):
    """What the saves must know of a training by ``round.train``."""

    has_state: bool
    """Whether it goes on from a kept state. That continues the history in the folder, so it is no rollback."""
    locate: Callable[[], Position]
    """Returns the next step's position, which the step does not tell once a stream or a callback has cut an epoch."""


class SafeTrainer:
    """Begins a start in the ``output_dir`` of a Trainer, and takes over its saves."""

    def __init__(self, trainer: Any, kept: KeptTraining | None = None) -> None:
        check_private_names(trainer, Feature.SAVING)
        self._trainer, self._folder, self._kept = trainer, files.as_path(trainer.args.output_dir), kept
        self._limit: int | None = trainer.args.save_total_limit
        self._places: dict[int, Path] = {}  # Where the steps of this history were found or saved.
        self._unusable_steps: set[int] = set()  # What lies at their places in output_dir is not whole.
        self.resizing: Resizing | None = None
        self.start = Start.begin(self._folder, self._prepare_folder)
        # It is too late to replace train, which trainer.train(prepare_trainer(trainer)) has looked up already.
        for name, replacement in (
            ("_inner_training_loop", self._train),
            ("_save_checkpoint", self._save_checkpoint),
            ("_push_from_checkpoint", self._upload),
            ("push_to_hub", self._upload),
        ):
            plain: Any = getattr(trainer, name, None)
            if isinstance(plain, partial) and isinstance(getattr(plain.func, "__self__", None), SafeTrainer):
                plain = plain.args[0]  # The Trainer was prepared before.
            setattr(trainer, name, partial(replacement, plain))

    def _prepare_folder(self, owner: Owner) -> dict[int, str]:
        defects = adopt_checkpoints(owner, needs_optimizer=not self._trainer.args.save_only_model)
        self._unusable_steps = set(defects)
        publishing.publish(owner, read_recorded_starts(self._folder), self._unusable_steps)  # A kill has left these.
        return defects

    def _train(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        trainer, self._limit = self._trainer, self._trainer.args.save_total_limit
        if self.start.saves:  # A second training may go back behind the checkpoints of the first.
            self.start = Start.begin(self._folder, self._prepare_folder)
        checkpoint = Path(given) if (given := kwargs.get("resume_from_checkpoint")) else None
        locate = self._kept.locate if self._kept else None
        self.resizing = resizing = Resizing(trainer, self.start.group, checkpoint, locate)
        self._follow(checkpoint, is_state_kept=bool(self._kept and self._kept.has_state))
        methods: dict[str, Callable[..., Any]] = {}
        if checkpoint and hasattr(trainer, "_load_callback_state"):
            methods["_load_callback_state"] = partial(self._restore_best, trainer._load_callback_state, checkpoint)
        if resizing.is_supported:
            for name, replacement in (
                ("set_initial_training_values", resizing.plan_training),
                ("_init_training_state", resizing.find_position),
                ("_finalize_training", self._without_limit),
            ):
                methods[name] = partial(replacement, getattr(trainer, name))
        else:  # Older versions of transformers have the whole training in one method.
            plain = partial(self._without_limit, plain)
        with ExitStack() as stack:
            stack.enter_context(replacing(trainer, **methods))
            stack.enter_context(replacing(trainer.args, gradient_accumulation_steps=resizing.accumulation))
            if (handler := getattr(trainer, "callback_handler", None)) and self.start.group.rank == 0:
                stack.enter_context(replacing(handler, on_save=partial(self._on_save, handler.on_save)))
            result = plain(*args, **kwargs)
        self._kept = None  # A further call of train is the script's own.
        return result

    def _follow(self, checkpoint: Path | None, *, is_state_kept: bool) -> None:
        """Note where the earlier checkpoints are. Propose a rollback if Trainer loads another than the chosen one."""
        step = read_json(checkpoint / STATE).get("global_step", -1) if checkpoint else -1
        history = choice.list_history(read_checkpoints(self._folder))
        self._places = {each.step: self._folder / each.path for each in history if each.step <= step}
        is_chosen = checkpoint and self.start.resumed and checkpoint.resolve() == self.start.resumed.resolve()
        if checkpoint and (best := read_best_step(checkpoint)) is not None:
            place = checkpoint if best == step else checkpoint.parent / f"checkpoint-{best}"
            is_known = is_state_kept or (is_chosen and best in self._places)
            if place.is_dir() and not is_known:  # A copy may bring its own best one.
                self._places[best] = place
        if self.start.resumed and not is_chosen and not is_state_kept:
            self.start.propose_rollback(step + 1, is_inferred=checkpoint is None)

    def _locate(self, step: int | None) -> str | None:
        """Return where the checkpoint of this step is now."""
        if step is None or step not in self._places:
            return None
        place, published = self._places[step], self._folder / f"checkpoint-{step}"
        if step in self.start.saves:  # Its place now has nothing, an alias, or an alias without marks.
            mark = self.start.name_mark()
            place = published if not (place / mark).exists() or files.is_same(place / mark, published / mark) else place
        return str(place) if place.is_dir() else None

    def _restore_best(self, plain: Callable[[], None], checkpoint: Path) -> None:
        """Correct the path of the best checkpoint in the state that was just loaded. The folder may have moved."""
        if best := self._locate(read_best_step(checkpoint)):
            self._trainer.state.best_model_checkpoint = best
        plain()

    def _without_limit(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Keep Trainer from deleting. It counts unfinished saves, and at its end it may delete the last checkpoint."""
        with replacing(self._trainer.args, save_total_limit=None):
            return plain(*args, **kwargs)

    def _save_checkpoint(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Save, publish, upload and delete, in this order. The agent recognizes a save by this method's name."""
        trainer, group, step = self._trainer, self.start.group, self._trainer.state.global_step
        if getattr(trainer.state, "is_hyper_param_search", False):
            raise RuntimeError("prepare_trainer does not support hyperparameter_search, so search without it")
        group.reach(point := f"save-{step}-{self.start.saves.count(step)}")
        self._tidy(step, is_saved=False)
        checkpoint = self.start.name_checkpoint(step)
        uploads: list[str] = []
        with self.start.writing(checkpoint):
            best = self._locate(getattr(trainer.state, "best_global_step", None)) or trainer.state.best_model_checkpoint
            parent = str(checkpoint.parent)
            with replacing(trainer, _get_output_dir=lambda trial=None: parent, _push_from_checkpoint=uploads.append):
                self._without_limit(plain, *args, **kwargs)
            if is_best := files.parse_step(trainer.state.best_model_checkpoint or "") == step:
                best = str(self._folder / checkpoint.name)
            trainer.state.best_model_checkpoint = best
            self._complete_files(checkpoint)
        self._places[step] = checkpoint
        self._publish(step, point)
        if is_best:
            trainer.state.best_model_checkpoint = self._locate(step)
        if uploads:
            trainer._push_from_checkpoint(self._locate(step))
        self._tidy(step, is_saved=True)

    def _complete_files(self, checkpoint: Path) -> None:
        """Give the checkpoint the content that it would have if Trainer had saved it in its final place."""
        trainer, published = self._trainer, self._folder / checkpoint.name
        if trainer.args.should_save and (checkpoint / STATE).exists() and trainer.state.best_model_checkpoint:
            trainer.state.save_to_json(str(checkpoint / STATE))
        if trainer.args.should_save and (checkpoint / "training_args.bin").exists() and self._limit is not None:
            sys.modules["torch"].save(trainer.args, checkpoint / "training_args.bin")
        if self.start.group.rank == 0:
            if not files.list_data(checkpoint):  # A subclass may have built its path from output_dir.
                files.copy_missing_data(published, checkpoint)
                self._unusable_steps.discard(trainer.state.global_step)
            if self.resizing and files.list_data(checkpoint):
                self.resizing.write_note(checkpoint)

    def _publish(self, step: int, point: str) -> None:
        """Move the checkpoint to its final place, while the other ranks wait if they take part in this save."""
        group = self.start.group
        publish = partial(publishing.publish, self.start.owner, {self.start.number}, self._unusable_steps)
        timeout_s = _REGULAR_SAVE_TIMEOUT_S if self._trainer.control.should_save else _SIGNALLED_SAVE_TIMEOUT_S
        if group.have_all_reached(point, timeout_s):
            group.barrier()
            if group.rank == 0 and self.start.owner.is_latest():
                wait_until(lambda: self._is_visible(step), CACHE_TIMEOUT_S)
                publish()
            group.barrier()
            if group.rank != 0:
                wait_until(lambda: self._is_visible(step), CACHE_TIMEOUT_S)
            group.barrier()  # After this, a callback on rank 0 may take the checkpoint away.
        elif group.rank == 0 and not self._trainer.state.best_model_checkpoint:  # No other rank relies on its path.
            publish()

    def _is_visible(self, step: int) -> bool:
        """Tell whether this node's caches show the complete checkpoint, or a later start that may have deleted it."""
        if not self.start.owner.is_latest():
            return True
        if (place := self._locate(step)) is None:
            return False
        group = self.start.group  # Only rank 0 lists the files of all ranks.
        return Path(place, f"saved-by-0-of-{group.size}").exists() if group.rank else marks.is_marked(Path(place))

    def _on_save(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run the callbacks. What they remove from a checkpoint, such as the full weights, is no damage."""
        places = filter(None, map(self._locate, sorted(self._places)[-max(self._limit or 0, 2) :]))
        whole = [path for path in map(Path, places) if self._folder in path.parents and marks.is_whole(path)]
        control = plain(*args, **kwargs)
        for checkpoint in whole:
            with suppress(OSError):  # The next start then names the change, and says how to accept it.
                if marks.find_damage(checkpoint):
                    publishing.accept_changes(self.start.owner, checkpoint)
        return control

    def _upload(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Let an upload of ``output_dir`` leave out ``start-*``, as it leaves out ``checkpoint-*``."""

        def upload_folder(plain_upload: Callable[..., Any], **options: Any) -> Any:
            if ignored := options.get("ignore_patterns"):
                options["ignore_patterns"] = [*ignored, "start-[0-9]*/checkpoint-*"]
            return plain_upload(**options)

        module = sys.modules["transformers.trainer"]
        holder = module if hasattr(module, "upload_folder") else module.hf_api()  # Older versions have the former.
        with replacing(holder, upload_folder=partial(upload_folder, holder.upload_folder)):
            return plain(*args, **kwargs)

    def _tidy(self, step: int, *, is_saved: bool) -> None:
        def find_best(newest: Path) -> set[int]:
            steps = read_best_step(newest), files.parse_step(self._trainer.state.best_model_checkpoint or "")
            return {each for each in steps if each is not None}

        limit = self._trainer.args.save_total_limit or self._limit
        self.start.tidy(step, limit if limit and limit > 0 else None, find_best, is_saved=is_saved)
