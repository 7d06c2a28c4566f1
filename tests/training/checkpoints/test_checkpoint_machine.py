"""No fault loses a checkpoint. test_checkpoint_oracle.py shows that the state machine would notice a loss."""

import pytest
from checkpoint_machine import CheckpointMachine
from hypothesis import settings
from hypothesis.stateful import (
    run_state_machine_as_test,
)
from samples import sized

pytestmark = pytest.mark.ci


def test_restarts_that_save_the_same_step_again_do_not_fill_the_volume():
    state = CheckpointMachine()
    try:
        state.begin(size=2, uses_trainer=False, keep=1)
        state.save(is_best=False)
        for _ in range(6):
            state.launch()
            state.save(is_best=False, order=1, steps=0)
            state.the_choice_is_safe()
            state.the_space_is_bounded()
    finally:
        state.teardown()


@pytest.mark.parametrize(
    ("size", "uses_trainer", "rule", "arguments"),
    [
        (2, False, "save_on_one_rank", {"rank": 0, "steps": [2, 3], "times": 6}),
        (2, False, "save_on_one_rank", {"rank": 1, "steps": [2, 3], "times": 6}),
        (2, False, "fail_in_one_save", {"rank": 1, "steps": 3, "times": 9, "restarts": False}),
        (2, False, "fail_in_one_save", {"rank": 0, "steps": 3, "times": 9, "restarts": True}),
        (1, True, "fail_in_one_save", {"rank": 0, "steps": 3, "times": 9, "restarts": True}),
    ],
)
def test_an_incomplete_save_stays_until_its_step_is_reached_and_fills_no_volume(size, uses_trainer, rule, arguments):
    state = CheckpointMachine()
    try:
        state.begin(size=size, uses_trainer=uses_trainer, keep=1)
        getattr(state, rule)(**arguments)
        state.the_space_is_bounded()
        for _ in range(5):
            state.save(order=-1)
            state.nothing_is_deleted_too_early()
        assert {save.step for save, _ in state.list_parts()} == {5}
    finally:
        state.teardown()


def save_one_step_many_times(state):
    try:
        state.begin(size=2, uses_trainer=False, keep=1)
        for steps, order in [(1, 1), (1, 1), (0, 1), (0, 1), (0, -1)]:
            state.save(steps=steps, order=order)
            state.nothing_is_deleted_too_early()
        state.save_in_part([0, 8, 0], steps=0, is_best=False)
        state.the_choice_is_safe()
    finally:
        state.teardown()


def test_a_step_that_is_saved_many_times_always_has_a_whole_checkpoint():
    save_one_step_many_times(CheckpointMachine())


def test_a_protected_checkpoint_keeps_its_best_one_when_its_step_is_saved_again():
    state = CheckpointMachine()
    try:
        state.begin(size=1, uses_trainer=True, keep=1)
        state.save(is_best=True)
        state.protect_the_newest_checkpoint()
        state.save(is_best=True, steps=0)
        state.the_choice_is_safe()
    finally:
        state.teardown()


def test_a_stale_trainer_that_overtakes_the_job_loses_no_step_although_its_best_checkpoint_is_gone():
    state = CheckpointMachine()
    try:
        state.begin(size=1, uses_trainer=True, keep=1)
        state.save(is_best=True)
        state.become_stale()
        state.save(is_best=True)
        state.save_as_stale_workers(index=0, steps=3)
        state.launch()
        assert state.job.step == 4
        state.save()
        state.the_choice_is_safe()
    finally:
        state.teardown()


@pytest.mark.parametrize(
    ("size", "uses_trainer", "rule", "arguments"),
    [
        (1, False, "compress_after_each_save", {"spares_newest": False, "times": 1, "order": 1}),
        (2, False, "compress_after_each_save", {"spares_newest": True, "times": 7, "order": 1}),
        (1, True, "compress_after_each_save", {"spares_newest": False, "times": 1, "order": 1}),
        (1, True, "shorten_the_state_of_trainer", {"is_in_place": True}),
        (1, True, "shorten_the_state_of_trainer", {"is_in_place": False}),
        (2, False, "add_a_file_while_other_ranks_save", {"rank": 0, "is_renamed": True}),
        (2, False, "add_a_file_while_other_ranks_save", {"rank": 1, "is_renamed": False}),
        (1, False, "save_each_step_twice", {}),
    ],
)
def test_an_ordinary_program_loses_neither_progress_nor_space(size, uses_trainer, rule, arguments):
    state = CheckpointMachine()
    try:
        state.begin(size=size, uses_trainer=uses_trainer, keep=2)
        getattr(state, rule)(**arguments)
        state.the_choice_is_safe()
    finally:
        state.teardown()


def test_no_fault_loses_a_checkpoint_or_fills_the_volume():
    size = settings(max_examples=sized(ci=8, slow=300), stateful_step_count=25)
    run_state_machine_as_test(CheckpointMachine, settings=size)
