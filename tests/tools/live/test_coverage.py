"""The coverage of live runs adds up and can be saved, and a run that covers too little fails."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import worker as machine
from rallypoint.model.etcd.store import Store
from rallypoint.model.etcd.worker import Rules, Worker
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS
from rallypoint.model.walks import Graph
from rallypoint.testing.model_walks import walks
from rallypoint.testing.model_walks.paths import UNPLAYABLE
from rallypoint.testing.traces.record import MEET, Attempt, History, Record
from rallypoint.testing.validation import list_steps
from tools.walks.coverage import Coverage, Row, possible_kinds
from tools.walks.profiles import PROFILES, CoveredResult, demand_coverage


def recorded(rules: Rules) -> History:
    """Return the records of one node that joins alone and loses the reply to its first write."""
    worker, store = Worker("0.0"), Store()
    history: History = [Attempt(0, worker)]
    store, _ = etcd.apply(store, machine.want(rules, worker))
    history.append(Record(0, MEET, machine.want(rules, worker), None, 0))
    while worker.pc != machine.MEMBER:
        ready = machine.last_call_over(worker) if machine.owns_last_call(rules, worker) else worker
        request = machine.want(rules, ready)
        store, reply = etcd.apply(store, request)
        history.append(Record(len(history) - 1, MEET, request, reply, store.index))
        worker = machine.step(rules, ready, reply)
    return history


def test_a_recorded_run_adds_its_kinds() -> None:
    kinds = Counter(list_steps(Rules(1, 2), recorded(Rules(1, 2))))
    assert kinds["Create > read"] == 1  # The retry fails because the first write succeeded.
    assert kinds["LastCallOver > freeze"] == 1
    assert kinds["Confirm > member"] == 1
    assert not [kind for kind in kinds if kind.startswith("Deadline")]


def test_what_is_possible_comes_from_the_model() -> None:
    configs = walks.configurations()
    kinds = possible_kinds([Graph(configs["lost-reply"])], UNPLAYABLE)
    assert {"Publish > peers", "Join > wait_final", "LoseReply of Confirm", "ExpireKey"} <= kinds
    assert not [kind for kind in kinds if kind.startswith(("WakeEarly", "Crash", "Deadline"))]


def test_the_report_lists_the_steps_that_were_never_seen() -> None:
    coverage = Coverage({"x": Row(10, 4, {"WakeEarly": 2}, 1)}, Counter({"A": 3}), {"A", "B > c"})
    assert coverage.never() == ["B > c"]
    text = "\n".join(coverage.report({"WakeEarly": "the reason"}))
    assert "never seen: B > c" in text
    assert "in all 40.0% of the transitions" in text
    assert "1 of 2 kinds of steps" in text
    assert "WakeEarly: 2 transitions cannot be taken live: the reason" in text
    assert "1 transitions are only behind those" in text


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
