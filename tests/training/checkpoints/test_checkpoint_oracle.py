"""The state machine for checkpoints finds planted faults."""

import shutil
from unittest import mock

import pytest
from checkpoint_machine import CheckpointMachine
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from rallypoint.impl.training.checkpoints import files, marks, owner
from rallypoint.model.training.checkpoints import choice
from rallypoint.model.training.checkpoints.choice import Status

pytestmark = pytest.mark.ci


def take_unmarked_for_unfinished(checkpoint, read_status=marks.read_status):
    status = read_status(checkpoint)
    return Status.UNFINISHED if status in (Status.UNKNOWN, Status.DAMAGED) else status


def choose_all_that_have_ended(checkpoints, own_start, _resumed):
    interrupted = [each for each in checkpoints if each.status is Status.UNFINISHED and each.start < own_start]
    return interrupted + [each for each in checkpoints if each.status is Status.FAILED]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "planted", "finding"),
    [
        (["copy"], (marks, "read_status", take_unmarked_for_unfinished), "deleted too early"),
        (["absence"], (choice, "choose_leftovers", choose_all_that_have_ended), "no checkpoint replaces"),
        (["error"], (choice, "choose_leftovers", choose_all_that_have_ended), "no checkpoint replaces"),
        (["error", "kill"], (choice, "choose_repeated", lambda *_: []), "the space is not bounded"),
        (["damage"], (marks, "find_damage", lambda _: None), "is not complete"),
        (["power"], (files, "sync_local_writes", lambda _: None), "is not complete|is lost"),
        (["bucket"], (owner, "_move_remaining_files", lambda *_: None), "is lost|cannot resume|is not complete"),
        (["protection", "move"], (marks, "erase", shutil.rmtree), "is not complete|deleted too early"),
    ],
)
def test_the_machine_finds_a_planted_fault(faults, planted, finding):
    search = settings(max_examples=500, phases=[Phase.generate], report_multiple_bugs=False)
    with mock.patch.object(*planted), pytest.raises(AssertionError, match=finding):
        run_state_machine_as_test(lambda: CheckpointMachine(faults=faults), settings=search)
