"""Runs the probes of ``probes.py``, which check the conditions that the environment must fulfil.

Each probe runs in its own child process, so that a crash or a hang becomes a finding, and does not end the report.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum

from rallypoint.testing.processes.tree import name_signal


class Verdict(str, Enum):
    """The state of a condition. ABSENT means that it is missing, but only an optional feature needs it."""

    OK = "ok"
    MISSING = "missing"
    BROKEN = "broken"
    ABSENT = "absent"
    NOT_CHECKED = "not checked"


@dataclass(frozen=True)
class Finding:
    """The result of a probe: the verdict, what it has found, and what to do, which may be empty."""

    verdict: Verdict
    found: str
    todo: str = ""


@dataclass(frozen=True)
class Probe:
    """A condition, with the top-level function that checks it.

    ``needs`` names the conditions that must hold before it can be checked. ``only_for`` names the optional feature that
    needs it, and is empty if it is always needed. The probe is killed after ``seconds``.
    """

    name: str
    ask: Callable[..., Finding]
    needs: tuple[str, ...] = ()
    only_for: str = ""
    seconds: float = 20.0
    arguments: tuple[str, ...] = ()


@dataclass(frozen=True)
class Condition:
    """A probe's finding, with the probe's name and the seconds that it took."""

    name: str
    verdict: Verdict
    found: str
    todo: str
    only_for: str
    seconds: float

    @property
    def met(self) -> bool:
        """Whether this condition holds, or is optional."""
        return self.verdict is Verdict.OK or bool(self.only_for)


def examine(probes: Iterable[Probe]) -> Iterator[Condition]:
    """Run the probes in order. A probe is left out if a condition that it needs does not hold."""
    unmet: list[str] = []
    for probe in probes:
        began = time.monotonic()
        lacking = [need for need in probe.needs if need in unmet]
        finding = Finding(Verdict.NOT_CHECKED, f"needs: {', '.join(lacking)}") if lacking else run(probe)
        if finding.verdict is not Verdict.OK:
            unmet.append(probe.name)
        if finding.verdict is Verdict.MISSING and probe.only_for:
            finding = Finding(Verdict.ABSENT, f"{finding.found}; optional, used for {probe.only_for}", finding.todo)
        seconds = round(time.monotonic() - began, 2)
        yield Condition(probe.name, finding.verdict, finding.found, finding.todo, probe.only_for, seconds)


def run(probe: Probe, environment: Mapping[str, str] | None = None) -> Finding:
    """Run a probe in a child process, which is killed after ``probe.seconds``."""
    path = "" if environment else f"import sys; sys.path[:] = {sys.path!r}; "
    code = f"{path}from {__name__} import answer; answer()"
    command = [sys.executable, "-c", code, probe.ask.__module__, probe.ask.__name__, *probe.arguments]
    try:
        child = subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
    except OSError as error:
        return Finding(
            Verdict.NOT_CHECKED, f"no child process: {error.strerror}", "allow rallypoint to start processes"
        )
    try:
        out, err = child.communicate(timeout=probe.seconds)
    except subprocess.TimeoutExpired:
        return Finding(Verdict.BROKEN, f"no answer in {probe.seconds:g} s", "find what blocks it, then run this again")
    finally:
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.communicate(timeout=5)
    if child.returncode == 0:
        verdict, found, todo = json.loads(out)
        return Finding(Verdict(verdict), found, todo)
    last = err.decode(errors="replace").strip().rpartition("\n")[2]
    if child.returncode < 0:
        last = f"the process died of {name_signal(-child.returncode)}; {last}"
    return Finding(Verdict.BROKEN, last, "repair or reinstall what the message names")


def answer() -> None:
    """Run the function that the command line names, and print its finding as JSON. This is the child's entry point."""
    gc.disable()  # The process is short, and collections would slow the import of torch down.
    stdout = os.dup(1)
    os.dup2(2, 1)  # Only the finding may go to stdout.
    finding: Finding = getattr(importlib.import_module(sys.argv[1]), sys.argv[2])(*sys.argv[3:])
    with open(stdout, "w", encoding="utf-8") as file:
        json.dump([finding.verdict.value, finding.found, finding.todo], file)
    os._exit(0)  # torch_npu's exit handlers can hang if a device is in use.
