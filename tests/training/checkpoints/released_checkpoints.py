"""Keeps checkpoints safe from saves that were cut short and from stale workers. It works under any launcher.

A checkpoint is a folder ``start-NUMBER/checkpoint-STEP`` that all nodes share. It is complete when every rank has
marked it. Each start of the workers takes a new number, because a worker of an earlier round may still write.

Importing this module imports no framework, not even torch.
"""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

__all__ = ["find_checkpoint", "new_checkpoint", "newest_checkpoint", "prepare_trainer", "step_of"]

_logger = logging.getLogger(__name__)
_CHECKPOINT = re.compile("checkpoint-([0-9]+)")
_START = re.compile("start-[0-9]{6,}(-again)*")
_MARK = re.compile("saved-by-[0-9]+-of-([0-9]+)")
_SAVES_BEFORE_WARNING = 3


class _Start(NamedTuple):
    """This process's part in one start of the workers."""

    number: int
    rank: int
    world_size: int

    @property
    def name(self) -> str:
        return f"start-{self.number:06d}"


_starts: dict[Path, _Start] = {}  # The keys are the resolved folders.
_entered: set[Path] = set()  # The checkpoints that this process has begun and not marked.


def find_checkpoint(folder: str | os.PathLike[str]) -> Path | None:
    """Begin a new start in ``folder``, and return the checkpoint to resume from, or None.

    Every rank must call this, after the process group is set up. All of them get the same checkpoint.
    """
    folder = Path(folder)
    rank, world_size = _find_rank()
    decision: list[Any] = [None, None]
    if rank == 0:
        number = _take_number(folder)  # This comes first, because it stops earlier starts from deleting.
        newest = newest_checkpoint(folder)
        decision = [number, newest and newest.relative_to(folder)]  # Nodes may mount the folder in different places.
        _tell_choice(folder, newest)
    if world_size > 1:
        sys.modules["torch.distributed"].broadcast_object_list(decision)
    number, chosen = decision
    _starts[folder.resolve()] = _Start(number, rank, world_size)
    return folder / chosen if chosen else None


@contextmanager
def new_checkpoint(folder: str | os.PathLike[str], step: int, *, keep: int | None = 2) -> Iterator[Path]:
    """Yield the folder of a new checkpoint. Every rank must enter the block, and finish writing its part inside it.

    Afterwards, what is older than the newest ``keep`` complete checkpoints is deleted. None keeps everything.
    """
    with _saving(Path(folder), step, keep, lambda _: None) as checkpoint:
        yield checkpoint


def newest_checkpoint(folder: str | os.PathLike[str]) -> Path | None:
    """Return the newest complete checkpoint. This changes nothing, so an evaluation may call it beside the training."""
    return next(filter(_is_complete, _list_checkpoints(Path(folder))), None)


def step_of(checkpoint: str | os.PathLike[str]) -> int:
    """Return the step at which this checkpoint was saved."""
    if not (found := _CHECKPOINT.fullmatch(Path(checkpoint).name)):
        raise ValueError(f"{checkpoint} is not a checkpoint, whose folder is named checkpoint-STEP")
    return int(found[1])


def prepare_trainer(trainer: Any) -> str | None:
    """Let a Trainer of Hugging Face save safely into its ``output_dir``, and return its ``resume_from_checkpoint``.

    Every rank must call this. It keeps ``save_total_limit`` complete checkpoints, and the best one.
    """
    # Callbacks do not suffice: none is called before a save, and on_save misses the saves of enable_jit_checkpoint.
    if not callable(save := getattr(type(trainer), "_save_checkpoint", None)):
        raise TypeError(
            f"{type(trainer).__name__} has no method _save_checkpoint: pass a transformers.Trainer, "
            "of a version that rallypoint's manual names"
        )
    folder = Path(trainer.args.output_dir)

    def save_safely(*args: Any, **kwargs: Any) -> None:
        settings = trainer.args
        output_dir, limit = settings.output_dir, settings.save_total_limit
        keep = limit if limit and limit > 0 else None
        with _saving(folder, trainer.state.global_step, keep, _read_best_checkpoint) as checkpoint:
            # Trainer appends checkpoint-STEP itself. Its own limit would count a save that other ranks have not ended.
            settings.output_dir, settings.save_total_limit = str(checkpoint.parent), None
            try:
                save(trainer, *args, **kwargs)
            finally:
                settings.output_dir, settings.save_total_limit = output_dir, limit

    trainer._save_checkpoint = save_safely
    checkpoint = find_checkpoint(folder)
    return str(checkpoint) if checkpoint else None


def _read_best_checkpoint(checkpoint: Path) -> Path | None:
    """Return the checkpoint that ``load_best_model_at_end`` needs if a Trainer resumes from this one."""
    with suppress(FileNotFoundError):
        if best := json.loads((checkpoint / "trainer_state.json").read_bytes()).get("best_model_checkpoint"):
            return Path(best)
    return None


def _find_rank() -> tuple[int, int]:
    """Return this process's rank and the world size. A process group exists only if the script has imported torch."""
    dist = sys.modules.get("torch.distributed")
    if dist is not None and dist.is_available() and dist.is_initialized():
        return dist.get_rank(), dist.get_world_size()
    if os.environ.get("WORLD_SIZE", "1") != "1":
        raise RuntimeError("the ranks must agree on a checkpoint, so call torch.distributed.init_process_group first")
    return 0, 1


def _last_number(folder: Path) -> int:
    return max((int(start.name.removeprefix("start-")) for start in folder.glob("start-" + 6 * "[0-9]")), default=0)


