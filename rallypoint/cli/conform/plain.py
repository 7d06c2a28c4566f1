"""Runs PyTorch's official tests by plain ``python -m unittest``, so that anyone can repeat what a record quotes.

The verdicts on single tests come from ``run.py``. A transcript only has to agree with them.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from rallypoint.cli.conform.npu import Npu
from rallypoint.cli.conform.run import BOUND, child_environment, working_copy
from rallypoint.cli.conform.tests import TestFile
from rallypoint.cli.shared.facts import impersonal
from rallypoint.impl.server.process import SupervisedProcess

SHOW_VERSIONS = "import sys, torch; print('loaded: torch_npu', sys.modules['torch_npu'].__version__)"
SUMMARY = re.compile(r"(?m)^(?:(?:FAIL|ERROR): \w+ \(.*|Ran \d+ tests? in .*\n|OK\b.*|FAILED \(.*|loaded: .*)$")


@dataclass(frozen=True, slots=True)
class Transcript:
    """A command as a user would type it, and the lines of its output that sum it up."""

    file: str
    """The name of the ``TestFile``, or "" for the command that shows that torch loads torch_npu."""
    command: str
    output: str
    succeeded: bool


def run_unittest(file: TestFile, npu: Npu) -> Transcript:
    """Run one file on PyTorch's modules. If torch_npu can be loaded, torch loads it by itself, as it does for users."""
    arguments = ["-m", "unittest", file.path.stem]
    return Transcript(file.name, shlex.join(["python", *arguments]), *_run(arguments, file, npu))


def show_autoload(file: TestFile, npu: Npu) -> Transcript:
    """Show that the commands of ``run_unittest`` have torch_npu loaded."""
    return Transcript("", f'python -c "{SHOW_VERSIONS}"', *_run(["-c", SHOW_VERSIONS], file, npu))


def _run(arguments: Sequence[str], file: TestFile, npu: Npu) -> tuple[str, bool]:
    with working_copy(file) as place:
        environment = {**(npu.environment or os.environ), **child_environment(place)}
        environment |= {"TORCH_DEVICE_BACKEND_AUTOLOAD": "1" if npu.environment else "0", "NO_COLOR": "1"}
        command = [sys.executable, *arguments]
        child = SupervisedProcess(command, directory=str(place), environment=environment, cwd=place / "tests")
        try:
            end = child.ended(BOUND)
        finally:
            child.release()
    if end is None:
        return f"(no end within {BOUND:g} s)", False
    summary = "\n".join(SUMMARY.findall(end.tail)) or impersonal(end.tail.strip().rpartition("\n")[2][-300:])
    return summary, end.code == 0
