"""Writes and checks the marks that lie in a checkpoint.

    saved-by-RANK-of-SIZE     This rank has stored its part. A checkpoint is complete when all ranks have this mark.
    failed-by-RANK-of-SIZE    This rank's save has raised an error. A deletion begins with failed-by-0-of-1, too.

A mark begins with a line of text, because some copies drop empty files. When all ranks have marked, one of them adds
the *file list* to its mark: a line of JSON with the name and the size of each file. Earlier releases read only the
names of the marks, and write them empty. A checkpoint without a file list cannot be checked, and counts as it is.
"""

from __future__ import annotations

import errno
import json
import os
import re
import shlex
import shutil
import stat
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from rallypoint.impl.checkpoints import files
from rallypoint.model.checkpoints.choice import Status

SOLE_MARK, _SOLE_FAILURE = "saved-by-0-of-1", "failed-by-0-of-1"
_FIRST_LINE = "This rank has stored its part of the checkpoint.\n"
_OPEN_BUT_DELETED = (".nfs", ".fuse_hidden")  # Files with these names vanish when they are closed.


def list_marks(checkpoint: Path, outcome: str = "") -> list[str]:
    """List the marks that this user can see. An unreadable checkpoint has none, so it is never deleted."""
    with suppress(PermissionError):
        return [name for name in filter(files.MARK.fullmatch, files.list_names(checkpoint)) if name.startswith(outcome)]
    return []


def _cover_all_ranks(marks: list[str]) -> bool:
    return {int(name.rpartition("-")[2]) for name in marks} == {len(marks)}


def read_status(checkpoint: Path) -> Status:
    """Return what the names of the marks say. Only ``find_damage`` looks at the data."""
    marks = list_marks(checkpoint)
    saved = [name for name in marks if name.startswith("saved")]
    if saved == marks:
        return Status.COMPLETE if _cover_all_ranks(saved) else Status.DAMAGED if saved else Status.UNKNOWN
    if _cover_all_ranks(saved) and _read_file_list(checkpoint) and not find_damage(checkpoint):
        return Status.COMPLETE  # Its deletion has removed nothing, or a copy has restored it.
    return Status.FAILED if _SOLE_FAILURE in marks or _cover_all_ranks(marks) else Status.UNFINISHED


def is_marked(checkpoint: Path) -> bool:
    return read_status(checkpoint) is Status.COMPLETE


def is_whole(checkpoint: Path) -> bool:
    return is_marked(checkpoint) and not find_damage(checkpoint)


def find_damage(checkpoint: Path) -> str | None:
    """Name a listed file that is missing or too short. A JSON file that still parses was edited, and not cut."""
    for name, size in _read_file_list(checkpoint).items():
        try:
            if (found := (checkpoint / name).stat().st_size) < size and not _is_whole_json(checkpoint / name):
                return f"{name} has only {found} of {size} bytes"
        except (FileNotFoundError, NotADirectoryError):
            return f"{name} is missing"
        except PermissionError:  # It may be a part that only another user loads.
            continue
    return None


def _is_whole_json(file: Path) -> bool:
    with suppress(ValueError, OSError):
        return file.suffix == ".json" and isinstance(json.loads(file.read_bytes()), dict | list)
    return False


def describe_acceptance(checkpoint: Path) -> str:
    """Return the shell command with which a user declares a checkpoint complete."""
    return f"(cd {shlex.quote(str(checkpoint))} && rm -f saved-by-* failed-by-* && echo accepted > {SOLE_MARK})"


def _read_file_list(checkpoint: Path) -> dict[str, int]:
    return next(filter(None, (_parse_file_list(checkpoint / name) for name in list_marks(checkpoint, "saved"))), {})


def _parse_file_list(mark: Path) -> dict[str, int]:
    """Skip each line that is not an entry. A crash may have cut the list short, or a user may have written the mark."""
    sizes: dict[str, int] = {}
    with suppress(FileNotFoundError, IsADirectoryError, PermissionError):
        for line in mark.read_bytes().splitlines():
            with suppress(ValueError, TypeError, KeyError):
                entry = json.loads(line)
                sizes[str(entry["file"])] = int(entry["bytes"])
    return sizes


def list_stored_files(checkpoint: Path, usual_names: Collection[str] = ()) -> str:
    """Store all files of a checkpoint whose ranks have finished, and return its file list.

    A rank that has finished early may have added a file that it will rename or remove. Only the name tells that from
    the part of a slow rank. So if there are ``usual_names``, the list leaves out all others.
    """
    lines = []
    for path in files.walk(checkpoint):
        files.sync(path)  # Opening a file also lets NFS renew the size that it has cached.
        with suppress(FileNotFoundError):
            status = path.lstat()
            has_data = stat.S_ISREG(status.st_mode) and status.st_size and not path.name.startswith(_OPEN_BUT_DELETED)
            if has_data and (not usual_names or _name_without_numbers(path, checkpoint) in usual_names):
                lines.append(json.dumps({"file": str(path.relative_to(checkpoint)), "bytes": status.st_size}) + "\n")
    files.sync(checkpoint)
    return "".join(lines)


def list_usual_names(checkpoint: Path) -> set[str]:
    return {_name_without_numbers(path, checkpoint) for path in files.walk(checkpoint)}


def _name_without_numbers(path: Path, checkpoint: Path) -> str:
    return re.sub("[0-9]+", "", str(path.relative_to(checkpoint)))


def create_mark(mark: Path, file_list: str = "") -> None:
    mark.unlink(missing_ok=True)  # The script may have copied an earlier checkpoint into this one.
    files.create(mark, _FIRST_LINE + file_list)


def add_file_list(mark: Path, file_list: str) -> None:
    with open(os.open(mark, os.O_WRONLY | os.O_APPEND), "w") as stream:  # This must not create a deleted mark again.
        stream.write(file_list)
    files.sync(mark)


def mark_alone(checkpoint: Path) -> None:
    """Store and mark a checkpoint that has no marks, and that is known to be whole."""
    create_mark(checkpoint / SOLE_MARK, list_stored_files(checkpoint))


def renew_file_list(checkpoint: Path) -> None:
    """Accept the changes that the training itself has made to a complete checkpoint."""
    file_list = list_stored_files(checkpoint)
    for mark in filter(_parse_file_list, [checkpoint / name for name in list_marks(checkpoint, "saved")]):
        mark.write_text(_FIRST_LINE + file_list)
        files.sync(mark)


def erase(checkpoint: Path) -> None:
    """Delete a checkpoint where it is, because a bucket would copy it to rename it.

    It first stops being complete. Until its last file is gone, a mark of failure lets the next start go on.
    """
    if checkpoint.is_symlink() or not checkpoint.stat().st_mode & stat.S_IWUSR:  # Root could delete it anyway.
        raise PermissionError(errno.EACCES, "it is write-protected, or a link")
    try:
        files.create(checkpoint / _SOLE_FAILURE)
    except OSError as error:
        if error.errno not in files.FULL_VOLUME:
            raise
    _remove(checkpoint / name for name in list_marks(checkpoint) if name != _SOLE_FAILURE)
    files.sync(checkpoint)
    _remove(checkpoint / name for name in files.list_data(checkpoint))
    _remove([checkpoint / _SOLE_FAILURE])
    files.remove_if_empty(checkpoint)


def _remove(paths: Iterable[Path]) -> None:
    for path in paths:
        with suppress(FileNotFoundError):
            (shutil.rmtree if path.is_dir() and not path.is_symlink() else os.unlink)(path)
