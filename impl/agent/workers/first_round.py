"""The file through which the children of a worker that has started in advance get the variables of its first round.

The agent writes them, because the worker takes its round only in ``rounds``, and may wait for a child before that.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from enum import IntEnum
from pathlib import Path

from rallypoint.impl.agent.workers.startup.rallypoint_environment import ROUND_VARIABLES

FIRST_ROUND_VARIABLE = "RALLYPOINT_FIRST_ROUND"
"""It names the file. A process removes it from its environment once the variables are there."""
RESERVED_BYTES = 1 << 13


class Flag(IntEnum):
    """Each is one byte at the beginning of the file. The variables follow as JSON."""

    CHILD_WAS_EARLY = 0
    WORKER_HAS_ROUND = 1


class FirstRound:
    def __init__(self, path: str) -> None:
        self._path = Path(path)

    def set(self, flag: Flag) -> None:
        self._write(flag, b"\1")

    def is_set(self, flag: Flag) -> bool:
        return self._path.read_bytes().startswith(b"\1", flag)

    def publish(self, environment: Mapping[str, str]) -> None:
        variables = {name: environment[name] for name in ROUND_VARIABLES.split() if name in environment}
        self._write(len(Flag), json.dumps(variables).encode())

    def read(self) -> dict[str, str] | None:
        try:
            return dict(json.loads(self._path.read_bytes()[len(Flag) :]))
        except ValueError:  # The text is empty, or half written.
            return None

    def _write(self, offset: int, content: bytes) -> None:
        with self._path.open("r+b") as file:
            file.seek(offset)
            file.write(content)


def create_first_round(owner: ExitStack) -> str:
    """Return the path of a new file, which vanishes with its owner or with this process."""
    file = owner.enter_context(tempfile.TemporaryFile(buffering=0))  # noqa: SIM115
    file.write(b" " * RESERVED_BYTES)  # The disk may be full when the round comes.
    return f"/proc/{os.getpid()}/fd/{file.fileno()}"
