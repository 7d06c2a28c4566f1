"""Runs one test file on one side in a child process, and judges what came of it.

May live here: the child's environment, bounds and end, and the verdict on its findings. Must not live here: what a
test file is (``tests.py``), or how a report looks (``report.py``, ``record.py``).
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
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

BOUND = 400.0  # seconds for one file: upstream's store alone may wait for 300 s
OK, ERROR, SKIPPED, NOT_RUN = "ok", "error", "skipped", "not run"
OUTCOMES = (OK, "failed", ERROR, SKIPPED, NOT_RUN)
COMMAND = "python -m rallypoint.cli.conform.child"


@dataclass(frozen=True, slots=True)
class Outcome:
    """One test. ``error`` and ``reason``: None and "" if it is ok."""

    test: str
    outcome: str
    seconds: float = 0.0
    error: str = ""
    reason: Reason | None = None


@dataclass(frozen=True, slots=True)
class Run:
    """One file on one side, with or without torch_npu. ``versions``: of what the child imported.

    ``modules``: those of the etcd rendezvous that the file uses; a file that uses none is the same on both sides.
    ``odd``: why nothing ran. ``broken``: why what ran is no evidence.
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
        """ "violated" if the API is the reason of a failure, which a test's own bug is not. "holds" needs a pass."""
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
    """The tests of a file, started; the call waits for what comes of them. Nothing is left running.

    ``npu``: load torch_npu on it before. Raises OSError if there is no room for temporary files.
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
        with _child([*command, str(findings)], place, environment, bound) as ended:

            def finish() -> Run:
                said = ended()
                seconds = round(time.monotonic() - started, 1)
                *whole, _ = findings.read_text(encoding="utf-8").split("\n")
                return replace(judged(empty, list(map(json.loads, whole)), said), seconds=seconds)

            yield finish


@contextlib.contextmanager
def working_copy(file: TestFile) -> Iterator[Path]:
    """Yield a temporary folder, in whose subfolder "tests" the file is with its neighbours."""
    with tempfile.TemporaryDirectory(prefix="rallypoint_conform_", ignore_cleanup_errors=True) as folder:
        place = Path(folder)
        shutil.copytree(file.path.parent, place / "tests", ignore=_not_python)
        (place / "tests" / file.path.name).write_text(file.text, encoding="utf-8")
        (place / "tmp").mkdir()
        yield place


def _not_python(folder: str, names: list[str]) -> list[str]:
    """A folder of tests may have large neighbours, and an editor's links to nowhere: its Python files are enough."""
    return [name for name in names if not name.endswith(".py") or not Path(folder, name).is_file()]


def child_environment(place: Path) -> dict[str, str]:
    """Return the variables of a process that runs tests in this ``working_copy``."""
    more = {
        "TMPDIR": str(place / "tmp"),
        "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",  # torch_npu is imported by the child or not at all
        "TORCH_CPP_LOG_LEVEL": "FATAL",
        "OMP_NUM_THREADS": "1",
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    with contextlib.suppress(UnusableError):  # without an etcd the tests tell what upstream says then
        more["TORCHELASTIC_ETCD_BINARY_PATH"] = find_etcd().path
    return more


@contextlib.contextmanager
def _child(
    command: list[str], place: Path, environment: Mapping[str, str], bound: float
) -> Iterator[Callable[[], str]]:
    """A process in the folder; the call waits for its end, and says how it was. Nothing that it started outlives this
    context or this process; nor does the folder outlive this process."""
    deadline = time.monotonic() + bound
    child = SupervisedProcess(command, directory=str(place), environment=environment, cwd=place)

    def ended() -> str:
        end = child.ended(max(0.0, deadline - time.monotonic()))
        if end is None:
            return f"ended after {bound:g} s"
        if end.code is not None and end.code < 0:
            return f"the process died of {signal.Signals(-end.code).name}"
        return end.tail.strip().rpartition("\n")[2][-300:]

    try:
        yield ended
    finally:
        child.release()


def judged(empty: Run, lines: list[dict[str, Any]], ended: str) -> Run:
    """The run as the child's findings tell it. ``ended``: what is known about its end, if they break off."""
    by_kind: dict[str, list[dict[str, Any]]] = defaultdict(list)
    for line in lines:
        by_kind[line["kind"]].append(line)
    for line in by_kind["no environment"] + by_kind["unloadable"]:
        reason = _reason(empty.file, line)
        error = re.sub(r" \(/.*\)$", "", line["error"])  # where the module is: a record names no places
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
    """One for each test, and one for each clean-up that failed."""
    done = {line["test"]: line for line in by_kind["ended"]}
    started = {line["test"] for line in by_kind["started"]}
    clean_ups = [line for line in by_kind["unprepared"] if not line["test"].startswith("setUp")]
    tests = [(test, done.get(test)) for test in by_kind["loaded"][0]["tests"]]
    for test, own in [*tests, *((line["test"], line) for line in clean_ups)]:
        if line := own or next((it for it in by_kind["unprepared"] if _concerns(it["test"], test)), None):
            outcome = line.get("outcome", ERROR)
            reason = None if outcome in (OK, SKIPPED) else _reason(file, line)
            yield Outcome(test, outcome, line.get("seconds", 0.0), line.get("error", ""), reason)
        else:
            yield Outcome(test, ERROR if test in started else NOT_RUN, error=ended, reason=Reason(API, ended))


def _concerns(preparation: str, test: str) -> bool:
    """Whether "setUpClass (module.Class)" or "setUpModule (module)" is of the test "module.Class.name"."""
    name, _, rest = preparation.partition(" (")
    return name.startswith("setUp") and test.startswith(rest.rstrip(")") + ".")


def _reason(file: TestFile, line: Mapping[str, Any]) -> Reason:
    return reason_of(Failure(file, line.get("error", ""), line.get("causes", ""), line.get("trace", "")))


class Difference(NamedTuple):
    """A test with another outcome on ours than on upstream's; ``by_npu``: with torch_npu than without."""

    test: str
    side: str
    by_npu: bool
    outcome: str
    before: str


def differences(runs: list[Run]) -> list[Difference]:
    told = []
    of = {(run.file.name, run.side, run.with_npu): run for run in runs if run.ran}
    for (name, side, with_npu), run_ in of.items():
        for other, by_npu in (
            (of.get((name, UPSTREAM, with_npu)) if side == OURS else None, False),
            (of.get((name, side, False)) if with_npu else None, True),
        ):
            before = {one.test: one.outcome for one in other.outcomes} if other else {}
            told += [
                Difference(one.test, side, by_npu, one.outcome, before[one.test])
                for one in run_.outcomes
                if before.get(one.test, one.outcome) != one.outcome
            ]
    return list(dict.fromkeys(told))
