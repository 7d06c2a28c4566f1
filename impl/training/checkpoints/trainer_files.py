"""Reads the files that Trainer writes, and adopts the checkpoints that it has written on its own."""

from __future__ import annotations

import json
import os
import re
import zipfile
from pathlib import Path
from typing import Any

from rallypoint.impl.training.checkpoints import files, marks
from rallypoint.impl.training.checkpoints.folder import SUPERSEDED, describe_refusal, read_checkpoints
from rallypoint.impl.training.checkpoints.owner import Owner
from rallypoint.model.training.checkpoints import choice
from rallypoint.model.training.checkpoints.choice import PUBLISHED, Status

STATE = "trainer_state.json"
INCOMPLETE = "checkpoint-is-incomplete.txt"  # Trainer has this file during a save of enable_jit_checkpoint.
_WEIGHTS = re.compile(r".*\.safetensors|(pytorch|adapter)_model.*|global_step[0-9]+")
_OPTIMIZER = re.compile(r".*optimizer.*|global_step[0-9]+")
_ARCHIVE = re.compile(r"(optimizer|scheduler|scaler|rng_state|pytorch_model|adapter_model).*\.(pt|pth|bin)")


def read_json(file: Path) -> dict[str, Any]:
    """Return the content of this file, which is empty if the file is missing."""
    try:
        return dict(json.loads(file.read_bytes()))
    except FileNotFoundError:
        return {}
    except (TypeError, ValueError) as error:
        raise ValueError(f"{file} is damaged ({error}). Resume from another checkpoint") from None


def read_best_step(checkpoint: Path) -> int | None:
    """Return the step that ``load_best_model_at_end`` needs. Unlike its path, the step survives a move."""
    state = read_json(checkpoint / STATE)
    best = state.get("best_model_checkpoint")
    return files.parse_step(best) if best else state.get("best_global_step")


def find_defect(checkpoint: Path, *, needs_optimizer: bool) -> str | None:
    """Say why a checkpoint without marks is not whole. Trainer writes its state last, but syncs nothing."""
    names = files.list_names(checkpoint)
    if INCOMPLETE in names or STATE not in names or any(map(files.MARK.fullmatch, names)):
        return "its save has not ended"
    if not any(map(_WEIGHTS.fullmatch, names)):
        return "it has no weights"
    if needs_optimizer and not any(map(_OPTIMIZER.fullmatch, names)):
        return "it has no state of the optimizer"
    if "optimizer.pt" in names and "scheduler.pt" not in names:
        return "scheduler.pt is missing"
    return next((f"{name} is cut short" for name in names if not _is_whole(checkpoint / name)), None)


def _is_whole(file: Path) -> bool:
    try:
        if file.name == STATE:
            return "global_step" in read_json(file)
        if file.name.endswith(".index.json"):
            return all(file.with_name(shard).exists() for shard in set(read_json(file).get("weight_map", {}).values()))
        if file.suffix == ".safetensors":
            size = file.stat().st_size
            with file.open("rb") as stream:
                header_size = int.from_bytes(stream.read(8), "little")
                header = json.loads(stream.read(header_size if header_size < size else 0))
            ends = [tensor["data_offsets"][1] for name, tensor in header.items() if name != "__metadata__"]
            return bool(size >= 8 + header_size + max(ends, default=0))
    except (ValueError, FileNotFoundError):  # The file may be a link without a target.
        return False
    return not _ARCHIVE.fullmatch(file.name) or zipfile.is_zipfile(file)


def adopt_checkpoints(owner: Owner, *, needs_optimizer: bool) -> dict[int, str]:
    """Mark the whole checkpoints of a plain Trainer, and return the defect of each broken step in ``output_dir``.

    Raise an error if there are broken ones, and none that was completed.
    """
    _set_aside_ignored(owner, needs_optimizer=needs_optimizer)
    defects: dict[int, str] = {}
    for path in _list_readable(owner.folder):
        if defect := _adopt(path, needs_optimizer=needs_optimizer):
            defects[files.parse_step(path) or 0] = defect
    if defects and not choice.list_complete(read_checkpoints(owner.folder)):
        path = owner.folder / f"checkpoint-{max(defects)}"
        raise RuntimeError(describe_refusal(path, defects[max(defects)]))
    return defects


def _list_readable(folder: Path) -> list[Path]:
    return [path for path in files.list_checkpoints(folder) if os.access(path, os.R_OK, effective_ids=True)]


def _adopt(checkpoint: Path, *, needs_optimizer: bool) -> str | None:
    """Mark this folder if it is a whole checkpoint. Return the defect if it is a broken one."""
    if (status := marks.read_status(checkpoint)) is not Status.UNKNOWN:
        if status is Status.DAMAGED:
            return "the marks of some ranks are missing"
        return marks.find_damage(checkpoint) if status is Status.COMPLETE else None
    names = files.list_names(checkpoint)
    if not any(name == STATE or _WEIGHTS.fullmatch(name) or _ARCHIVE.fullmatch(name) for name in names):
        return None  # A callback may have created it.
    if defect := find_defect(checkpoint, needs_optimizer=needs_optimizer):
        return defect
    try:
        marks.mark_alone(checkpoint)
    except PermissionError:
        return "it is write-protected or another user's, so that it cannot be marked as complete"
    return None


def _set_aside_ignored(owner: Owner, *, needs_optimizer: bool) -> None:
    """Keep plain Trainer's checkpoints from replacing those of a start that has ignored them."""
    history = choice.list_history(read_checkpoints(owner.folder))
    if not history or (newest := history[0]).start == PUBLISHED:
        return
    paths = {files.parse_step(it) or 0: it for it in _list_readable(owner.folder) if not marks.list_marks(it)}
    older = {step for step, path in paths.items() if _is_older(path, owner.folder / newest.path)}
    whole = {step for step, path in paths.items() if not find_defect(path, needs_optimizer=needs_optimizer)}
    for step in sorted(choice.choose_superseded_steps(history, whole=whole, older=older)):
        owner.set_aside(Path(paths[step].name), SUPERSEDED)


def _is_older(checkpoint: Path, other: Path) -> bool:
    first, second = checkpoint / STATE, other / STATE
    return first.exists() and second.exists() and first.stat().st_mtime < second.stat().st_mtime
