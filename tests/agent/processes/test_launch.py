"""Which commands count as the same: only the time of the launch and the details of a process may differ."""

import json
import os
import subprocess
import sys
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


ARGUMENTS = """
import argparse, collections, dataclasses, functools, json, multiprocessing, os, socket, sys, threading

from rallypoint.impl.agent.launch import describe_launch

@dataclasses.dataclass
class Settings:
    rate: float
    extra: object

class Plain:
    def __init__(self, rate):
        self.rate, self.itself, self._pid = rate, self, os.getpid()

class Printed(Plain):
    def __repr__(self):
        return f"Printed({self.rate}, {names}, {id(self)}, {hex(id(self))})"

def decay(step): ...

names = set("abcdefghijklmnop")
files = [socket.socket() for _ in range(int(os.environ["PYTHONHASHSEED"]))]
for rate in 0.1, 0.2:
    kinds = {
        "function": Settings(rate, decay),
        "lambda": (rate, lambda: 0),
        "method": [rate, Plain(rate).__init__],
        "partial": functools.partial(decay, Plain(rate)),
        "object": Plain(rate),
        "own repr": Printed(rate),
        "set": {rate, *names},
        "nested set": argparse.Namespace(rate=rate, names=[frozenset(names)]),
        "dictionary": dict.fromkeys(names, rate),
        "named tuple": collections.namedtuple("Pair", "rate names")(rate, names),
        "resources": [rate, files[-1], threading.Lock(), threading.current_thread(), multiprocessing.Pipe()],
        "text": f"--rate={rate} {decay}",
    }
    print(json.dumps({kind: describe_launch("r", decay, [value]) for kind, value in kinds.items()}))
"""


@pytest.fixture(scope="module")
def two_processes():
    """Each describes every kind of argument with two different values."""

    def describe(seed):
        environment = os.environ | {"PYTHONHASHSEED": seed}
        lines = subprocess.check_output([sys.executable, "-c", ARGUMENTS], env=environment).splitlines()
        return [
            {kind: Launch(role, *map(tuple, words)) for kind, (role, *words) in json.loads(line).items()}
            for line in lines
        ]

    return describe("1"), describe("2")


@pytest.mark.ci
def test_the_details_of_a_process_are_no_difference_but_a_value_is_one(two_processes):
    (first, _), (same, other) = two_processes
    for kind, launch_before in first.items():
        job = merge_launches([launch_before])
        assert not runs_other_command(same[kind], job, is_relaunch=True), kind
        assert why_another_job(same[kind], job, came_late=False) == "", kind
        assert runs_other_command(other[kind], job, is_relaunch=True), kind
        assert why_another_job(other[kind], job, came_late=False) == "it ran another command", kind


@pytest.mark.ci
def test_a_launch_with_such_details_matches_a_stored_one_without_stable_digests(two_processes):
    (first, _), (same, _) = two_processes
    for kind, launch_before in first.items():
        assert not runs_other_command(same[kind], [Launch("r", launch_before.command)], is_relaunch=True), kind


def test_plain_arguments_keep_their_stored_digests():
    stored = [Launch("r", ("06f7731c", "39749054", "af613771", "e25fb877", "5822c9f6"))]
    assert not runs_other_command(describe_launch("r", print, ["a", (1,), {"b": [0.5]}]), stored, is_relaunch=True)
    assert runs_other_command(describe_launch("r", print, ["a", (1,), {"b": [0.6]}]), stored, is_relaunch=True)
