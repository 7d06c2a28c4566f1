"""Reads, syncs and marks the files of one checkpoint."""

from __future__ import annotations

import errno
import os
import re
import shutil
from contextlib import suppress
from pathlib import Path

CHECKPOINT = re.compile("checkpoint-([0-9]+)")
MARK = re.compile("(saved|failed)-by-[0-9]+-of-([0-9]+)")
SOLE_MARK = "saved-by-0-of-1"
_URL = re.compile(r"([A-Za-z][\w+.-]*::)*[A-Za-z][\w+.-]+:/")  # Path turns the two slashes into one.


def as_path(folder: str | os.PathLike[str]) -> Path:
    if _URL.match(str(folder)):
        raise ValueError(
            f"{folder} is a URL, but rallypoint.checkpoints needs a folder that all nodes have mounted. "
            "Name such a folder, or save with your framework alone"
        )
    return Path(folder)


def parse_step(checkpoint: str | os.PathLike[str]) -> int | None:
    found = CHECKPOINT.fullmatch(Path(checkpoint).name)
    return int(found[1]) if found else None


def list_names(folder: Path) -> list[str]:
    """List a folder that may be missing. Unlike ``glob``, this does not take an unreadable folder for an empty one."""
    try:
        return sorted(os.listdir(folder))
    except (FileNotFoundError, NotADirectoryError):
        return []


def list_checkpoints(folder: Path) -> list[Path]:
    return [folder / name for name in list_names(folder) if CHECKPOINT.fullmatch(name)]


def list_data(checkpoint: Path) -> list[str]:
    return [name for name in list_names(checkpoint) if not MARK.fullmatch(name)]


def read_outcomes(checkpoint: Path) -> set[str]:
    """Return which of "saved" and "failed" the ranks have marked, or nothing until all of them have."""
    marks = [mark for name in list_names(checkpoint) if (mark := MARK.fullmatch(name))]
    return {mark[1] for mark in marks} if {int(mark[2]) for mark in marks} == {len(marks)} else set()


def is_marked(checkpoint: Path) -> bool:
    return read_outcomes(checkpoint) == {"saved"}


def sync(*paths: Path) -> None:
    """Store the content of these files, or the entries of these folders."""
    for path in paths:
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        except OSError as error:  # It may be a temporary file of another rank, which syncs its own files.
            if error.errno in (errno.ENOENT, errno.ESTALE, errno.EACCES, errno.EPERM):
                continue
            raise
        try:
            os.fsync(descriptor)
        except OSError as error:  # Some file systems have no sync, above all for folders.
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EROFS):
                raise OSError(error.errno, error.strerror, str(path)) from None
        finally:
            os.close(descriptor)


def sync_data(checkpoint: Path) -> None:
    for name in list_data(checkpoint):
        path = checkpoint / name
        if path.is_dir() and not path.is_symlink():
            sync_data(path)
        else:
            sync(path)
    sync(checkpoint)


def create(file: Path) -> None:
    """Create an empty file, and store it."""
    file.touch()
    sync(file, file.parent)


def copy_missing_data(source: Path, target: Path) -> None:
    """Copy and store what ``target`` lacks, except for marks."""
    target.mkdir(exist_ok=True)
    for name in sorted(set(list_data(source)) - set(list_names(target))):
        if (source / name).is_dir():
            shutil.copytree(source / name, target / name)
        else:
            shutil.copyfile(source / name, target / name)
    sync_data(target)


def erase(checkpoint: Path) -> None:
    """Delete a checkpoint where it is. The marks go first, so that a half-deleted one does not look complete."""
    if checkpoint.is_symlink():  # Its target may belong to another training.
        checkpoint.unlink(missing_ok=True)
        return
    for mark in filter(MARK.fullmatch, list_names(checkpoint)):
        (checkpoint / mark).unlink(missing_ok=True)
    sync(checkpoint)
    shutil.rmtree(checkpoint, ignore_errors=True)  # A stale worker may be writing or deleting there.


def remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()
