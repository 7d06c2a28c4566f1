"""Moves Trainer's complete checkpoints to ``output_dir/checkpoint-STEP``.

A published checkpoint leaves an alias at ``start-N/checkpoint-STEP``, with a hard link to each file and each mark.
So programs can still load, copy and remove that path. Saving and resuming need no alias.

Beside Trainer's files, a checkpoint has ``batching.json`` and the marks. It replaces an earlier save of its step, and a
broken one moves to ``_superseded``. If the user removes ``checkpoint-STEP``, the next save removes its alias. In a
folder that was copied, or whose permissions were changed, the alias counts as a checkpoint instead.

On a mounted bucket, a rename copies the files one by one. Each checkpoint is renamed once, and if the job dies
meanwhile, the next start finishes the move. On a file system that cannot rename a folder, the checkpoints stay in
``start-N``, with a warning.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from rallypoint.impl.training.checkpoints import files, marks
from rallypoint.impl.training.checkpoints.folder import SUPERSEDED, Record, identify, logger, read_checkpoints, scan
from rallypoint.impl.training.checkpoints.owner import Owner
from rallypoint.impl.training.checkpoints.trainer_files import INCOMPLETE
from rallypoint.model.training.checkpoints import choice
from rallypoint.model.training.checkpoints.choice import Checkpoint


def publish(owner: Owner, starts: set[int], unusable_steps: set[int]) -> None:
    """Publish the complete checkpoints of these starts, unless the owner is stale.

    The places of ``unusable_steps`` hold what may be a checkpoint, and is not whole. A published step leaves that set.
    """
    try:
        if not owner.is_latest():
            return
        owner.finish_rollbacks()
        checkpoints = read_checkpoints(owner.folder)
    except OSError as error:  # The save has succeeded, and can be resumed where it is.
        logger.warning("moving no checkpoints to %s: %s", owner.folder, error)
        return
    for each in choice.list_history(checkpoints, owner.number):
        path = Path(each.path)
        try:
            if each.start in starts and not each.is_users_copy and not marks.find_damage(owner.folder / path):
                _clear_place(owner, each, is_unusable=each.step in unusable_steps)
                unusable_steps.discard(each.step)
                owner.move(path, Path(path.name))
                _leave_alias(owner, path)
        except OSError as error:
            logger.warning("%s stays where it is, and can be resumed there: %s", owner.folder / path, error)


def _clear_place(owner: Owner, checkpoint: Checkpoint, *, is_unusable: bool) -> None:
    source, name = owner.fenced(checkpoint.path), Path(checkpoint.path).name
    files.sync(source)  # Another rank may not have stored its mark yet.
    Record.LINKED.locate(owner.fenced("."), source).unlink(missing_ok=True)
    if not os.path.lexists(target := owner.fenced(name)):
        return
    if is_unusable:
        owner.set_aside(Path(name), SUPERSEDED)
        return
    if checkpoint.repetition or not marks.is_marked(target):  # Callbacks may have put files there.
        files.copy_missing_data(target, source)
        (source / INCOMPLETE).unlink(missing_ok=True)
    aliases = _find_aliases(owner, name)
    marks.erase(target)  # Trainer, too, replaces an earlier save of the same step.
    for alias in aliases:
        with suppress(PermissionError):
            owner.delete(alias)


def _leave_alias(owner: Owner, path: Path) -> None:
    """Link the data first and the marks last. Until then, the alias is an unfinished save."""
    folder, published, alias = owner.fenced("."), owner.fenced(path.name), owner.fenced(path)
    with suppress(OSError):
        files.create(begun := Record.BEGUN.locate(folder, path))
        try:
            # Only the source is fenced, because copytree would create a stale owner's folder again.
            shutil.copytree(published, owner.folder / path, True, shutil.ignore_patterns("saved-by-*-of-*"), os.link)
            files.sync(*filter(Path.is_dir, files.walk(alias)), alias)
            for name in marks.list_marks(published):
                os.link(published / name, alias / name)
        except OSError:  # The file system may have no hard links.
            shutil.rmtree(alias)
        else:
            files.sync(alias, alias.parent)
            files.create(Record.LINKED.locate(folder, path), identify(alias))
        begun.unlink()


def accept_changes(owner: Owner, checkpoint: Path) -> None:
    """Renew the file list and the alias of a checkpoint from which the training has removed something on purpose."""
    marks.renew_file_list(owner.fenced(checkpoint.relative_to(owner.folder)))
    for alias in _find_aliases(owner, checkpoint.name):
        owner.delete(alias)
        _leave_alias(owner, Path(alias.path))


def _find_aliases(owner: Owner, name: str) -> list[Checkpoint]:
    aliases = (each for each in scan(owner.folder) if each.is_alias and not each.is_users_copy)
    return [each for each in aliases if Path(each.path).name == name]
