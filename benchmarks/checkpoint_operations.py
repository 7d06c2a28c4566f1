"""Counts the file operations of one save, for rank 0 and for the other ranks.

    python benchmarks/checkpoint_operations.py [--folder .] [--ranks 8 80 800]

The ranks take turns in this process, on a real folder, and each writes one file, as with a sharded checkpoint.
The third save is counted, because it also deletes an earlier one. A listing counts once for each name.
Rank 0 finishes either last, or so long before the others that it leaves the list of files to the last of them.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from rallypoint import checkpoints
from rallypoint.impl.training.checkpoints import files
from rallypoint.impl.training.checkpoints.group import Group
from rallypoint.impl.training.checkpoints.start import Start

CALLS = {open, os.open, os.stat, os.lstat, os.mkdir, os.unlink, os.rmdir, os.rename, os.utime, os.scandir, os.fsync}


def save(start: Start, step: int) -> None:
    with (
        mock.patch.dict(checkpoints._starts, {start.folder: start}),
        checkpoints.new_checkpoint(start.folder, step) as checkpoint,
    ):
        (checkpoint / f"part-{start.group.rank}").write_bytes(b"x")


def count_calls(action: Callable[[], None]) -> int:
    count, listdir = 0, os.listdir

    def note(frame: Any, event: str, function: Any) -> None:
        nonlocal count
        count += function in CALLS if event == "c_call" else event == "call" and frame.f_code is files.syncfs.__code__

    def list_and_count(folder: Path) -> list[str]:
        nonlocal count
        count += 1 + len(names := listdir(folder))
        return names

    with mock.patch("os.listdir", list_and_count):
        sys.setprofile(note)
        try:
            action()
        finally:
            sys.setprofile(None)
    return count


def count_operations(folder: Path, size: int, *, is_rank_0_last: bool = True) -> list[int]:
    """Return the file operations of each rank in one save."""
    first = Start.begin(folder.resolve())
    order = -1 if is_rank_0_last else 1
    starts = [replace(first, group=Group(rank, size), saves=[]) for rank in range(size)[::order]]
    for step in (1, 2):
        for start in starts:
            save(start, step)
    return [count_calls(partial(save, start, 3)) for start in starts][::order]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", default=".", help="a folder on the file system to use")
    parser.add_argument("--ranks", type=int, nargs="+", default=[8, 80, 800])
    args = parser.parse_args()
    for is_rank_0_last, size in itertools.product((True, False), args.ranks):
        with tempfile.TemporaryDirectory(dir=args.folder) as folder:
            first, *others = count_operations(Path(folder), size, is_rank_0_last=is_rank_0_last)
        print(
            f"{size} ranks, rank 0 is {'last' if is_rank_0_last else 'first'}: it makes {first}, "
            f"and the others {statistics.median(others):.0f} (median) and at most {max(others)}"
        )


if __name__ == "__main__":
    main()
