"""Keeps checkpoints safe from saves that were cut short and from stale workers. It works under any launcher.

A checkpoint is saved into ``start-NUMBER/checkpoint-STEP``, in a folder that all nodes share. It is complete when every
rank has stored its part and marked it. The marks list the files, so a whole checkpoint is preferred to a damaged one.
Each start of the workers takes a new number, because a worker of an earlier round may still write. Trainer's
checkpoints are moved to ``checkpoint-STEP`` once they are complete.

Importing this module imports no framework, not even torch.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from rallypoint.impl.training.checkpoints import files, rollback
from rallypoint.impl.training.checkpoints.folder import find_newest, read_checkpoints
from rallypoint.impl.training.checkpoints.start import Start
from rallypoint.impl.training.trainer.saves import SafeTrainer

__all__ = ["find_checkpoint", "new_checkpoint", "newest_checkpoint", "prepare_trainer", "roll_back", "step_of"]

_starts: dict[Path, Start] = {}  # The keys are the resolved folders.


def find_checkpoint(folder: str | os.PathLike[str]) -> Path | None:
    """Begin a new start in ``folder``, and return the checkpoint to resume from, or None.

    Every rank must call this, after the process group is set up. All of them get the same checkpoint.

    Args:
        folder: The folder of the training, which all nodes share.

    Returns:
        The folder of the newest complete checkpoint, or None.

    Raises:
        ValueError: ``folder`` is a URL.
        RuntimeError: The process group is missing, this rank does not share ``folder`` with rank 0, or the training
            would start at step 0 beside a checkpoint that has lost its marks or is another program's.
    """
    return _register(Start.begin(files.as_path(folder)))


@contextmanager
def new_checkpoint(folder: str | os.PathLike[str], step: int, *, keep: int | None = 2) -> Iterator[Path]:
    """Yield the folder of a new checkpoint. Every rank must enter the block, and finish writing its part inside it.

    Args:
        folder: The folder of the training, which all nodes share.
        step: How many steps the saved state has been through.
        keep: What is older than so many complete checkpoints is deleted afterwards. None keeps them all.

    Yields:
        The folder to write into.

    Raises:
        ValueError: ``folder`` is a URL, or ``step`` or ``keep`` is not a whole number in its range.
        RuntimeError: ``find_checkpoint`` was not called, rank 0 has written nothing, or a later start has deleted
            the unfinished save.
        OSError: The files could not be stored.
    """
    path = files.as_path(folder)
    if not files.CHECKPOINT.fullmatch(f"checkpoint-{step}"):
        raise ValueError(f"step={step!r}: it must be a whole number from 0 on")
    if keep is not None and (not isinstance(keep, int) or keep < 1):
        raise ValueError(f"keep={keep!r}: it must be a whole number from 1 on, or None")
    if path.resolve() not in _starts:
        raise RuntimeError(f"call find_checkpoint({str(path)!r}) on every rank before the first save")
    start, step = replace(_starts[path.resolve()], folder=path), int(step)
    if not any(start.saves) and 0 < step < (start.resumed_step or 0):  # The script has loaded an earlier checkpoint.
        start.propose_rollback(step, is_inferred=True)
    start.tidy(step, keep, is_saved=False)  # Failed attempts may take up the space that this one needs.
    checkpoint = start.name_checkpoint(step)
    with start.writing(checkpoint):
        yield checkpoint
    start.tidy(step, keep, is_saved=True)


def newest_checkpoint(folder: str | os.PathLike[str]) -> Path | None:
    """Return the checkpoint that the training in ``folder`` would resume from, or None.

    This changes nothing, so an evaluation may call it beside the training.

    Args:
        folder: The folder of the training, which all nodes share.

    Returns:
        The folder of the newest complete checkpoint, or None.

    Raises:
        ValueError: ``folder`` is a URL.
    """
    path = files.as_path(folder)
    newest = find_newest(path, read_checkpoints(path))
    return path / newest.path if newest else None


def step_of(checkpoint: str | os.PathLike[str]) -> int:
    """Return the step at which this checkpoint was saved.

    Args:
        checkpoint: The folder of a checkpoint.

    Returns:
        The step in its name.

    Raises:
        ValueError: It is not named ``checkpoint-STEP``.
    """
    if (step := files.parse_step(checkpoint)) is None:
        raise ValueError(f"{checkpoint} is not a checkpoint, whose folder is named checkpoint-STEP")
    return step


def roll_back(folder: str | os.PathLike[str], checkpoint: str | os.PathLike[str]) -> None:
    """Let the training in ``folder`` go on from ``checkpoint``, which is one of its own or a copy from elsewhere.

    Call this once, while the job is stopped. The later checkpoints move to ``_abandoned`` in ``folder``.

    Args:
        folder: The folder of the training, which all nodes share.
        checkpoint: The folder of a complete checkpoint.

    Raises:
        ValueError: ``folder`` is missing or not a training's, or ``checkpoint`` is not a complete checkpoint.
    """
    rollback.roll_back(files.as_path(folder), files.as_path(checkpoint), step_of(checkpoint))


def prepare_trainer(trainer: Any) -> str | None:
    """Let a Trainer of Hugging Face save safely into its ``output_dir``, and return its ``resume_from_checkpoint``.

    Every rank must call this. The Trainer then also keeps its position in the data if the job changes its size.

    Args:
        trainer: The Trainer, before its call of ``train``.

    Returns:
        The folder of the newest complete checkpoint, or None.

    Raises:
        TypeError: ``trainer`` is not a Trainer of a supported version.
        ValueError: ``output_dir`` is a URL.
        RuntimeError: The ranks do not share ``output_dir``, or it has only broken checkpoints.
    """
    checkpoint = _register(SafeTrainer(trainer).start)
    return str(checkpoint) if checkpoint else None


def _register(start: Start) -> Path | None:
    _starts[start.folder.resolve()] = start
    if start.resumed and start.group.rank == 0:
        print(f"resuming from {start.resumed}", flush=True)
    return start.resumed
