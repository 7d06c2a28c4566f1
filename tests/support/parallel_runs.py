"""In a parallel run, the longest files start first so that none is left to run alone, and failures show at once."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

DURATIONS_FILE = Path(__file__).parents[1] / "durations.json"
"""The seconds of each file, in the runs "quick" and "ci". Only their order matters."""
UNKNOWN_FILE_S = {"quick": 10, "ci": 200}
"""A new file starts early, because it may be a long one."""


def file_of(node_id: str) -> str:
    return node_id.partition("::")[0]


def sort_longest_first(items: list[pytest.Item], run: str) -> None:
    seconds = json.loads(DURATIONS_FILE.read_text())[run]
    items.sort(key=lambda item: -seconds.get(file_of(item.nodeid), UNKNOWN_FILE_S[run]))


class DurationRecorder:
    """Replaces the stored durations of this kind of run."""

    def __init__(self, run: str) -> None:
        self._run = run
        self._seconds: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[file_of(report.nodeid)] += report.duration

    def pytest_sessionfinish(self) -> None:
        stored = json.loads(DURATIONS_FILE.read_text())
        stored[self._run] = {file: round(seconds) for file, seconds in sorted(self._seconds.items())}
        DURATIONS_FILE.write_text(json.dumps(stored, indent=1) + "\n")


class FailurePrinter:
    """pytest itself prints a failure only when all tests have ended."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._config.get_terminal_writer().write(f"\nFAILED {report.nodeid}\n{report.longreprtext}\n", flush=True)
