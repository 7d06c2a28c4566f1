"""Which commands count as the same: only the time of the launch and the details of a process may differ."""

from datetime import datetime, timedelta, timezone
from unittest import mock

import pytest

from rallypoint.impl.agent import launch
from rallypoint.impl.agent.launch import describe_launch
from rallypoint.model.agent.job.identity import Launch, merge_launches, runs_other_command, why_another_job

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
    assert why_another_job(again, job, came_late=False) == ""


@pytest.mark.parametrize(
    ("first", "later"),
    [("--day=2030-01-01", "--day=2030-01-02"), ("--seed=%H%M", "--seed=%H%M"), ("--steps=%H%M%S", "--steps=%H%M%S")],
)
def test_other_dates_and_plain_numbers_must_be_equal(launched_at, first, later):
    assert runs_other_command(launched_at(LATER, later), [launched_at(FIRST, first)], is_relaunch=True)


def test_an_address_is_no_difference_even_to_a_stored_launch_without_stable_digests():
    first, again, other = (
        describe_launch("r", print, [f"--rate={rate} <function decay at 0x7f{process}>"])
        for process, rate in enumerate([0.1, 0.1, 0.2])
    )
    assert not runs_other_command(again, merge_launches([first]), is_relaunch=True)
    assert not runs_other_command(again, [Launch("r", first.command)], is_relaunch=True)
    assert runs_other_command(other, merge_launches([first]), is_relaunch=True)


def test_plain_arguments_keep_their_stored_digests():
    stored = [Launch("r", ("06f7731c", "39749054", "af613771", "e25fb877", "5822c9f6"))]
    assert not runs_other_command(describe_launch("r", print, ["a", (1,), {"b": [0.5]}]), stored, is_relaunch=True)
    assert runs_other_command(describe_launch("r", print, ["a", (1,), {"b": [0.6]}]), stored, is_relaunch=True)
