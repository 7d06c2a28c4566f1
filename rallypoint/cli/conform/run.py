"""Runs one test file on PyTorch's modules or on ours, in a child process, and derives a verdict from the results."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from rallypoint.cli.conform.child import OURS, PACKAGE, UPSTREAM
from rallypoint.cli.conform.npu import Npu
from rallypoint.cli.conform.tests import API, ENVIRONMENT, Failure, Reason, TestFile, reason_of
from rallypoint.impl.etcd_server import find_etcd
from rallypoint.impl.server.process import SupervisedProcess
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.testing.processes.tree import name_signal

BOUND = 400.0  # The seconds for one file. PyTorch's store alone may wait for 300 s.
OK, ERROR, SKIPPED, NOT_RUN = "ok", "error", "skipped", "not run"
OUTCOMES = (OK, "failed", ERROR, SKIPPED, NOT_RUN)
COMMAND = "python -m rallypoint.cli.conform.child"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one test. If it has passed, ``error`` is empty and ``reason`` is None."""

    test: str
    outcome: str
    seconds: float = 0.0
    error: str = ""
    reason: Reason | None = None


@dataclass(frozen=True, slots=True)
class Run:
    """The results of one file on one side, with or without torch_npu.

    ``versions`` has the versions that the child has imported. ``modules`` names the etcd modules that the file uses;
    without any, both sides are the same. ``odd`` says why nothing ran, and ``broken`` why the results are no evidence.
    """

    file: TestFile
    side: str
    with_npu: bool
    outcomes: tuple[Outcome, ...] = ()
    versions: Mapping[str, Any] | None = None
    modules: tuple[str, ...] = ()
    odd: Reason | None = None
    broken: str = ""
    seconds: float = 0.0

    @property
    def ran(self) -> int:
        return sum(one.outcome not in (SKIPPED, NOT_RUN) for one in self.outcomes)

    @property
    def ok(self) -> int:
        return sum(one.outcome == OK for one in self.outcomes)

    @property
    def verdict(self) -> str:
        """Only a failure that the tested modules have caused is a violation. To hold, one test must pass."""
        kinds = {one.reason.kind for one in self.outcomes if one.reason} | ({self.odd.kind} if self.odd else set())
        if self.broken:
            return HARNESS_FAILED
        if API in kinds:
            return VIOLATED
        return NOT_CHECKED if ENVIRONMENT in kinds or not self.ok else HOLDS

    @property
    def command(self) -> str:
        return f"{COMMAND} {self.side} {self.file.path.name} {'with' if self.with_npu else 'without'} FINDINGS"


@contextlib.contextmanager
def running(file: TestFile, side: str, npu: Npu | None, bound: float = BOUND) -> Iterator[Callable[[], Run]]:
    """Start the tests of a file, and yield a function that waits for their results. No process outlives the block.

    With ``npu``, torch_npu is loaded first. Raises OSError if there is no room for temporary files.
    """
    started = time.monotonic()
    empty = Run(file, side, with_npu=npu is not None)
    if npu and npu.environment is None:
        result = replace(empty, odd=Reason(ENVIRONMENT, npu.text))
        yield lambda: result
        return
    with working_copy(file) as place:
        tests = place / "tests"
        findings, mode = place / "findings", "with" if npu else "without"
        findings.touch()
        command = [sys.executable, "-m", "rallypoint.cli.conform.child", side, str(tests / file.path.name), mode]
        environment = {**((npu and npu.environment) or os.environ), **child_environment(place)}
        with _start_child([*command, str(findings)], place, environment, bound) as ended:

            def finish() -> Run:
                said = ended()
                seconds = round(time.monotonic() - started, 1)
                *whole, _ = findings.read_text(encoding="utf-8").split("\n")
                return replace(judged(empty, list(map(json.loads, whole)), said), seconds=seconds)

            yield finish


@contextlib.contextmanager
def working_copy(file: TestFile) -> Iterator[Path]:
    """Yield a temporary folder, whose subfolder "tests" has a copy of the file and of the Python files beside it."""
    with tempfile.TemporaryDirectory(prefix="rallypoint_conform_", ignore_cleanup_errors=True) as folder:
        place = Path(folder)
        shutil.copytree(file.path.parent, place / "tests", ignore=_other_than_python)
        (place / "tests" / file.path.name).write_text(file.text, encoding="utf-8")
        (place / "tmp").mkdir()
        yield place


def _other_than_python(folder: str, names: list[str]) -> list[str]:
    """Return the names not to copy. A folder of tests may also hold large files, and an editor's broken links."""
    return [name for name in names if not name.endswith(".py") or not Path(folder, name).is_file()]


