"""Reads what ``rallypoint conform --json`` has written, so that one record can cover several versions."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from rallypoint.cli.conform.npu import Npu
from rallypoint.cli.conform.plain import Transcript
from rallypoint.cli.conform.report import COLUMNS, Report
from rallypoint.cli.conform.run import OUTCOMES, Outcome, Run
from rallypoint.cli.conform.tests import API, ENVIRONMENT, TEST_BUG, Reason, TestFile
from rallypoint.model.errors import UnusableError
from rallypoint.parsing import check_choice, strict_converter, structure


@dataclass(frozen=True)
class _File:
    name: str
    repaired: bool
    sha256: str
    patch: str = ""


@dataclass(frozen=True)
class _Run:
    file: str
    side: str
    torch_npu: bool
    tests: Sequence[Outcome]
    reason: Reason | None
    broken: str


@dataclass(frozen=True)
class _Report:
    files: Sequence[_File]
    runs: Sequence[_Run]
    cann: str
    environment: dict[str, str]
    date: str
    unittest: Sequence[Transcript] = ()


def load_report(path: Path) -> Report:
    """Return the report in a file. Its verdicts are worked out anew from its tests. Raises UnusableError."""
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
        return _report(structure(stored, _Report, converter=strict_converter(forbid_extra_keys=False)))
    except (OSError, ValueError, RecursionError) as error:
        todo = "name a file that `rallypoint conform --json` has written"
        raise UnusableError("no results of conform", f"{path}: {error}", todo) from None


def _report(stored: _Report) -> Report:
    files = {
        it.name: TestFile(Path(it.name.removesuffix(" (repaired)") + ".py"), "", it.repaired, it.patch, it.sha256)
        for it in stored.files
    }
    runs = [_run(run, files[check_choice(run.file, files, "runs.file")]) for run in stored.runs]
    expected = [(file, *column) for file in files.values() for column in COLUMNS]
    found = [(run.file, run.side, run.with_npu) for file in files.values() for run in runs if run.file == file]
    if not files or found != expected:
        raise ValueError("it does not have four runs of each test file")
    npu = Npu(stored.cann != "torch_npu is not installed", stored.cann)
    return Report(list(files.values()), runs, npu, stored.environment, stored.date, list(stored.unittest))


def _run(run: _Run, file: TestFile) -> Run:
    for test in run.tests:
        check_choice(test.outcome, OUTCOMES, "runs.tests.outcome")
    for reason in filter(None, (run.reason, *(test.reason for test in run.tests))):
        check_choice(reason.kind, (API, ENVIRONMENT, TEST_BUG), "runs.reason.kind")
    return Run(file, run.side, run.torch_npu, tuple(run.tests), odd=run.reason, broken=run.broken)
