"""Decides how a training goes on in its data after the number of its workers has changed.

A batch is what all workers load at once. A step of the optimizer accumulates one or more batches.
"""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True)
class Batching:
    batch_size: int  # The samples of all workers together.
    batches_per_epoch: int
    accumulation: int

    @property
    def steps_per_epoch(self) -> int:
        return max(math.ceil(self.batches_per_epoch / self.accumulation), 1)


@dataclass(frozen=True)
class Position:
    epoch: int
    steps_in_epoch: int


def choose_accumulation(requested: int, first_world_size: int, world_size: int) -> int:
    """Return the accumulation that comes closest to the first global batch."""
    return max(round(requested * first_world_size / world_size), 1)


def convert_position(epochs_done: float, before: Batching, now: Batching) -> Position:
    """Return the last position of the new batching before which every sample has been trained on."""
    epoch, batches = divmod(round(epochs_done * before.batches_per_epoch), before.batches_per_epoch)
    return Position(epoch, batches * before.batch_size // (now.batch_size * now.accumulation))


def count_remaining_steps(position: Position, batching: Batching, epochs: float) -> int:
    """Return how many steps lie between this position and the end of the training's ``epochs``."""
    done = position.epoch * batching.steps_per_epoch + position.steps_in_epoch
    return max(math.ceil(epochs * batching.steps_per_epoch) - done, 0)


def count_epochs(position: Position, batching: Batching, remaining_steps: int) -> int:
    """Return the number of the first epoch that the remaining steps do not need."""
    if remaining_steps <= 0:
        return position.epoch
    return position.epoch + math.ceil((position.steps_in_epoch + remaining_steps) / batching.steps_per_epoch)
