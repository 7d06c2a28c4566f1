"""Tells complete checkpoints from those whose save was cut short. Copy this file together with a recipe.

A checkpoint is a folder ``checkpoint-STEP`` that all nodes share. It is complete when every rank has marked it.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
KEPT_CHECKPOINTS = 2


def step_of(checkpoint: Path) -> int:
    return int(checkpoint.name.removeprefix("checkpoint-"))


def is_complete(checkpoint: Path) -> bool:
    sizes = [int(mark.name.rpartition("-")[2]) for mark in checkpoint.glob("saved-by-*")]
    return set(sizes) == {len(sizes)}


def find_checkpoint(folder: Path) -> Path | None:
    """Return the newest complete checkpoint. Call this once on every rank, before the training starts."""
    for checkpoint in sorted(folder.glob("checkpoint-*"), key=step_of, reverse=True):
        if is_complete(checkpoint):
            if RANK == 0:
                print(f"resuming from {checkpoint}", flush=True)
            return checkpoint
        if RANK == 0:  # This step will be saved again, and the old marks must not count then.
            for mark in checkpoint.glob("saved-by-*"):
                mark.unlink()
    return None


@contextmanager
def new_checkpoint(folder: Path, step: int) -> Iterator[Path]:
    """Every rank writes its part in this block. Afterwards, old checkpoints are deleted."""
    checkpoint = folder / f"checkpoint-{step}"
    checkpoint.mkdir(parents=True, exist_ok=True)
    mark = checkpoint / f"saved-by-{RANK}-of-{WORLD_SIZE}"
    mark.unlink(missing_ok=True)
    yield checkpoint
    mark.touch()
    if RANK == 0:
        for old in sorted(filter(is_complete, folder.glob("checkpoint-*")), key=step_of)[:-KEPT_CHECKPOINTS]:
            shutil.rmtree(old)
