"""Tells a checkpoint that is being written from a log. This is a hint, and only ever makes a restart wait."""

from __future__ import annotations

import re
from typing import NamedTuple

QUIET_S = 1.0  # A checkpoint has several files, with pauses between them.
ABANDONED_S = 30.0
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
    return file.age_s < ABANDONED_S and not has_lines_of_text and OTHER_FILES.search(file.name) is None
