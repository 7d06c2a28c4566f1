"""``rallypoint status LOG_DIR`` tells a job's history, whatever has happened to its agents, clocks and files."""

import json
import shutil
import time

import pytest
from histories import BEGAN, Agent, write_end, write_round, write_short_job
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families

from rallypoint.agent.history.files import read_files
from rallypoint.agent.history.jobs import find_jobs
from rallypoint.cli.agent.status.page import draw_page
from rallypoint.cli.main import main


@pytest.fixture
def show(tmp_path, capsys):
    """Return the jobs in the JSON file, and what was printed."""

    def call(*arguments):
        assert main(["status", *map(str, arguments), "--json", str(tmp_path / "told.json")]) == 0
        return json.loads((tmp_path / "told.json").read_text())["jobs"], "".join(capsys.readouterr())

    return call


def assert_is_short_job(job):
    assert (job["state"], job["time_lost_s"], job["is_time_lost_complete"]) == ("succeeded", 30, True)
    assert (job["ended"] - job["began"], job["training_share"]) == pytest.approx((1000, 0.94))
    assert [round["members"] for round in job["rounds"]] == [["gpu1", "gpu2"], ["gpu1", "gpu3"]]
    assert job["failures"] == [{"host": "gpu2", "kind": "lost", "times": 1}]


@pytest.mark.parametrize("skews_s", [(0, 0, 0), (0, 4000, -9000), (77, -5, 3)])
@pytest.mark.parametrize("folders", ["a", "abc"])
def test_neither_clocks_nor_folders_change_the_history(folders, skews_s, tmp_path, show):
    write_short_job([tmp_path / name for name in folders], skews_s)
    [job], printed = show(*(tmp_path / name for name in folders))
    assert_is_short_job(job)
    assert "gpu2: the node was lost once" in printed
    assert show(tmp_path)[0] == [job]


def test_one_nodes_folder_tells_of_the_whole_job(tmp_path, show):
    write_short_job([tmp_path / name for name in "abc"])
    assert_is_short_job(*show(tmp_path / "a")[0])


def test_a_standby_that_was_drained_in_the_last_round_is_in_the_text_and_on_the_page(tmp_path, show):
    member, drained, standby = (Agent(tmp_path, f"gpu{number}") for number in (1, 2, 3))
    write_round([member], 1, 10)
    drained.write(50, "exit", error="an operator has drained this node")
    write_end([member], 100, "failed")
    standby.write(101, "exit", error="the run is closed")
    _, printed = show(tmp_path, "--html", tmp_path / "job.html")
    for text in printed, (tmp_path / "job.html").read_text():
        assert ("gpu2 left at" in text, "has drained this node" in text, "gpu3 left" in text) == (True, True, False)


def test_a_drained_host_that_has_come_back_is_not_told_to_start_again(tmp_path, show):
    member, drained = Agent(tmp_path, "gpu1"), Agent(tmp_path, "gpu2")
    write_round([member], 1, 10)
    drained.write(50, "exit", error="an operator has drained this node. Start it again to let it join the job")
    write_round([member, Agent(tmp_path, "gpu2", 60)], 2, 70)
    _, printed = show(tmp_path)
    assert "has drained this node. It was started again" in printed


def test_a_nodes_own_total_of_the_time_lost_is_only_in_the_json(tmp_path, show):
    write_short_job([tmp_path / "a"])
    summary = "the job has succeeded in round 2 (restarts: 0; down 26.5 s in total)"
    for file in tmp_path.glob("a/*/*.jsonl"):
        file.write_text(file.read_text().replace("the job has succeeded", summary))
    [job], printed = show(tmp_path, "--html", tmp_path / "job.html")
    assert job["text"] == summary
    for text in printed, (tmp_path / "job.html").read_text():
        assert ("30.0 s" in text, "26.5 s" in text) == (True, False)


