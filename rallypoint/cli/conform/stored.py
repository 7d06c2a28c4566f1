"""Reads what ``rallypoint conform --json`` has written, so that one record can cover several versions."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from rallypoint.cli.conform.npu import Npu
from rallypoint.cli.conform.plain import Transcript
from rallypoint.cli.conform.report import COLUMNS, Report
from rallypoint.cli.conform.run import OUTCOMES, Outcome, Run
from rallypoint.cli.conform.tests import API, ENVIRONMENT, TEST_BUG, Reason, TestFile
from rallypoint.model.errors import UnusableError


def load_report(path: Path) -> Report:
    """Return the report in a file. Its verdicts are worked out anew from its tests. Raises UnusableError."""
    try:
        return _report(json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        todo = "name a file that `rallypoint conform --json` has written"
        raise UnusableError("no results of conform", f"{path}: {type(error).__name__}: {error}", todo) from None


def _report(stored: Any) -> Report:
    files = {entry["name"]: _file(entry) for entry in stored["files"]}
    runs = [_run(entry, files[entry["file"]]) for entry in stored["runs"]]
    expected = [(file, *column) for file in files.values() for column in COLUMNS]
    found = [(run.file, run.side, run.with_npu) for file in files.values() for run in runs if run.file == file]
    if not files or found != expected:
        raise ValueError("it does not have four runs of each test file")
    text = str(stored["cann"])
    npu = Npu(text != "torch_npu is not installed", text)
    transcripts = [
        Transcript(str(entry["file"]), str(entry["command"]), str(entry["output"]), bool(entry["succeeded"]))
        for entry in stored.get("unittest", [])
    ]
    environment = {name: str(value) for name, value in stored["environment"].items()}
    return Report(list(files.values()), runs, npu, environment, str(stored["date"]), transcripts)


def _file(entry: Any) -> TestFile:
    path = Path(entry["name"].removesuffix(" (repaired)") + ".py")
    return TestFile(path, "", bool(entry["repaired"]), str(entry.get("patch", "")), str(entry["sha256"]))


def _run(entry: Any, file: TestFile) -> Run:
    outcomes = tuple(map(_outcome, entry["tests"]))
    odd, broken = _reason(entry["reason"]), str(entry["broken"])
    return Run(file, entry["side"], entry["torch_npu"], outcomes, odd=odd, broken=broken)


def _outcome(entry: Any) -> Outcome:
    if entry["outcome"] not in OUTCOMES:
        raise ValueError(f"unknown outcome {entry['outcome']!r}")
    return Outcome(str(entry["test"]), entry["outcome"], reason=_reason(entry["reason"]))


def _reason(entry: Any) -> Reason | None:
    if entry is None:
        return None
    if entry["kind"] not in (API, ENVIRONMENT, TEST_BUG):
        raise ValueError(f"unknown kind of reason {entry['kind']!r}")
    return Reason(entry["kind"], str(entry["text"]))
