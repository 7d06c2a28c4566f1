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

from rallypoint.cli.review import pytest_plugin
from rallypoint.cli.review.changes import Change, module_name
from rallypoint.spec.sources import ROOT

MODEL_TESTS = "tests/model/"
MAX_FAILURES = 5
TEST_TIMEOUT_S = 60
POLL_INTERVAL_S = 0.1
STOP_TIMEOUT_S = 10.0


def choose_tests(changes: Sequence[Change], files: Sequence[str], of_clauses: Iterable[str]) -> list[list[str]]:
    """Return the tests and test files for each run of pytest. The models' come first, as they need no torch or etcd.

    These are the tests of the clauses, the changed test files, and those that import changed code. Tests of all kinds
    import a model, so only the models' own are chosen for it, but also those that import another file of its folder.
    """
    if not changes:
        return []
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


def run_pytest(
    python: Sequence[str], tests: Sequence[str], timeout_s: float, on_result: Callable[[str, str | None], None]
) -> tuple[int | None, str]:
    """Run the quick ones of the tests, and return pytest's exit code, or None after a timeout, and its output.

    ``on_result`` gets the id of each test as soon as it has ended, and its message if it has failed.
    """
    with tempfile.TemporaryDirectory(prefix="rallypoint-review-") as folder:
        results_file, log_file = Path(folder, "results"), Path(folder, "log")
        command = [*python, "-m", "pytest", "-m", "not ci and not slow", "-p", pytest_plugin.__name__]
        command += [f"--review-results={results_file}", f"--maxfail={MAX_FAILURES}", f"--timeout={TEST_TIMEOUT_S}"]
        command += ["--tb=short", "--color=no"]
        command += [test for test in tests if "::" not in test or test.partition("::")[0] not in tests]
        deadline, code, unfinished = time.monotonic() + timeout_s, None, ""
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
