"""The state machine for checkpoints finds planted faults, and those of an earlier release."""

import shutil
from unittest import mock

import pytest
from checkpoint_machine import CheckpointMachine
from checkpoint_releases import RELEASED
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test
from test_checkpoint_machine import save_one_step_many_times

from rallypoint.impl.checkpoints import files, marks, owner
from rallypoint.model.checkpoints.choice import Status

pytestmark = pytest.mark.ci


def test_the_earlier_release_deletes_too_early_if_a_step_is_saved_many_times():
    with pytest.raises(AssertionError, match="deleted too early"):
        save_one_step_many_times(CheckpointMachine(RELEASED))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "finding"),
    [
        ("move", "the best checkpoint is lost"),
        ("rollback", "is of an abandoned history"),
        ("power", "is not complete|the last complete checkpoint is lost"),
        ("kill", "the space is not bounded"),
        ("damage", "is not complete"),
        ("copy", "is not complete|deleted too early|is lost"),
    ],
)
def test_the_machine_finds_the_faults_of_the_earlier_release(fault, finding):
    search = settings(max_examples=500, phases=[Phase.generate], report_multiple_bugs=False)
    with pytest.raises(AssertionError, match=finding):
        run_state_machine_as_test(lambda: CheckpointMachine(RELEASED, [fault]), settings=search)


def take_unmarked_for_unfinished(checkpoint, read_status=marks.read_status):
    status = read_status(checkpoint)
    return Status.UNFINISHED if status in (Status.UNKNOWN, Status.DAMAGED) else status


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "planted", "finding"),
    [
        (["copy"], (marks, "read_status", take_unmarked_for_unfinished), "deleted too early"),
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


@pytest.mark.slow
def test_the_earlier_release_passes_without_those_faults():
    run_state_machine_as_test(lambda: CheckpointMachine(RELEASED, []), settings=settings(max_examples=20))
