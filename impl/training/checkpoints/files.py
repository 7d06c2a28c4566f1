"""Lists, stores and copies the files of a checkpoint."""

from __future__ import annotations

import ctypes
import errno
import math
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

CHECKPOINT = re.compile("checkpoint-([0-9]+)")
MARK = re.compile("(saved|failed)-by-[0-9]+-of-([0-9]+)")
FULL_VOLUME = (errno.ENOSPC, errno.EDQUOT)
_FUSE_SUPER_MAGIC = 0x65735546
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


def walk(checkpoint: Path) -> Iterator[Path]:
    """Yield all that lies in a checkpoint but its marks, and each folder after its content. Follow no link."""
    for name in list_data(checkpoint):
        if (path := checkpoint / name).is_dir() and not path.is_symlink():
            yield from walk(path)
        yield path


def measure(checkpoint: Path) -> int:
    """Return the bytes of its data, as far as they can be read."""
    sizes: list[int] = []
    with suppress(OSError):
        sizes += (path.lstat().st_size for path in walk(checkpoint))
    return sum(sizes)


def read_free_bytes(folder: Path) -> float:
    usage = shutil.disk_usage(folder)
    return usage.free if usage.total else math.inf  # Some buckets report no sizes.


def is_same(file: Path, other: Path) -> bool:
    """Tell whether both names exist, and lead to one file."""
    with suppress(OSError):
        return file.samefile(other)
    return False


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
    sync(*walk(checkpoint), checkpoint)


def sync_local_writes(checkpoint: Path) -> None:
    """Store what this machine has written into the checkpoint, in one call.

    A rank cannot tell its own files from those of the others. So it asks for all of its machine's writes to that file
    system. If that fails, perhaps for another program's file, it syncs the checkpoint file by file. It also does so on
    FUSE, where Linux reports success without asking the file system.
    """
    descriptor = os.open(checkpoint, os.O_RDONLY)
    try:
        is_stored = not is_fuse(descriptor) and syncfs(descriptor)
    finally:
        os.close(descriptor)
    if not is_stored:
        sync_data(checkpoint)


def is_fuse(descriptor: int) -> bool:
    status = (ctypes.c_uint * 1024)()  # This has room for any struct statfs, which on Linux begins with the type.
    return bool(ctypes.CDLL(None).fstatfs(descriptor, status) == 0 and _FUSE_SUPER_MAGIC in status[:2])


def syncfs(descriptor: int) -> bool:
    function = getattr(ctypes.CDLL(None), "syncfs", None)
    return function is not None and function(descriptor) == 0


def create(file: Path, text: str = "") -> None:
    """Create a file unless it exists, and store it. On a full volume it stays empty, which needs no space."""
    try:
        with suppress(FileExistsError), file.open("x") as stream:
            stream.write(text)
    except OSError as error:
        if error.errno not in FULL_VOLUME or not file.exists():
            raise
    sync(file, file.parent)


def copy_missing_data(source: Path, target: Path) -> None:
    """Copy and store what ``target`` lacks, except for marks."""
    target.mkdir(exist_ok=True)
    for name in sorted(set(list_data(source)) - set(list_names(target))):
        if (source / name).is_dir():
            copy_missing_data(source / name, target / name)  # copytree would create a stale owner's folder again.
        else:
            shutil.copyfile(source / name, target / name)
    sync_data(target)


def remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()
