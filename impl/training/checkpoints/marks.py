"""Writes and checks the marks that lie in a checkpoint.

    saved-by-RANK-of-SIZE     This rank has stored its part. A checkpoint is complete when all ranks have this mark.
    failed-by-RANK-of-SIZE    This rank's save has raised an error. A deletion begins with failed-by-0-of-1, too.

A mark begins with a line of text, because some copies drop empty files. When all ranks have marked, one of them adds
the *file list* to its mark: a line of JSON with the name and the size of each file. Only the names of the marks
are needed, so they may be empty. A checkpoint without a file list cannot be checked, and counts as it is.

The list is also missing if the user has accepted the checkpoint, if the job was killed directly after the last mark,
or if a full volume has left the mark empty. It leaves out empty files, links, and names that end in ``.tmp``,
``.temp`` or ``.partial``.
"""

from __future__ import annotations

import errno
import json
import os
import re
import shlex
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from rallypoint.impl.training.checkpoints import files
from rallypoint.model.training.checkpoints.choice import Status

SOLE_MARK, _SOLE_FAILURE = "saved-by-0-of-1", "failed-by-0-of-1"
_FIRST_LINE = "This rank has stored its part of the checkpoint.\n"
_COMPRESSED = (".gz", ".bz2", ".xz", ".zst", ".lz4", ".zip")
_TEMPORARY = (".tmp", ".temp", ".partial")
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


def is_torn(checkpoint: Path) -> bool:
    return bool(list_marks(checkpoint, "failed")) or not list_marks(checkpoint, "saved-by-0-")


def is_marked(checkpoint: Path) -> bool:
    return read_status(checkpoint) is Status.COMPLETE


def is_whole(checkpoint: Path) -> bool:
    return is_marked(checkpoint) and not find_damage(checkpoint)


def find_damage(checkpoint: Path) -> str | None:
    """Name a listed file that is missing or too short."""
    for name, listed, found in _find_differences(checkpoint):
        return f"{name} is missing" if found is None else f"{name} has only {found} of {listed} bytes"
    return None


def _find_differences(checkpoint: Path) -> Iterator[tuple[str, int, int | None]]:
    """Yield the name, the listed size and the present size of each such file. JSON that still parses was not cut."""
    for name, size in _read_file_list(checkpoint).items():
        try:
            if (found := (checkpoint / name).stat().st_size) < size and not _is_whole_json(checkpoint / name):
                yield name, size, found
        except (FileNotFoundError, NotADirectoryError):
            yield name, size, None
        except PermissionError:  # It may be a part that only another user loads.
            continue


def is_only_edited(checkpoint: Path, other: Path) -> bool:
    """Return whether the checkpoint differs from its file list because a script has edited it, and not by damage.

    A missing file counts as edited if a compressed copy is there. Otherwise the checkpoint ``other`` is the evidence:

    * A shorter file counts if ``other`` has no list, and has that file with the same size.
    * A missing file counts if ``other`` has no file of its kind, that is, of its name without the digits. This applies
      only if ``other`` has no list, or if one of several ranks may have had a temporary file when the list was written.
      ``other`` must also be damaged itself, or have no kind of file that this checkpoint lacks.
    """
    try:
        sizes, other_sizes, other_list = _read_sizes(checkpoint), _read_sizes(other), _read_file_list(other)
    except OSError:
        return False
    other_kinds = _list_kinds(other_sizes)
    may_mislead = not other_list or len(list_marks(checkpoint, "saved")) > 1
    has_all_kinds = _list_kinds(other_list or other_sizes) <= _list_kinds(sizes)  # A name may contain a hash.
    is_comparable = may_mislead and (has_all_kinds or not is_whole(other))

    def is_edit(name: str, found: int | None) -> bool:
        if found is not None:
            return not other_list and 0 < found == other_sizes.get(name)
        is_compressed = any(sizes.get(name + suffix) for suffix in _COMPRESSED)
        return is_compressed or (is_comparable and other_kinds.isdisjoint(_list_kinds([name])))

    return all(is_edit(name, found) for name, _, found in _find_differences(checkpoint))


def _read_sizes(checkpoint: Path) -> dict[str, int]:
    return {str(path.relative_to(checkpoint)): path.stat().st_size for path in files.walk(checkpoint) if path.is_file()}


def _list_kinds(names: Iterable[str]) -> set[str]:
    """Return these names without a suffix of compression, and without the numbers of steps and ranks."""
    plain = (name.rpartition(".")[0] if name.endswith(_COMPRESSED) else name for name in names)
    return {re.sub("[0-9]+", "", name) for name in plain}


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


def list_stored_files(checkpoint: Path) -> str:
    """Store all files of a checkpoint whose ranks have finished, and return its file list."""
    lines = []
    for path in files.walk(checkpoint):
        files.sync(path)  # Opening a file also lets NFS renew the size that it has cached.
        with suppress(FileNotFoundError):
            status = path.lstat()
            will_vanish = path.name.startswith(_OPEN_BUT_DELETED) or path.name.endswith(_TEMPORARY)
            if stat.S_ISREG(status.st_mode) and status.st_size and not will_vanish:
                lines.append(json.dumps({"file": str(path.relative_to(checkpoint)), "bytes": status.st_size}) + "\n")
    files.sync(checkpoint)
    return "".join(lines)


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
    """Accept the changes that the training itself has made to a complete checkpoint. List no added file."""
    listed, entries = _read_file_list(checkpoint), list_stored_files(checkpoint).splitlines(keepends=True)
    file_list = "".join(entry for entry in entries if json.loads(entry)["file"] in listed)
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
