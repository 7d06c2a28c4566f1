"""Which commands count as the same: the time of the launch may differ, and nothing else."""

from datetime import datetime, timedelta, timezone
from unittest import mock

import pytest

from rallypoint.impl.agent import launch
from rallypoint.impl.agent.launch import describe_difference, describe_launch
from rallypoint.model.job.identity import merge_launches, runs_other_command, why_another_job

FIRST = datetime(2031, 3, 30, 23, 59, 41, 123456, timezone(timedelta(hours=8)))
LATER = FIRST + timedelta(days=2, minutes=37, seconds=5)


@pytest.fixture
def launched_at(monkeypatch):
    def describe(moment, *formats):
        clock = mock.Mock(**{"now.return_value.astimezone.return_value": moment + timedelta(minutes=3)})
        monkeypatch.setattr(launch, "datetime", clock)
        return describe_launch("r", "train", [moment.strftime(form) for form in formats])

    return describe


@pytest.mark.parametrize(
    "form", ["%H.%M.%S", "%Y%m%d_%H%M%S", "%F", "%FT%T", "%s", "%b%d_%H-%M-%S", "%m%d-%H%M", "%y%m%d%H%M%S.%f"]
)
def test_a_relaunch_may_have_another_launch_time(launched_at, form):
    first, later = (moment.astimezone() if form == "%s" else moment for moment in (FIRST, LATER))
    job = merge_launches([launched_at(first, f"--dir=stage1_{form}")] * 2)
    again = launched_at(later, f"--dir=stage1_{form}")
    assert not runs_other_command(again, job, is_relaunch=True)
    assert runs_other_command(launched_at(later, f"--dir=stage2_{form}"), job, is_relaunch=True)
    assert why_another_job(again, job, came_late=False, ran_before=False) == ""
    assert why_another_job(again, job, came_late=True, ran_before=False) == "it ran another command"


@pytest.mark.parametrize(
    ("first", "later"),
    [("--day=2030-01-01", "--day=2030-01-02"), ("--seed=%H%M", "--seed=%H%M"), ("--steps=%H%M%S", "--steps=%H%M%S")],
)
def test_other_dates_and_plain_numbers_must_be_equal(launched_at, first, later):
    assert runs_other_command(launched_at(LATER, later), [launched_at(FIRST, first)], is_relaunch=True)


@pytest.mark.parametrize(
    ("program", "args", "difference"),
    [
        ("train", ["--lr=2", "--token", "a"], "argument 1 (--lr=2)"),
        ("train", ["--lr=1", "--token", "b"], "argument 3"),
        ("train", ["--lr=1"], "arguments that it lacks"),
        ("eval", ["--lr=1", "--token", "a"], "its program (eval)"),
    ],
)
def test_the_difference_is_shown_without_secrets(program, args, difference):
    job = [describe_launch("r", "train", ["--lr=1", "--token", "a"])]
    assert describe_difference(describe_launch("r", program, args), job, program, args) == difference