def child_environment(place: Path) -> dict[str, str]:
    """Return the variables of a process that runs tests in this ``working_copy``."""
    more = {
        "TMPDIR": str(place / "tmp"),
        "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",  # Only the child decides whether torch_npu is imported.
        "TORCH_CPP_LOG_LEVEL": "FATAL",
        "OMP_NUM_THREADS": "1",
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    with contextlib.suppress(UnusableError):  # Without an etcd, the tests show PyTorch's own error.
        more["TORCHELASTIC_ETCD_BINARY_PATH"] = find_etcd().path
    return more


@contextlib.contextmanager
def _start_child(
    command: list[str], place: Path, environment: Mapping[str, str], bound: float
) -> Iterator[Callable[[], str]]:
    """Start a process in the folder, and yield a function that waits for it and says how it has ended.

    The process's descendants end with the block. If this process is killed, they end, and the folder is removed.
    """
    deadline = time.monotonic() + bound
    child = SupervisedProcess(command, directory=str(place), environment=environment, cwd=place)

    def ended() -> str:
        end = child.ended(max(0.0, deadline - time.monotonic()))
        if end is None:
            return f"ended after {bound:g} s"
        if end.code is not None and end.code < 0:
            return f"the process died of {name_signal(-end.code)}"
        return end.tail.strip().rpartition("\n")[2][-300:]

    try:
        yield ended
    finally:
        child.release()


def judged(empty: Run, lines: list[dict[str, Any]], ended: str) -> Run:
    """Add the child's findings to an empty run. If they break off, ``ended`` is given as the reason."""
    by_kind: dict[str, list[dict[str, Any]]] = defaultdict(list)
    for line in lines:
        by_kind[line["kind"]].append(line)
    for line in by_kind["no environment"] + by_kind["unloadable"]:
        reason = _reason(empty.file, line)
        error = re.sub(r" \(/.*\)$", "", line["error"])  # A record must not contain the path of a module.
        text = f"{reason.text} ({error})" if reason.kind == ENVIRONMENT else error
        return replace(empty, odd=Reason(reason.kind, text))
    if "loaded" not in by_kind:
        return replace(empty, broken=ended or "the child told nothing")
    (loaded,) = by_kind["loaded"]
    modules = tuple(sorted(set(loaded["sources"].values())))
    outcomes = tuple(_outcomes(empty.file, by_kind, "" if "done" in by_kind else ended))
    result = replace(empty, outcomes=outcomes, versions=loaded["versions"], modules=modules)
    wrong = [name for name in modules if name.startswith(PACKAGE) != (empty.side == UPSTREAM)]
    if wrong:
        return replace(result, broken=f"tested the wrong modules: {', '.join(wrong)}")
    if loaded["torch_npu_loaded"] != empty.with_npu:
        return replace(result, broken=f"torch_npu was {'' if loaded['torch_npu_loaded'] else 'not '}loaded")
    if not loaded["tests"]:
        return replace(result, broken="the file holds no test")
    return result


def _outcomes(file: TestFile, by_kind: Mapping[str, list[dict[str, Any]]], ended: str) -> Iterator[Outcome]:
    """Yield an outcome for each test, and for each clean-up that has failed."""
    done = {line["test"]: line for line in by_kind["ended"]}
    started = {line["test"] for line in by_kind["started"]}
    clean_ups = [line for line in by_kind["unprepared"] if not line["test"].startswith("setUp")]
    tests = [(test, done.get(test)) for test in by_kind["loaded"][0]["tests"]]
    for test, own in [*tests, *((line["test"], line) for line in clean_ups)]:
        if line := own or next((it for it in by_kind["unprepared"] if _prepares(it["test"], test)), None):
            outcome = line.get("outcome", ERROR)
            reason = None if outcome in (OK, SKIPPED) else _reason(file, line)
            yield Outcome(test, outcome, line.get("seconds", 0.0), line.get("error", ""), reason)
        else:
            yield Outcome(test, ERROR if test in started else NOT_RUN, error=ended, reason=Reason(API, ended))


def _prepares(preparation: str, test: str) -> bool:
    """Return whether "setUpClass (module.Class)" or "setUpModule (module)" prepares the test "module.Class.name"."""
    name, _, rest = preparation.partition(" (")
    return name.startswith("setUp") and test.startswith(rest.rstrip(")") + ".")


def _reason(file: TestFile, line: Mapping[str, Any]) -> Reason:
    return reason_of(Failure(file, line.get("error", ""), line.get("causes", ""), line.get("trace", "")))


class Difference(NamedTuple):
    """A test whose outcome differs between ours and PyTorch's, or, with ``by_npu``, with and without torch_npu."""

    test: str
    side: str
    by_npu: bool
    outcome: str
    before: str


def differences(runs: list[Run]) -> list[Difference]:
    """Compare each run of ours with PyTorch's, and each run with torch_npu with the one without."""
    by_key = {(run.file.name, run.side, run.with_npu): run for run in runs if run.ran}
    found: list[Difference] = []
    for (name, side, with_npu), run in by_key.items():
        if side == OURS and (upstream := by_key.get((name, UPSTREAM, with_npu))):
            found += _compare_outcomes(run, upstream, by_npu=False)
        if with_npu and (without_npu := by_key.get((name, side, False))):
            found += _compare_outcomes(run, without_npu, by_npu=True)
    return list(dict.fromkeys(found))


def _compare_outcomes(run: Run, reference: Run, *, by_npu: bool) -> Iterator[Difference]:
    before = {one.test: one.outcome for one in reference.outcomes}
    for one in run.outcomes:
        if one.test in before and before[one.test] != one.outcome:
            yield Difference(one.test, run.side, by_npu, one.outcome, before[one.test])
