"""Run the chosen tests in the background, and follow pytest's results. The first failure of a review ends all runs."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from rallypoint.cli.check.rows import Row
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED
from rallypoint.spec.sources import ROOT
from tools.review import pytest_plugin
from tools.review.results import Results

NO_TESTS_COLLECTED = 5  # This is pytest's exit code.
MAX_PARALLEL_RUNS = 4
POLL_INTERVAL_S = 0.1
STOP_TIMEOUT_S = 10.0


class Selection(NamedTuple):
    """Which of the named tests a run of pytest takes, and how long each of them and the whole run may take."""

    marks: str
    test_timeout_s: int
    timeout_s: int


QUICK = Selection("not ci and not slow", 120, 900)
AS_IN_CI = Selection("not slow", 1800, 3600)
WITH_SLOW = Selection("slow or not slow", 1800, 3600)


@dataclass(frozen=True)
class Batch:
    """The tests and files of one run of pytest."""

    tests: Sequence[str]
    selection: Selection
    named: bool = False
    """The change names these tests, so one that is skipped counts as not checked."""
    required: bool = False
    """So does one that the selection leaves out."""
    may_be_unrelated: bool = False
    """Nothing ties these files to the change, so the report does not recommend their longer tests."""
    options: Sequence[str] = ()
    kind: str = "tests"


@contextmanager
def testing(batches: Sequence[Batch], results: Results) -> Iterator[None]:
    """Run the batches while the block runs, and wait for them after it."""
    runner = _Runner(results)
    with ThreadPoolExecutor(min(os.cpu_count() or 1, MAX_PARALLEL_RUNS)) as pool:
        try:
            runs = [pool.submit(runner.run, batch) for batch in batches]
            yield
            for run in runs:
                run.result()
        finally:
            runner.is_cancelled = True
    if longer := sorted(runner.longer - runner.started):
        results.left_out.append(f"The longer tests of this change: `pytest {' '.join(longer)}`")
    if runner.skipped:
        results.left_out.append(f"These tests were skipped on this machine: `{' '.join(sorted(runner.skipped))}`")


class _Runner:
    def __init__(self, results: Results) -> None:
        self.is_cancelled = False
        self.started: set[str] = set()
        self.longer: set[str] = set()
        self.skipped: set[str] = set()
        self._results = results
        self._rows: set[tuple[str, str]] = set()
        self._lock = threading.Lock()

    def _should_stop(self) -> bool:
        return self.is_cancelled or self._results.has_failed

    def _add(self, row: Row) -> None:
        """Add a row unless it is there already, because a test may be in several batches."""
        with self._lock:
            if (row.what, row.verdict) not in self._rows:
                self._rows.add((row.what, row.verdict))
                self._results.add(row)

    def run(self, batch: Batch) -> None:
        if self._should_stop():
            return
        passed: dict[str, Row] = {}
        others: dict[str, Row] = {}

        def note(test_id: str, verdict: str, message: str) -> None:
            name, bracket, parameters = test_id.partition("[")
            test = test_id if test_id in batch.tests else "::".join(name.split("::")[:2])  # A class counts as one.
            self.started.update((test, test.partition("::")[0]))
            if verdict == HOLDS:
                passed[test] = Row(batch.kind, test, "", HOLDS)
            elif verdict == NOT_CHECKED and not batch.named:
                self.skipped.add(test)
            else:
                others[test] = Row(batch.kind, test, "", verdict, detail=f"{bracket}{parameters} {message}".strip())
                self._add(others[test])

        code, output = self._run_or_recall(batch, note)
        for test in sorted(passed.keys() - others.keys()):
            self._add(passed[test])
        if self._should_stop():
            return
        if code not in (0, NO_TESTS_COLLECTED):
            detail = f"it has not ended within {batch.selection.timeout_s} s" if code is None else output.strip()[-500:]
            self._add(Row(batch.kind, "pytest", "", HARNESS_FAILED, detail=detail))
        elif batch.required:
            for test in (test for test in batch.tests if test not in self.started):
                self._add(Row(batch.kind, test, "", NOT_CHECKED, detail="it has changed, but it is slow; add `--all`"))
        elif not batch.may_be_unrelated:
            self.longer.update(batch.tests)

    def _run_or_recall(self, batch: Batch, on_result: Callable[[str, str, str], None]) -> tuple[int | None, str]:
        """Do what ``run_pytest`` does. A run is remembered only if each test has passed, and none is skipped."""
        new: list[tuple[str, str, str]] = []

        def note(test_id: str, verdict: str, message: str) -> None:
            new.append((test_id, verdict, message))
            on_result(*new[-1])

        def run() -> tuple[int | None, str, list[tuple[str, str, str]]]:
            with self._results.execution.measured_python() as python:
                return *run_pytest(python, batch, note, self._should_stop), new

        memory = self._results.memory
        code, output, outcomes = memory.call(
            memory.of_clone(f"tests {batch}"),
            run,
            lambda ended: ended[0] in (0, NO_TESTS_COLLECTED) and all(verdict == HOLDS for _, verdict, _ in new),
        )
        for outcome in () if new else outcomes:
            on_result(*outcome)
        return code, output


def measure_subprocesses(batch: Batch, results: Results) -> None:
    """Run a batch again, only to count the lines that the programs which its tests start execute.

    Their verdicts do not count, because the measurement changes what those programs import, and how they end.
    """
    with results.execution.measured_python(with_subprocesses=True) as python:
        run_pytest(python, replace(batch, options=("--maxfail=0",)), lambda *_: None, lambda: False)


def run_pytest(
    python: Sequence[str], batch: Batch, on_result: Callable[[str, str, str], None], should_stop: Callable[[], bool]
) -> tuple[int | None, str]:
    """Run a batch, and return pytest's exit code, or None if it was stopped or has timed out, and its output.

    ``on_result`` gets the id, the verdict and the message of each test as soon as it has ended.
    """
    selection, tests = batch.selection, batch.tests
    with tempfile.TemporaryDirectory(prefix="rallypoint-", ignore_cleanup_errors=True) as folder:
        results_file, log_file = Path(folder, "results"), Path(folder, "log")
        command = [*python, "-m", "pytest", "-m", selection.marks, "-p", pytest_plugin.__name__]
        command += [f"--review-results={results_file}", f"--basetemp={Path(folder, 'tmp')}", "--maxfail=1"]
        command += [f"--timeout={selection.test_timeout_s}", "--tb=short", "--color=no", *batch.options]
        command += [test for test in tests if "::" not in test or test.partition("::")[0] not in tests]
        deadline, code, unfinished = time.monotonic() + selection.timeout_s, None, ""
        with log_file.open("wb") as log, results_file.open("w+", encoding="utf-8") as results:
            # In a session of its own, pytest gets Ctrl-C only once. A second one would interrupt its cleanup.
            process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
            try:
                while code is None and time.monotonic() < deadline and not should_stop():
                    time.sleep(POLL_INTERVAL_S)
                    code = process.poll()
                    *lines, unfinished = (unfinished + results.read()).split("\n")
                    for line in lines:
                        on_result(*json.loads(line))
            finally:
                _stop(process)
        return code, log_file.read_text(encoding="utf-8", errors="replace")


def _stop(process: subprocess.Popen[bytes]) -> None:
    """End pytest if it still runs. An interrupt lets its fixtures stop their servers."""
    process.send_signal(signal.SIGINT)
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_TIMEOUT_S)
    process.kill()
    process.wait()
