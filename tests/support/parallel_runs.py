"""In a parallel run, the longest files start first so that none is left to run alone, and failures show at once."""

from __future__ import annotations

import pytest

LONGEST_FIRST = ("stateful", "tools/defects", "tools/docs", "tla", "npu", "training", "agent", "rendezvous", "tools")
"""The folders of tests/ that have long files. All others follow."""


def sort_longest_first(items: list[pytest.Item]) -> None:
    """The property test and the files with a test marked ``ci`` come first, and the short ones fill the end."""
    with_long_test = {item.path for item in items if item.get_closest_marker("ci")}

    def rank(item: pytest.Item) -> tuple[bool, int]:
        places = (place for place, folder in enumerate(LONGEST_FIRST) if item.nodeid.startswith(f"tests/{folder}/"))
        place = next(places, len(LONGEST_FIRST))
        return place > 0 and item.path not in with_long_test, place

    items.sort(key=rank)


class FailurePrinter:
    """pytest itself prints a failure only when all tests have ended."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._config.get_terminal_writer().write(f"\nFAILED {report.nodeid}\n{report.longreprtext}\n", flush=True)