def test_broken_repeated_and_unknown_lines_do_no_harm(tmp_path, show):
    write_short_job([tmp_path / "a"])
    shutil.copytree(tmp_path / "a", tmp_path / "copy")
    file = min(tmp_path.glob("a/*/*.jsonl"))
    first, *others = file.read_bytes().splitlines(keepends=True)
    later = first.replace(b'"start"', b'"of a later release"')
    file.write_bytes(b"".join([first, first[:30], b"\n\0\0\xff\n[]\n\n", later, *others, *others, first[:9]]))
    [job], printed = show(tmp_path)
    assert_is_short_job(job)
    assert f"skipped 4 incomplete or invalid lines of {file}" in printed


@given(st.data())
def test_no_damage_to_a_file_breaks_the_page(tmp_path_factory, data):
    folder = tmp_path_factory.mktemp("damaged")
    write_short_job([folder])
    values = st.sampled_from([None, "", "\ud800", 0, 3, 9e9, -1, float("nan"), [], {}, True, "0001-01-01T00:00:00"])
    for file in sorted(folder.glob("*/*.jsonl")):
        lines = data.draw(st.lists(st.sampled_from(file.read_text().splitlines()), max_size=12))
        events = [json.loads(line) for line in lines]
        for event in events[: data.draw(st.integers(0, 2))]:
            event[data.draw(st.sampled_from(sorted(event)))] = data.draw(values)
        file.write_text("\n".join(map(json.dumps, events)))
    for job in find_jobs(read_files([folder])[0], BEGAN):
        assert 0 <= job.training_share <= 1
        assert draw_page(job).encode()


def test_files_that_just_end_are_of_a_running_job_only_for_a_while(tmp_path, show, monkeypatch):
    write_round([Agent(tmp_path, "gpu1")], 1, 10, until=600)
    [job], printed = show(tmp_path)
    assert (job["state"], job["ended"], "without an outcome" in printed) == ("silent", BEGAN + 600, True)
    monkeypatch.setattr(time, "time", lambda: BEGAN + 620)
    assert show(tmp_path)[0][0]["state"] == "running"


def test_the_last_error_is_shown_if_no_agent_could_record_the_outcome(tmp_path, show):
    write_round([agent := Agent(tmp_path, "gpu1")], 1, 10)
    agent.write(100, "stall", round=1, is_seen=True)
    agent.write(160, "exit", error="the store is gone")
    [job], _ = show(tmp_path)
    assert (job["state"], job["time_lost_s"], job["text"].endswith("gpu1: the store is gone")) == ("exited", 60, True)


def test_the_time_without_any_node_is_lost(tmp_path, show):
    write_round([first := Agent(tmp_path, "gpu1")], 1, 10)
    first.write(100, "exit", error="a signal")
    write_round([second := Agent(tmp_path, "gpu2", 690)], 2, 700)
    write_end([second], 1000)
    [job], _ = show(tmp_path)
    assert (job["time_lost_s"], job["is_time_lost_complete"]) == (620, False)


def test_rounds_of_which_no_file_tells_count_neither_as_lost_nor_as_training(tmp_path, show):
    write_round([agent := Agent(tmp_path, "gpu1")], 1, 10)
    agent.write(100, "stall", round=1, is_seen=True)
    write_round([agent], 5, 9000)
    write_end([agent], 9100)
    [job], _ = show(tmp_path)
    assert (job["time_lost_s"], job["is_time_lost_complete"], job["training_share"]) == (0, False, 0.75)


def test_two_jobs_with_one_run_id_stay_apart_and_keep_their_standbys(tmp_path, show):
    for job, at, outcome in (("first", 0, "failed"), ("second", 5000, "succeeded")):
        write_round([agent := Agent(tmp_path, "gpu1", at)], 1, at + 10, job=job)
        Agent(tmp_path, f"standby of the {job}", at + 50)
        write_end([agent], at + 100, outcome, job)
    jobs, printed = show(tmp_path)
    assert [(job["job_id"], job["state"]) for job in jobs] == [("first", "failed"), ("second", "succeeded")]
    assert ("2 jobs" in printed, "the job has succeeded" in printed) == (True, True)
    assert show(tmp_path, "--run-id", "first", "--html", tmp_path / "page")[0] == jobs[:1]
    page = (tmp_path / "page").read_text()
    assert ("standby of the first" in page, "standby of the second" in page) == (True, False)


