"""A plugin for pytest that writes each result to a file at once, as a line of JSON: the test, and why it has failed."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pytest

MAX_MESSAGE_LENGTH = 600


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--review-results", type=Path, metavar="FILE", help="append each result to this file")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Writer(config.option.review_results))


@dataclass(frozen=True)
class _Writer:
    file: Path

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._write(report.nodeid, report.longreprtext[-MAX_MESSAGE_LENGTH:])

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            message = f"{Path(crash.path).name}:{crash.lineno}: {crash.message}" if crash else report.longreprtext
            self._write(report.nodeid, message[:MAX_MESSAGE_LENGTH])
        elif report.passed and report.when == "call":
            self._write(report.nodeid, None)

    def _write(self, test: str, failure: str | None) -> None:
        with self.file.open("a", encoding="utf-8") as stream:
            stream.write(json.dumps([test, failure]) + "\n")
