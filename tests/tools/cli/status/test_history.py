"""``rallypoint status`` shows the history that the log tells, so that an alert can see a shrunken job."""

import json
import re
import signal

import pytest
from click.testing import CliRunner
from whole_jobs import Job

from rallypoint.cli.agent.status.command import command
from rallypoint.testing.agent.jobs.torchrun_job import BACKENDS
from rallypoint.testing.processes.network import isolated


@pytest.mark.ci
@pytest.mark.parametrize("backend", BACKENDS)
@isolated(300)
def test_text_json_and_metrics_show_a_standby_and_a_lost_node(backend, tmp_path):
    job = Job(backend, "1:2").started("AB")
    where = ["--endpoint", job.endpoint, "--run-id", "job"]
    job.start("C")
    job.says("C", "waiting as a standby")
    printed = CliRunner().invoke(command, where, catch_exceptions=False).output
    rows = re.findall(r"^│ (\S+) +│ (\d*) +│ (\w+) ", printed, re.M)
    assert rows == [("127.0.0.1", "0", "member"), ("127.0.0.2", "1", "member"), ("127.0.0.3", "", "standby")], printed
    assert "protocol" not in printed
    job.send_signal("C", signal.SIGTERM)
    job.ends(C=1)
    job.kill("B")
    job.trains("A")
    printed = CliRunner().invoke(command, [*where, "--json", str(tmp_path / "status")], catch_exceptions=False).output
    told = json.loads((tmp_path / "status").read_text())["job"]
    assert (told["round"], told["nodes"], told["largest_size"]) == (2, ["127.0.0.1"], 2)
    line = told["history"][-1]["text"]
    assert ("lost 127.0.0.2" in line, line in printed, line in job.log("A")) == (True, True, True)
    assert re.search(r"^job +round 2 ", printed, re.M)
    assert told["failures"] == [{"host": "127.0.0.2", "kind": "lost", "times": 1}]
    assert told["time_lost_s"] > 0
    printed = CliRunner().invoke(command, [*where, "--internals"], catch_exceptions=False).output
    assert re.search(r"^│ 127\.0\.0\.1 +│ \S+ +│ member 0 ", printed, re.M), printed
    metrics = CliRunner().invoke(command, [*where[:2], "--metrics"]).output
    for sample in ('job_nodes{run_id="job"} 1', 'job_largest_nodes{run_id="job"} 2', '{round="1",run_id="job"} 2'):
        assert sample in metrics
    assert 'rallypoint_host_failures{host="127.0.0.2",kind="lost",run_id="job"} 1' in metrics


@pytest.mark.ci
@isolated(300)
def test_text_and_json_name_the_first_failure(tmp_path):
    job = Job("rallypoint-c10d", "2", "--max-restarts=1").started("AB")
    where = ["--endpoint", job.endpoint, "--json", str(tmp_path / "status")]

    def status():
        printed = CliRunner().invoke(command, where, catch_exceptions=False).output
        return " ".join(printed.split()), json.loads((tmp_path / "status").read_text())["runs"]["job"]["job"]

    printed, told = status()
    assert ("first failure" in printed, told["first_failure"]) == (False, None)
    job.touch("fail-B")
    job.trains("AB", restarts=1)
    printed, told = status()
    failure = told["first_failure"]
    assert (failure["round"], failure["host"], bool(failure["exit_code"])) == (1, "127.0.0.2", True)
    assert (
        f"first failure in round 1, a worker failed on 127.0.0.2: rank 1, exit code {failure['exit_code']}" in printed
    )