def test_the_metrics_give_the_outcome_the_time_lost_and_the_failures(tmp_path, show):
    write_short_job([tmp_path])
    families = text_string_to_metric_families(show(tmp_path, "--metrics")[1])
    values = {(it.name, *it.labels.values()): it.value for family in families for it in family.samples}
    assert values["rallypoint_job_outcome", "succeeded", "run"] == 1
    assert values["rallypoint_job_outcome", "failed", "run"] == 0
    assert values["rallypoint_job_time_lost_seconds", "run"] == 30
    assert values["rallypoint_host_failures", "gpu2", "lost", "run"] == 1


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("nowhere", "nowhere is no folder"),
        ("empty", "has no files"),
        ("logs --run-id other", "the ids here are 'run'"),
        ("logs --watch", "are for a store"),
        ("--html page.html", "give the job's --log-dir"),
    ],
)
def test_a_mistake_gets_one_line(arguments, said, tmp_path, monkeypatch, capsys):
    write_short_job([tmp_path / "logs"])
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path)
    assert main(["status", *arguments.split()]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert said in line


def test_a_job_runs_from_its_first_progress_on(tmp_path, show, monkeypatch):
    write_round([Agent(tmp_path, "gpu1")], 1, 10)
    monkeypatch.setattr(time, "time", lambda: BEGAN + 31)
    assert show(tmp_path)[0][0]["text"].startswith("the job is running")


@pytest.mark.parametrize(("host", "skew_s"), [("gpu1", 0), ("gpu9", 0), ("gpu9", -20)])
@pytest.mark.parametrize("error", ["timed out", None])
def test_only_a_late_node_that_exits_with_0_belongs_to_an_earlier_success(host, skew_s, error, tmp_path, show):
    write_short_job([tmp_path])
    Agent(tmp_path, host, 1003, skew_s=skew_s).write(1033, "exit", error=error)
    assert [job["ending"] for job in show(tmp_path)[0]] == ["succeeded", *["failed"] * bool(error)]


def test_a_new_standby_does_not_hide_an_old_job_that_writes_rarely(tmp_path, show):
    write_round([Agent(tmp_path, "gpu1")], 1, 10, until=9000)
    Agent(tmp_path, "gpu2", 9200)
    assert len(show(tmp_path)[0]) == 1


def test_a_stop_is_recognized_in_files_that_tell_of_it_only_in_words(tmp_path, show):
    write_round([agent := Agent(tmp_path, "gpu1")], 1, 10)
    summary = "an operator has stopped the job in round 1"
    agent.write(99, "end", job="job", outcome="failed", summary=summary, is_member=True, failures=[])
    [job], _ = show(tmp_path)
    assert (job["state"], job["ending"], job["last_progress"]) == ("failed", "stopped", None)


@pytest.mark.parametrize(("other", "standstill_s"), [("standstill", 400), ("unwatched", 400), ("advancing", 0)])
def test_a_standstill_that_passes_is_no_training_unless_another_node_advances(other, standstill_s, tmp_path, show):
    write_round(agents := [Agent(tmp_path, "gpu1"), Agent(tmp_path, "gpu2")], 1, 10)
    for agent, pace in zip(agents, ("standstill", other), strict=True):
        for at, event in (30, "advancing"), (100, pace), (500, "advancing"):
            agent.write(at, event, round=1)
    write_end(agents, 1000)
    [job], _ = show(tmp_path)
    assert (job["standstill_s"], job["time_lost_s"]) == (standstill_s, 0)
    assert job["training_share"] == pytest.approx((970 - standstill_s) / 1000)


def test_a_standby_that_outlives_the_members_adds_no_training(tmp_path, show):
    write_round([Agent(tmp_path, "gpu1")], 1, 10, until=100)
    Agent(tmp_path, "gpu2").write(1000, "alive")
    assert show(tmp_path)[0][0]["training_share"] == pytest.approx(0.7)
