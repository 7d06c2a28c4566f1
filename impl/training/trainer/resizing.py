"""Lets a Trainer whose number of workers has changed go on where it was in its data.

Trainer derives that position from the step and today's global batch, so it would skip or repeat samples.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sized
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from rallypoint.impl.training.checkpoints import files
from rallypoint.impl.training.checkpoints.folder import logger
from rallypoint.impl.training.checkpoints.group import Group
from rallypoint.impl.training.checkpoints.trainer_files import STATE, read_json
from rallypoint.impl.training.trainer.private_names import Feature, describe_versions, list_missing
from rallypoint.model.training.checkpoints import position
from rallypoint.model.training.checkpoints.position import Batching, Position

NOTE = "batching.json"
_FIXED_ORDERS = ("random", "sequential")  # These depend neither on the world size nor on the accumulation.


class Resizing:
    """Adapts one call of ``Trainer.train`` to the checkpoint that it resumes from."""

    def __init__(
        self, trainer: Any, group: Group, checkpoint: Path | None, locate: Callable[[], Position] | None
    ) -> None:
        self._trainer, self._group, args = trainer, group, trainer.args
        self._state = read_json(checkpoint / STATE) if checkpoint else {}
        self._note = read_json(checkpoint / NOTE) if checkpoint else {}
        generators = sum(name.startswith("rng_state") for name in files.list_names(checkpoint)) if checkpoint else 0
        self._saved_size: int = self._note.get("world_size") or generators or group.size
        self._requested = [args.per_device_train_batch_size, args.gradient_accumulation_steps]
        # A user who changes these arguments asks for a new global batch.
        is_same_request = self._note.get("requested") == self._requested
        self._first_size: int = self._note["first_world_size"] if is_same_request else group.size
        self._batches_per_epoch: int | None = None
        self._steps_per_epoch: int | None = None
        self.is_stream = False
        self._position: Position | None = None
        self._noted = Position(**self._note["position"]) if is_same_request and "position" in self._note else None
        self.first_position = Position(0, 0)
        self._locate = locate
        self.is_supported = not list_missing(trainer, Feature.RESIZING)
        self.accumulation = self._choose_accumulation()
        self._global_batch = args.per_device_train_batch_size * self.accumulation * group.size
        has_new_batch = self._saved_size != group.size and self._note.get("global_batch") != self._global_batch
        # Once the global batch has changed, the step no longer tells the position.
        self._is_converted = bool(self._note.get("is_converted")) or (has_new_batch and not self._splits_batches)
        if self._is_converted and (obstacle := self._find_obstacle()):
            self._give_up(obstacle)
        elif not self.is_supported and group.rank == 0:
            self._warn_of_resizing()

    def _warn_of_resizing(self) -> None:
        logger.warning(
            "if the job changes its size, and cannot keep its global batch by another accumulation, the "
            "training %s. Its position in the data could not be converted, because %s",
            "may skip or repeat samples" if self._trainer.args.max_steps > 0 else "stops with an error",
            describe_versions(Feature.RESIZING),
        )

    @property
    def _splits_batches(self) -> bool:
        """Tell whether the workers share a batch of a fixed size."""
        return bool(self._trainer.args.accelerator_config.split_batches)

    def _choose_accumulation(self) -> int:
        """Return ``gradient_accumulation_steps``. DeepSpeed and the loaders of subclasses rely on the given one."""
        trainer, size, requested = self._trainer, self._group.size, int(self._requested[1])
        wanted = position.choose_accumulation(requested, self._first_size, size)
        if wanted == requested or self._splits_batches or self._order not in _FIXED_ORDERS:
            return requested
        loaders = trainer.get_train_dataloader, trainer._get_train_sampler
        if trainer.is_deepspeed_enabled or any(each.__module__ != "transformers.trainer" for each in loaders):
            return requested
        self._tell(
            f"using gradient_accumulation_steps={wanted}, as the world size is {size} and not {self._first_size}"
        )
        return wanted

    def _tell(self, text: str) -> None:
        if self._group.rank == 0:
            print(text, flush=True)

    def _find_obstacle(self) -> str | None:
        if not self.is_supported:
            return describe_versions(Feature.RESIZING)
        if self._order not in (*_FIXED_ORDERS, "group_by_length"):
            return f"the order of train_sampling_strategy={self._order!r} depends on the number of workers"
        return None

    @property
    def _order(self) -> str:
        older_form = "group_by_length" if getattr(self._trainer.args, "group_by_length", False) else "random"
        return str(getattr(self._trainer.args, "train_sampling_strategy", older_form))

    def _give_up(self, obstacle: str) -> None:
        problem = (
            f"the training has changed its size (saved by {self._saved_size} workers, now {self._group.size}), "
            f"and its position in the data cannot be converted, because {obstacle}"
        )
        if self._trainer.args.max_steps <= 0:
            raise RuntimeError(f"{problem}. Keep the job at its earlier size, or give max_steps in place of epochs")
        logger.warning("%s. Trainer makes all of its max_steps, but may skip or repeat samples", problem)
        self._is_converted = False

    def plan_training(self, plain: Callable[..., Any], args: Any, loader: Any) -> Any:
        """Replace ``set_initial_training_values``, which counts the steps and the epochs."""
        values = plain(args, loader)
        _, steps, examples, samples, global_batch, batches, max_steps = values
        self.is_stream = is_stream = not isinstance(getattr(loader, "dataset", loader), Sized)
        self._batches_per_epoch, self._steps_per_epoch = batches, None if is_stream else steps
        if not self._is_converted:
            return values
        now = Batching(global_batch // args.gradient_accumulation_steps, batches, args.gradient_accumulation_steps)
        if not is_stream and abs(batches * now.batch_size - examples) >= now.batch_size:
            self._give_up("its DataLoader does not divide the data set into batches of one size")
            return values
        before = self._recall_batching(now, None if is_stream else examples)
        epoch = self._noted.epoch if self._noted and not self._noted.steps_in_epoch else self._state["epoch"]
        self._position = position.convert_position(epoch or 0, before, now)
        step = self._state["global_step"]
        if args.max_steps <= 0:
            max_steps = step + position.count_remaining_steps(self._position, now, args.num_train_epochs)
        epochs = position.count_epochs(self._position, now, max_steps - step)
        if is_stream and step < max_steps:  # Only the stream itself may end its epoch.
            now = replace(now, batches_per_epoch=(self._position.steps_in_epoch + max_steps + 1) * now.accumulation)
            epochs = values[0]
        self._batches_per_epoch = now.batches_per_epoch
        self._tell(f"the global batch is now {global_batch}, and the training ends at step {max_steps}")
        return epochs, now.steps_per_epoch, examples, samples, global_batch, now.batches_per_epoch, max_steps

    def _recall_batching(self, now: Batching, examples: int | None) -> Batching:
        """Return the batching of the checkpoint. Not every checkpoint has a note: plain Trainer writes none."""
        loaded_before = (self._note or self._state)["train_batch_size"] * self._saved_size
        size = now.batch_size * loaded_before // (self._trainer._train_batch_size * self._group.size)
        if examples is None:
            batches = self._state["max_steps"] * now.accumulation
        else:
            batches = examples // size if self._trainer.args.dataloader_drop_last else math.ceil(examples / size)
        return replace(now, batch_size=size, batches_per_epoch=self._note.get("batches_per_epoch") or batches)

    def find_position(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Replace ``_init_training_state``, which returns the epochs and the batches to skip."""
        (epoch, batches), settings = plain(*args, **kwargs), self._trainer.args
        noted = self._noted if self._note.get("steps_per_epoch") == self._steps_per_epoch else None
        first = self._position or noted or Position(epoch, batches // settings.gradient_accumulation_steps)
        self.first_position, batches = first, first.steps_in_epoch * settings.gradient_accumulation_steps
        if self._position:
            self._trainer.state.epoch = first.epoch + batches / self._batches_per_epoch
        return first.epoch, 0 if settings.ignore_data_skip else batches

    def write_note(self, checkpoint: Path) -> None:
        (checkpoint / NOTE).write_text(json.dumps(self.note))

    @property
    def note(self) -> dict[str, Any]:
        place = {"position": asdict(self._locate()), "steps_per_epoch": self._steps_per_epoch} if self._locate else {}
        return place | {
            "world_size": self._group.size,
            "first_world_size": self._first_size,
            "global_batch": self._global_batch,
            "requested": self._requested,
            "train_batch_size": self._trainer._train_batch_size,  # Trainer's state keeps that of the first launch.
            "batches_per_epoch": self._batches_per_epoch,
            "is_converted": self._is_converted,
        }
