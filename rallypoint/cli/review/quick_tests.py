"""Choose the tests that a change concerns, and follow pytest while it runs the quick ones among them."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rallypoint.cli.check.rows import Row
from rallypoint.cli.review import pytest_plugin
from rallypoint.cli.review.changes import Change, module_name
from rallypoint.cli.review.results import Results
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED
from rallypoint.spec.sources import ROOT

MODEL_TESTS = "tests/model/"
MAX_FAILURES = 5
NO_TESTS_COLLECTED = 5  # This is pytest's exit code.
POLL_INTERVAL_S = 0.1
STOP_TIMEOUT_S = 10.0


class Selection(NamedTuple):
    """Which of the named tests a run of pytest takes, and how long each of them and the whole run may take."""

    marks: str
    test_timeout_s: int
    timeout_s: int


QUICK = Selection("not ci and not slow", 60, 300)
AS_IN_CI = Selection("not slow", 1800, 3600)
WITH_SLOW = Selection("slow or not slow", 1800, 3600)


def choose_tests(changes: Sequence[Change], files: Sequence[str], of_clauses: Iterable[str]) -> list[list[str]]:
    """Return the tests and test files for each run of pytest. The models' come first, as they need no torch or etcd.

    These are the tests of the clauses, the changed test files, and those that import changed code. Tests of all kinds
    import a model, so only the models' own are chosen for it, but also those that import another file of its folder.
    """
    changed = {change.file for change in changes if not change.is_tla}
    modules = set(map(module_name, changed))
    outside_models = {module_name(file) for file in changed if not file.startswith("model/")}
    models = tuple(f"{module_name(str(Path(file).parent))}." for file in changed if re.match(r"model/\w+/", file))
    direct, indirect = [], []
    for path in sorted(ROOT.glob("tests/**/test_*.py")):
        file, imported = str(path.relative_to(ROOT)), set(_imported_names(path))
        is_of_model = file.startswith(MODEL_TESTS)
        if file in files or imported & (modules if is_of_model else outside_models):
            direct.append(file)
        elif is_of_model and any(name.startswith(models) for name in imported):
            indirect.append(file)
    tests = [*sorted(of_clauses), *direct, *indirect]
    of_models = [test for test in tests if test.startswith(MODEL_TESTS)]
    return [run for run in (of_models, [test for test in tests if test not in of_models]) if run]


def _imported_names(file: Path) -> Iterator[str]:
    text = file.read_text(encoding="utf-8", errors="replace") if file.is_file() else ""
    for module, names in re.findall(r"^ *(?:from|import) (rallypoint[\w.]*)(?: import (\([^)]*\)|.*))?", text, re.M):
        yield from (module, *(f"{module}.{name}" for name in re.findall(r"\w+", names)))


def run_tests(runs: Sequence[Sequence[str]], edited: Sequence[str], results: Results, *, everything: bool) -> None:
    """Run the quick tests of each run, and then the ``edited`` tests that were not among them.

    With ``everything``, the former include the tests of CI, and the latter the slow ones.
    """
    for tests in runs:
        if others := _run(tests, AS_IN_CI if everything else QUICK, results):
            results.left_out.append(f"The longer tests of this change: `pytest {' '.join(others)}`")
    reported = {row.what for row in results.rows}
    if waiting := [test for test in edited if test not in reported]:
        for test in _run(waiting, WITH_SLOW if everything else AS_IN_CI, results):
            results.add(Row("tests", test, "", NOT_CHECKED, detail="it has changed, but it is slow; add `--all`"))


def _run(tests: Sequence[str], selection: Selection, results: Results) -> list[str]:
    """Add a row for each test that pytest starts, and return the tests and files that the selection leaves out."""
    passed: set[str] = set()
    others: dict[str, Row] = {}
    failures: list[str] = []

    def note(test_id: str, verdict: str, message: str) -> None:
        name, bracket, parameters = test_id.partition("[")
        test = "::".join(name.split("::")[:2])  # The tests of a class count as one, as in a clause.
        row = Row("tests", test, "", verdict, detail=f"{bracket}{parameters} {message}".strip())
        if verdict == HOLDS:
            passed.add(test)
        elif verdict == NOT_CHECKED:
            others.setdefault(test, row)
        else:
            if test not in failures:
                results.add(row)
            failures.append(test)

    with results.execution.measured_python() as python:
        code, output = run_pytest(python, tests, selection, note)
    rows = {test: Row("tests", test, "", HOLDS) for test in sorted(passed)} | others
    for row in (row for row in rows.values() if row.what not in failures):
        results.add(row)
    if code not in (0, NO_TESTS_COLLECTED) and not (code == 1 and failures):
        detail = f"it has not ended within {selection.timeout_s} s" if code is None else output.strip()[-500:]
        results.add(Row("tests", "pytest", "", HARNESS_FAILED, detail=detail))
        return []
    if len(failures) >= MAX_FAILURES:
        results.skip("", "tests", "the other tests", f"pytest has stopped after {len(failures)} failures")
        return []
    started = {name for test in (*rows, *failures) for name in (test, test.partition("::")[0])}
    return [test for test in tests if test not in started]


def run_pytest(
    python: Sequence[str], tests: Sequence[str], selection: Selection, on_result: Callable[[str, str, str], None]
) -> tuple[int | None, str]:
    """Run the selected ones of the tests, and return pytest's exit code, or None after a timeout, and its output.

    ``on_result`` gets the id, the verdict and the message of each test as soon as it has ended.
    """
    with tempfile.TemporaryDirectory(prefix="rallypoint-review-") as folder:
        results_file, log_file = Path(folder, "results"), Path(folder, "log")
        command = [*python, "-m", "pytest", "-m", selection.marks, "-p", pytest_plugin.__name__]
        command += [f"--review-results={results_file}", f"--maxfail={MAX_FAILURES}"]
        command += [f"--timeout={selection.test_timeout_s}", "--tb=short", "--color=no"]
        command += [test for test in tests if "::" not in test or test.partition("::")[0] not in tests]
        deadline, code, unfinished = time.monotonic() + selection.timeout_s, None, ""
        with log_file.open("wb") as log, results_file.open("w+", encoding="utf-8") as results:
            # In a session of its own, pytest gets Ctrl-C only once. A second one would interrupt its cleanup.
            process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
            try:
                while code is None and time.monotonic() < deadline:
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
