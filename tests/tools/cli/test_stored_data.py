"""What users have stored still opens, whole. The samples are in ``tests/stored``."""

import json
import re

import pytest
from samples import slow_except
from stored_data import stored

from rallypoint.cli import replay
from rallypoint.cli.main import main
from rallypoint.model.agent.job.record import SUCCEEDED, decode_record
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.core.codec import decode, encode
from rallypoint.testing.model_walks.paths import ModelPath
from rallypoint.testing.model_walks.walks import Walk
from rallypoint.testing.schedule import Start

SCHEDULES = {
    "fe4b8a2/arrivals": ("rallypoint-etcd", 6),
    "fe4b8a2/commands": ("rallypoint-etcd", 3),
    "1e64590/backend": ("rallypoint-etcd-v2", 6),
    "cf02cc5/job": ("rallypoint-etcd3", 6),
    "cf02cc5/short-job": ("rallypoint-c10d", 3),
    "ee20036/machine": ("rallypoint-etcd3", 4),
    "22373ea/version-2": ("rallypoint-c10d", 2),
    "5bb3a951/time-limits": ("rallypoint-etcd", 6),
}
"""The backend of each, and how many nodes it starts."""
RUN_IN_CI = "ee20036/machine", "22373ea/version-2", "cf02cc5/short-job", "5bb3a951/time-limits"


def schedule_file(name):
    commit, _, stem = name.partition("/")
    return stored(commit, f"schedules/{stem}.json")


def is_kept(written, read):
    """Return whether each field of a stored array has its value. The reader may append further fields."""
    if isinstance(written, list):
        return len(written) <= len(read) and all(map(is_kept, written, read))
    return written == read


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_keeps_its_backend_and_its_nodes(name):
    _, schedule = replay.read(schedule_file(name))
    assert (schedule.job.backend, sum(isinstance(step, Start) for step in schedule.steps)) == SCHEDULES[name]


def test_a_path_and_a_walk_open():
    written, path = replay.read(schedule_file("fe4b8a2/path"))
    assert isinstance(path, ModelPath)
    assert len(path.path) == len(written["path"]) == 14
    assert replay.read(schedule_file("fe4b8a2/walk"))[1] == Walk("lost-reply/1", 1)


@pytest.mark.ci
@pytest.mark.parametrize(
    "name",
    slow_except(
        [*RUN_IN_CI, "fe4b8a2/path", "1e64590/backend"],
        *RUN_IN_CI,
    ),
)
def test_a_schedule_runs_and_holds(name):
    assert main(["replay", str(schedule_file(name))]) == 0


@pytest.mark.parametrize("commit", ["cf02cc5", "a319ea46"])
def test_the_record_and_the_roster_of_a_job_keep_every_field(commit):
    record_text, roster_text = (stored(commit, f"job/{name}").read_bytes() for name in ("record", "roster"))
    record, roster = decode_record(record_text), decode(Roster, roster_text)
    assert (record.phase, record.round, record.restarts) == (SUCCEEDED, 2, 1)
    assert [member.hostname for member in roster.members] == ["127.0.0.1", "127.0.0.2"]
    assert is_kept(json.loads(record_text), json.loads(encode(record)))
    assert is_kept(json.loads(roster_text), json.loads(encode(roster)))


@pytest.mark.parametrize("commit", ["5b6c0fd", "a319ea46"])
def test_a_history_shows_its_rounds_and_its_failure(commit, tmp_path):
    assert main(["status", str(stored(commit, "logs")), "--json", str(tmp_path / "status.json")]) == 0
    [job] = json.loads((tmp_path / "status.json").read_text())["jobs"]
    assert (job["state"], [round["members"] for round in job["rounds"]]) == (
        "succeeded",
        [["127.0.0.1", "127.0.0.2"]] * 2,
    )
    assert job["failures"] == [{"host": "127.0.0.2", "kind": "failed", "times": 1}]


@pytest.mark.ci
@pytest.mark.parametrize("commit", slow_except(["ee20036", "22373ea", "a319ea46"], "ee20036", "22373ea"))
def test_the_trace_of_a_job_is_valid(commit, capsys):
    assert main(["trace", str(stored(commit, "traces"))]) == 0
    assert re.search(r"holds: the agents' decisions.* 2 plans, \d+ writes, 4 starts", capsys.readouterr().out)


@pytest.mark.ci
def test_a_trace_of_the_dynamic_rendezvous_is_valid(request, capsys):
    assert main(["trace", str(request.path.parents[1] / "traces/1e64590")]) == 0
    assert "1 run, 24 events: 1 holds" in capsys.readouterr().out
