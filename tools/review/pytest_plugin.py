"""A plugin for pytest that writes each result to a file at once, as a line of JSON: test, verdict and message."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED

if TYPE_CHECKING:
    import pytest

MAX_MESSAGE_LENGTH = 600


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--review-results", type=Path, metavar="FILE", help="append each result to this file")


def pytest_configure(config: pytest.Config) -> None:
    stream = config.option.review_results.open("ab", buffering=0)  # Later, a test may have replaced ``open``.
    config.add_cleanup(stream.close)
    config.pluginmanager.register(_Writer(stream))


@dataclass(frozen=True)
class _Writer:
    stream: BinaryIO

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._write(report.nodeid, VIOLATED, report.longreprtext[-MAX_MESSAGE_LENGTH:])
        elif report.skipped:
            self._write_skip(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            message = f"{Path(crash.path).name}:{crash.lineno}: {crash.message}" if crash else report.longreprtext
            self._write(report.nodeid, VIOLATED, message[:MAX_MESSAGE_LENGTH])
        elif report.skipped and not hasattr(report, "wasxfail"):
            self._write_skip(report)
        elif report.when == "call":
            self._write(report.nodeid, HOLDS, "")

    def _write_skip(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else "Skipped"
        self._write(report.nodeid, NOT_CHECKED, reason[:MAX_MESSAGE_LENGTH])

    def _write(self, test: str, verdict: str, message: str) -> None:
        self.stream.write(json.dumps([test, verdict, message]).encode() + b"\n")
