"""Tells a checkpoint that is being written from a log. This is a hint, and only ever makes a restart wait."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from rallypoint.model.job.limits import Limits
from rallypoint.model.workers.status import WorkerStatus

OTHER_FILES = re.compile(r"\.(log|out|err|txt|csv|tsv|jsonl|wandb|lock|pid|db|sqlite3?)(-\w+|\.\d+)?$|tfevents")


class WrittenFile(NamedTuple):
    """A regular file that a process of the round has open for writing, other than as its standard output."""

    name: str
    head: bytes
    """Its first bytes."""
    age_s: float
    """How long ago it was last modified."""


def may_be_checkpoint(file: WrittenFile) -> bool:
    has_lines_of_text = b"\n" in file.head and all(byte >= 32 or byte in b"\t\n\r\x1b" for byte in file.head)
    return file.age_s < Limits.abandoned_file_s and not has_lines_of_text and OTHER_FILES.search(file.name) is None


def follow_save(
    seen_at: float, statuses: Iterable[WorkerStatus], files: Iterable[WrittenFile], now: float
) -> tuple[float, bool]:
    """Return when a save was last seen, and whether it may go on. A checkpoint has pauses between its files."""
    if any(status.is_saving and not status.is_exiting for status in statuses) or any(map(may_be_checkpoint, files)):
        seen_at = now
    return seen_at, now < seen_at + Limits.save_watch_s
