"""Unpacks the samples in ``tests/stored``, which ``tests/README.md`` lists."""

import tarfile
import tempfile
from functools import cache
from pathlib import Path

ARCHIVES = Path(__file__).parents[1] / "stored"


def _extract(commit, folder):
    with tarfile.open(ARCHIVES / f"{commit}.tar.xz") as archive:
        archive.extraction_filter = lambda member, _: member
        archive.extractall(folder)


@cache
def _unpack(commit):
    """The folder is removed when this process exits."""
    folder = tempfile.TemporaryDirectory(prefix="rallypoint-stored-")
    _extract(commit, folder.name)
    return folder


def stored(commit, path):
    """Return a file or a folder that this commit has written. Do not change it."""
    found = Path(_unpack(commit).name, path)
    assert found.exists(), f"the samples of {commit} have no {path}"
    return found


def copy_checkpoints(commit, name, target):
    """Put a folder of checkpoints at ``target``, with its symbolic and hard links. Return that path."""
    with tempfile.TemporaryDirectory(dir=Path(target).parent) as folder:
        _extract(commit, folder)
        return Path(folder, "checkpoints", name).rename(target)
