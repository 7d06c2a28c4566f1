"""Keeps checkpoints safe from saves that were cut short and from stale workers. Copy this file together with a recipe.

A checkpoint is a folder ``start-NUMBER/checkpoint-STEP`` that all nodes share. It is complete when every rank has
marked it. Each start of the workers takes a new number, because a worker of an earlier round may still write.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

import torch.distributed as dist

RANK, WORLD_SIZE = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "0"))
KEPT_CHECKPOINTS = 2


def step_of(checkpoint: Path) -> int:
    return int(checkpoint.name.removeprefix("checkpoint-"))


def is_complete(checkpoint: Path) -> bool:
    sizes = [int(mark.name.rpartition("-")[2]) for mark in checkpoint.glob("saved-by-*")]
    return set(sizes) == {len(sizes)}


def list_checkpoints(folder: Path) -> list[Path]:
    """Sort by step and then by start, newest first. Complete checkpoints directly in ``folder`` count, too."""
    found = [*folder.glob("start-*/checkpoint-*"), *filter(is_complete, folder.glob("checkpoint-*"))]
    return sorted(found, key=lambda checkpoint: (step_of(checkpoint), checkpoint), reverse=True)


def newest_checkpoint(folder: Path) -> Path | None:
    """Return the newest complete checkpoint. This changes nothing, so an evaluation may call it beside the training."""
    return next(filter(is_complete, list_checkpoints(folder)), None)


def last_start(folder: Path) -> int:
    return max((int(start.name.removeprefix("start-")) for start in folder.glob("start-" + 6 * "[0-9]")), default=0)


def decide_on_rank_0(decide: Callable):
    decision = [decide() if RANK == 0 else None]
    if WORLD_SIZE > 1:
        dist.broadcast_object_list(decision)
    return decision[0]


@cache
def register_start(folder: Path) -> int:
    """Take the next free number, once per process. Round numbers and ports would repeat in a new launch."""

    def take_number():
        number = last_start(folder)
        while True:
            number += 1
            with suppress(FileExistsError):
                (folder / f"start-{number:06d}").mkdir()
                return number

    if not WORLD_SIZE:
        raise RuntimeError("WORLD_SIZE is not set: start the training with torchrun, or call only newest_checkpoint")
    folder.mkdir(parents=True, exist_ok=True)
    return decide_on_rank_0(take_number)


def find_checkpoint(folder: Path) -> Path | None:
    """Return the checkpoint to resume from. Call this once on every rank, after the process group is set up."""
    register_start(folder)  # This comes first, because it stops earlier starts from deleting.

    def choose():  # The path is relative, because the nodes may mount the folder in different places.
        return (path := newest_checkpoint(folder)) and path.relative_to(folder)

    newest = decide_on_rank_0(choose)
    if newest and RANK == 0:
        print(f"resuming from {folder / newest}", flush=True)
    return folder / newest if newest else None


@contextmanager
def new_checkpoint(folder: Path, step: int) -> Iterator[Path]:
    """Every rank writes its part in this block, into the folder that it gets. Then old checkpoints are deleted."""
    start, mark = register_start(folder), f"saved-by-{RANK}-of-{WORLD_SIZE}"
    checkpoint = folder / f"start-{start:06d}" / f"checkpoint-{step}"
    while (checkpoint / mark).exists():  # A later start may be loading the first save of this step.
        checkpoint = folder / f"{checkpoint.parent.name}-again" / checkpoint.name
    checkpoint.mkdir(parents=True, exist_ok=True)
    yield checkpoint
    if RANK == 0 and all(file.match("saved-by-*") for file in checkpoint.iterdir()):
        raise RuntimeError(f"rank 0 has written nothing into {checkpoint}")
    (checkpoint / mark).touch()
    if RANK == 0:
        delete_old_checkpoints(folder, start, step)


def delete_old_checkpoints(folder: Path, start: int, step: int) -> None:
    checkpoints = [checkpoint for checkpoint in list_checkpoints(folder) if step_of(checkpoint) <= step]
    kept = list(filter(is_complete, checkpoints))[:KEPT_CHECKPOINTS]
    # Look for a later start only now. One that begins after this check finds what is kept, and needs nothing older.
    if last_start(folder) != start:
        print(f"deleting no checkpoints, because {folder} has a later start than {start}", flush=True)
    elif len(kept) == KEPT_CHECKPOINTS:
        for old in checkpoints[checkpoints.index(kept[-1]) + 1 :]:
            shutil.rmtree(old, ignore_errors=True)  # A stale worker may be writing or deleting there.
