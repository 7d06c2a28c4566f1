"""The coverage of live runs adds up and can be saved, and a run that covers too little fails."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS
from tools.walks.coverage import Coverage, Row
from tools.walks.profiles import PROFILES, CoveredResult, demand_coverage


def test_runs_add_up() -> None:
    one = Coverage({"x": Row(10, 4)}, Counter({"A": 3}), {"A", "B"})
    one.merge(Coverage({"x": Row(10, 7), "y": Row(10, 1)}, Counter({"A": 1, "B": 1}), {"C"}))
    assert one.kinds == Counter({"A": 4, "B": 1})
    assert one.rows == {"x": Row(10, 7), "y": Row(10, 1)}
    assert one.never() == ["C"]
    assert one.share() == 0.4


def test_coverage_is_saved_and_loaded_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "table.json"
    one = Coverage({"x": Row(10, 4, {"WakeEarly": 2}, 1)}, Counter({"A": 3}), {"A", "B"})
    assert Coverage.load(path) == Coverage()
    one.save(path)
    assert Coverage.load(path) == one
    assert one.add_to(path) == Coverage.load(path) == Coverage(one.rows, Counter({"A": 6}), one.possible)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "{}",
        "[" * 100_000,
        '{"rows": {"x": {"y": 1}}, "kinds": {}, "possible": []}',
        '{"rows": {"x": {"transitions": 0, "seen": 0}}, "kinds": {}, "possible": []}',
        '{"rows": {"x": {"transitions": 2, "seen": 1, "behind": null}}, "kinds": {}, "possible": []}',
        '{"rows": {}, "kinds": {"A": "1"}, "possible": []}',
        '{"rows": {}, "kinds": {}, "possible": [1, "A"]}',
    ],
)
def test_an_invalid_table_is_named(text: str, tmp_path: Path) -> None:
    path = tmp_path / "table.json"
    path.write_text(text)
    with pytest.raises(UnusableError, match="not a coverage table"):
        Coverage.load(path)


@pytest.mark.parametrize(
    ("seen", "kinds", "words"),
    [
        (0, 20, "0.0% of all transitions were seen, the floor is 15%"),
        (1400, 20, "14.0% of all transitions were seen, the floor is 15%"),
        (1600, 17, "3 of 20 kinds of steps were never seen, the floor is 90%"),
        (1500, 18, None),
    ],
)
def test_a_run_below_the_floor_fails(seen: int, kinds: int, words: str | None) -> None:
    possible = [f"kind {number}" for number in range(20)]
    coverage = Coverage({"x": Row(10_000, seen)}, Counter(possible[:kinds]), set(possible))
    result = demand_coverage(CoveredResult(coverage=coverage), PROFILES["ci"])
    assert result.verdict == (HOLDS if words is None else HARNESS_FAILED)
    assert result.failure == (None if words is None else f"too little was run: {words}")