def _take_number(folder: Path) -> int:
    """Round numbers and ports would not do, because they repeat in a new launch."""
    folder.mkdir(parents=True, exist_ok=True)
    number = _last_number(folder)
    while True:
        number += 1
        with suppress(FileExistsError):
            (folder / f"start-{number:06d}").mkdir()
            return number


def _tell_choice(folder: Path, newest: Path | None) -> None:
    if newest:
        print(f"resuming from {newest}", flush=True)
    elif unmarked := _newest_first(folder.glob("checkpoint-*")):
        _logger.warning(
            "not resuming from %s, because nothing says that it is complete. If it is, create the file "
            "saved-by-0-of-1 in it, and start again",
            unmarked[0],
        )


def _is_complete(checkpoint: Path) -> bool:
    try:
        sizes = [int(mark[1]) for name in os.listdir(checkpoint) if (mark := _MARK.fullmatch(name))]
    except (FileNotFoundError, NotADirectoryError):  # Any other error must not pass for a missing checkpoint.
        return False
    return set(sizes) == {len(sizes)}


def _newest_first(paths: Iterable[Path]) -> list[Path]:
    """Sort by step, and then by start."""
    checkpoints = (path for path in paths if _CHECKPOINT.fullmatch(path.name))
    return sorted(checkpoints, key=lambda checkpoint: (step_of(checkpoint), checkpoint), reverse=True)


def _list_checkpoints(folder: Path) -> list[Path]:
    """What lies directly in ``folder`` counts only if it is complete, because another program may have written it."""
    found = [path for start in _list_folder(folder, "start-") for path in _list_folder(start, "checkpoint-")]
    return _newest_first([*found, *filter(_is_complete, _list_folder(folder, "checkpoint-"))])


def _list_folder(folder: Path, prefix: str) -> list[Path]:
    """Unlike ``glob``, this does not take a folder that cannot be read for an empty one."""
    try:
        return [folder / name for name in os.listdir(folder) if name.startswith(prefix)]
    except (FileNotFoundError, NotADirectoryError):
        return []


@contextmanager
def _saving(folder: Path, step: int, keep: int | None, needed_by: Callable[[Path], Path | None]) -> Iterator[Path]:
    """``needed_by`` names an older checkpoint that must stay for as long as the given one does."""
    if not _CHECKPOINT.fullmatch(name := f"checkpoint-{step}"):
        raise ValueError(f"step={step!r}: it must be a whole number from 0 on")
    if keep is not None and (not isinstance(keep, int) or keep < 1):
        raise ValueError(f"keep={keep!r}: it must be a whole number from 1 on, or None")
    if (start := _starts.get(folder.resolve())) is None:
        raise RuntimeError(f"call find_checkpoint({str(folder)!r}) on every rank before the first save")
    checkpoint, mark = folder / start.name / name, f"saved-by-{start.rank}-of-{start.world_size}"
    # A later start may be loading the first save of this step. If a signal has interrupted it, it may still write.
    while (checkpoint / mark).exists() or checkpoint.resolve() in _entered:
        checkpoint = folder / f"{checkpoint.parent.name}-again" / name
    checkpoint.mkdir(parents=True, exist_ok=True)
    _entered.add(resolved := checkpoint.resolve())
    yield checkpoint
    if start.rank == 0 and all(map(_MARK.fullmatch, os.listdir(checkpoint))):
        raise RuntimeError(f"rank 0 has written nothing into {checkpoint}")
    (checkpoint / mark).touch()
    _entered.discard(resolved)
    if start.rank == 0:
        try:
            _warn_if_none_completes(folder / start.name)
            if keep is not None:
                _delete_old_checkpoints(checkpoint, start, keep, needed_by)
        except (OSError, ValueError) as error:  # The save has succeeded, so this need not end the training.
            _logger.warning("deleting no checkpoints in %s: %s", folder, error)


def _warn_if_none_completes(start: Path) -> None:
    saves = _list_folder(start, "checkpoint-")
    if len(saves) >= _SAVES_BEFORE_WARNING and not any(map(_is_complete, saves)):
        _logger.warning(
            "no checkpoint in %s is complete, so none can be resumed. All nodes must share this folder, "
            "and every rank must enter new_checkpoint",
            start,
        )


def _delete_old_checkpoints(saved: Path, start: _Start, keep: int, needed_by: Callable[[Path], Path | None]) -> None:
    folder = saved.parent.parent
    checkpoints = [checkpoint for checkpoint in _list_checkpoints(folder) if step_of(checkpoint) <= step_of(saved)]
    kept = list(filter(_is_complete, checkpoints))[:keep]
    # Look for a later start only now. One that begins after this check finds what is kept, and needs nothing older.
    if _last_number(folder) != start.number:
        _logger.warning("deleting no checkpoints, because %s has a later start than %d", folder, start.number)
    elif len(kept) == keep:
        needed = {path.parts[-2:] for path in map(needed_by, [saved, *kept]) if path}
        for old in checkpoints[checkpoints.index(kept[-1]) + 1 :]:
            is_own = old.parent == folder or _START.fullmatch(old.parent.name)  # It may be in a user's copy of a start.
            if is_own and old.parts[-2:] not in needed:
                _delete(old)


def _delete(checkpoint: Path) -> None:
    """The marks go first, so that a half-deleted checkpoint does not look complete."""
    if checkpoint.is_symlink():  # Its target may belong to another training.
        checkpoint.unlink(missing_ok=True)
        return
    for mark in _list_folder(checkpoint, "saved-by-"):
        mark.unlink(missing_ok=True)
    shutil.rmtree(checkpoint, ignore_errors=True)  # A stale worker may be writing or deleting there.
