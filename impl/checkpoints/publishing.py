"""Moves complete checkpoints to ``output_dir/checkpoint-STEP``, and keeps all else out of Trainer's uploads.

An upload follows no link to a folder, so ``start-N`` becomes a link into ``_starts``. A published checkpoint leaves
an alias there, with a hard link to each file, so that ``start-N/checkpoint-STEP`` can still be loaded and copied.
The alias has no marks, so no release counts it as a second checkpoint. Saving and resuming need none of these links.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from rallypoint.impl.checkpoints import files
from rallypoint.impl.checkpoints.folder import (
    ABANDONED,
    RECORDS,
    START,
    Owner,
    alias_record,
    is_alias,
    logger,
    read_checkpoints,
)
from rallypoint.impl.checkpoints.trainer_files import INCOMPLETE
from rallypoint.model.checkpoints import choice
from rallypoint.model.checkpoints.choice import Checkpoint, Status


def hide(start: Path) -> None:
    """Create the folder of a start as a link, unless it exists or the file system has no links."""
    if start.is_symlink() or not start.exists():
        (start.parent / RECORDS / start.name).mkdir(parents=True, exist_ok=True)
        files.sync(start.parent / RECORDS)
        with suppress(OSError):
            start.symlink_to(Path(RECORDS, start.name))
        start.mkdir(exist_ok=True)


def publish_earlier_starts(owner: Owner) -> None:
    """Publish what a kill or an earlier release has left unpublished, and hide the folders of all starts."""
    if not owner.is_latest():
        return
    remove_broken_aliases(owner)
    checkpoints = read_checkpoints(owner.folder)
    history, leftovers = choice.list_history(checkpoints), choice.choose_leftovers(checkpoints, owner.number)
    published = [each for each in history if START.fullmatch(Path(each.path).parent.name) and _publish(owner, each)]
    for checkpoint in checkpoints:
        if START.fullmatch(Path(checkpoint.path).parts[0]) and checkpoint not in history:
            with suppress(OSError):  # It then stays until the next save.
                if checkpoint in leftovers:
                    owner.delete(checkpoint)
                elif checkpoint.status is not Status.UNFINISHED:
                    owner.set_aside(Path(checkpoint.path), ABANDONED)
    for name in filter(START.fullmatch, files.list_names(owner.folder)):
        if not (owner.folder / name).is_symlink():
            files.remove_if_empty(owner.fenced(name))
            hide(owner.folder / name)
    for checkpoint in published:
        _leave_alias(owner, checkpoint)


def publish_own_start(owner: Owner) -> None:
    """Publish this start's complete checkpoints, unless it is stale."""
    try:
        history = choice.list_history(read_checkpoints(owner.folder), owner.number)
        if owner.is_latest():
            if owner.finish_rollbacks():
                remove_broken_aliases(owner)
            for checkpoint in history:
                if checkpoint.start == owner.number and _publish(owner, checkpoint):
                    _leave_alias(owner, checkpoint)
    except OSError as error:  # The save has succeeded, and can be resumed where it is.
        logger.warning("moving no checkpoints to %s: %s", owner.folder, error)


def _publish(owner: Owner, checkpoint: Checkpoint) -> bool:
    source, name = owner.fenced(checkpoint.path), Path(checkpoint.path).name
    target = owner.fenced(name)
    try:
        files.sync(source)  # Another rank may not have stored its mark yet.
        if os.path.lexists(target):
            (target / INCOMPLETE).unlink(missing_ok=True)
            if checkpoint.repetition or not files.is_marked(target):  # Callbacks may have put files there.
                files.copy_missing_data(target, source)
            owner.remove(Path(name))
            remove_broken_aliases(owner)  # They would lead to the new checkpoint of their step.
        owner.move(checkpoint.path, name)
    except OSError as error:
        logger.warning("%s stays where it is, and can be resumed there: %s", owner.folder / checkpoint.path, error)
        return False
    return True


def _leave_alias(owner: Owner, checkpoint: Checkpoint) -> None:
    start, name = Path(checkpoint.path).parts[-2:]
    if (owner.folder / start).is_symlink():
        with suppress(OSError):
            alias = owner.fenced(Path(RECORDS, start, name))
            files.create(alias_record(alias))
            shutil.copytree(
                owner.folder / name, alias, ignore=shutil.ignore_patterns("saved-by-*"), copy_function=_link
            )


def _link(source: str, alias: str) -> None:
    try:
        os.link(source, alias)
    except OSError:  # The file system may have only symbolic links.
        os.symlink(os.path.relpath(source, os.path.dirname(alias)), alias)


def remove_broken_aliases(owner: Owner) -> None:
    """Free the space of the published checkpoints and files that are gone."""
    with suppress(OSError):
        for start in filter(START.fullmatch, files.list_names(owner.folder / RECORDS)):
            for alias in filter(is_alias, files.list_checkpoints(owner.fenced(Path(RECORDS, start)))):
                if not (remaining := files.list_data(owner.folder / alias.name)):
                    files.erase(alias)
                    alias_record(alias).unlink()
                for name in set(files.list_data(alias)).difference(remaining):
                    (shutil.rmtree if (alias / name).is_dir() else os.unlink)(alias / name)
