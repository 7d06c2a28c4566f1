"""The part ``stateful`` of ``rallypoint check`` holds only if its examples have run and passed."""

import pytest
from planted_machines import with_bug

from rallypoint.cli.check import stateful
from rallypoint.cli.check.devices import find_devices
from rallypoint.testing.handlers.machine_runner import run_machine
from rallypoint.testing.handlers.machines import MACHINES

BACKEND = "rallypoint-etcd3"


def checked_row():
    [row] = stateful.check_machine(BACKEND, 2, 0, find_devices("cpu", None)).rows
    return row


@pytest.mark.parametrize("error", [AssertionError(), AssertionError("no store"), OSError("no store")], ids=repr)
def test_an_error_outside_of_the_examples_is_a_failure_of_the_harness(error, monkeypatch):
    def fail(*arguments):
        raise error

    monkeypatch.setattr(stateful, "run_machine", fail)
    assert checked_row().verdict == "harness failed"


@pytest.mark.ci
def test_a_duplicate_rank_is_a_violation_that_shows_its_example(monkeypatch):
    monkeypatch.setitem(MACHINES, BACKEND, with_bug(MACHINES[BACKEND], "rank_always_zero"))
    monkeypatch.setattr(stateful, "run_machine", lambda *arguments: run_machine(*arguments, shrinks=False))
    row = checked_row()
    assert row.verdict == "violated"
    assert "RankUnique: expected unique ranks" in row.detail
    assert "state.run_begins(" in row.detail
