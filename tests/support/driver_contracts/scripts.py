"""Small Python programs as the workers of a round."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence

from isolated_tests import write_file

from rallypoint.impl.agent.workers.hooks import startup_path

PRELUDE = """\
import os, sys, time
def say(*words):
    os.write(1, " ".join(map(str, words)).encode() + b"\\n")
def pause(*words):
    say(*words)
    os.read(0, 1)
"""
WRAPPER = ("sh", "-c", '"$@"; exit $?', "wrapper")


class Script:
    """A worker in its own session, as PyTorch starts it. It can ``say`` a line, and ``pause`` until it is resumed."""

    def __init__(
        self, source: str, variables: Mapping[str, str], *, has_hook: bool = True, wrapper: Sequence[str] = ()
    ) -> None:
        write_file("train.py", PRELUDE + source)
        environment = {**os.environ, **variables}
        if has_hook:
            environment["PYTHONPATH"] = startup_path()
        self.process = subprocess.Popen(
            [*wrapper, sys.executable, "train.py"],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )
        self.pid = self.process.pid

    def read_line(self) -> str:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, "the worker has ended"
        return line.decode().rstrip("\n")

    def read_numbers(self) -> list[int]:
        return [int(word) for word in self.read_line().split()]

    def resume(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(b".")
