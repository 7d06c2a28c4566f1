"""Takes a training back to a checkpoint that the user names."""

from __future__ import annotations

from pathlib import Path

from rallypoint.impl.training.checkpoints import files, marks
from rallypoint.impl.training.checkpoints.folder import (
    START,
    Record,
    is_only_edited,
    is_whole,
    logger,
    read_checkpoints,
    start_name,
)
from rallypoint.impl.training.checkpoints.owner import Owner
from rallypoint.impl.training.checkpoints.trainer_files import find_defect, read_best_step
from rallypoint.model.training.checkpoints import choice
from rallypoint.model.training.checkpoints.choice import Phase, Rollback


def roll_back(folder: Path, checkpoint: Path, step: int) -> None:
    """Abandon all that follows ``checkpoint``. If it is not part of the history, copy it and its best one in first."""
    if not folder.is_dir():
        raise ValueError(f"{folder} is not a folder: name the one into which the training saves")
    if checkpoint.resolve().is_relative_to(folder.resolve()) and not _has_training(folder):
        raise ValueError(f"{folder} is not the folder of a training: name the one into which the training saves")
    if folder.resolve() in checkpoint.resolve().parents and _has_same_files(checkpoint, folder / checkpoint.name):
        checkpoint = folder / checkpoint.name
    _require_complete(folder, checkpoint)
    if damage := marks.find_damage(checkpoint):
        logger.warning("going back to %s, although %s", checkpoint, damage)
    owner = Owner.take_over(folder)
    _require_complete(folder, checkpoint)  # A stale worker could delete it until now.
    for path in files.list_checkpoints(folder):  # Those of a plain Trainer are part of the history, too.
        if not find_defect(path, needs_optimizer=False):
            marks.mark_alone(path)
    history = {path.resolve() for path in _list_history(folder)}
    first_step = step + 1
    if checkpoint.resolve() not in history:
        sources, best_step = {step: checkpoint}, read_best_step(checkpoint)
        best = checkpoint.with_name(f"checkpoint-{best_step}")
        if best_step is not None and _is_complete(folder, best) and best.resolve() not in history:
            sources[best_step] = best
        first_step = min(sources)
        for _, source in sorted(sources.items()):
            copy = folder / start_name(owner.number) / source.name
            files.create(begun := Record.BEGUN.locate(folder, copy))
            files.copy_missing_data(source, copy)
            files.sync(copy.parent)
            marks.mark_alone(copy)
            begun.unlink()
    else:
        files.sync_data(checkpoint)
    owner.record(Rollback(owner.number, first_step, Phase.DECIDED))
    owner.finish_rollbacks()


def _has_same_files(alias: Path, published: Path) -> bool:
    names = [path.relative_to(alias) for path in files.walk(alias) if path.is_file()]
    return bool(names) and all(files.is_same(alias / name, published / name) for name in names)


def _list_history(folder: Path) -> list[Path]:
    """List the checkpoints that a start would resume from if they were the newest."""
    complete = choice.list_complete(read_checkpoints(folder))
    whole = [each for each in complete if is_whole(folder, each)]
    edited = [
        each
        for each in complete
        if (older := next((other for other in whole if other.step <= each.step), None))
        and older.step < each.step
        and is_only_edited(folder, each, older)
    ]
    return [folder / each.path for each in choice.list_history(whole + edited or complete)]


def _has_training(folder: Path) -> bool:
    has_saves = any(map(START.fullmatch, files.list_names(folder))) or files.list_checkpoints(folder)
    return bool(has_saves or read_checkpoints(folder)) and not START.fullmatch(folder.resolve().name)


def _is_complete(folder: Path, checkpoint: Path) -> bool:
    """A checkpoint of plain Trainer needs no marks. One that lies in a start does, as some rank may be missing."""
    is_in_start = START.fullmatch(checkpoint.parent.name) and folder.resolve() in checkpoint.resolve().parents
    if marks.is_marked(checkpoint):
        whole = next(filter(marks.is_whole, _list_history(folder)), None)
        return whole is None or marks.is_whole(checkpoint) or marks.is_only_edited(checkpoint, whole)
    return not (is_in_start or find_defect(checkpoint, needs_optimizer=False))


def _require_complete(folder: Path, checkpoint: Path) -> None:
    if not _is_complete(folder, checkpoint):
        complete = ", ".join(map(str, _list_history(folder)))
        problem = f"{checkpoint} is not a complete checkpoint. Name a copy of one, or one of: {complete or '-'}"
        if marks.is_marked(checkpoint) and (damage := marks.find_damage(checkpoint)):
            problem += f". Its {damage}. If that is on purpose, first run: {marks.describe_acceptance(checkpoint)}"
        raise ValueError(problem)
