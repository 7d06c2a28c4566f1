"""An agent asks the store while its node joins. Those requests are no steps of the protocol, and the trace holds."""

import os
import re

import pytest
from samples import slow_except
from whole_jobs import Job

from rallypoint.cli.main import main
from rallypoint.testing.agent.jobs.torchrun_job import BACKENDS
from rallypoint.testing.processes.network import isolated


@pytest.mark.ci
@pytest.mark.parametrize("backend", slow_except(BACKENDS, "rallypoint-etcd"))
@isolated(400)
def test_a_job_that_restarts_grows_and_has_a_standby_holds(backend, tmp_path):
    os.environ["RALLYPOINT_TRACE"] = str(tmp_path)
    job = Job(backend, "1:3", "--max-restarts=2", conf="last_call_timeout=2").started("A")
    job.start("B")
    job.trains("AB").touch("fail-B")
    job.trains("AB", 1).start("C")
    job.trains("ABC", 1).add_standby("D")
    job.touch("fail-C")
    job.trains("ABC", 2).finishes("ABCD", failures=2)
    command = ["trace", str(tmp_path), "--json", str(tmp_path / "result")]
    assert main(command) == 0
    assert '"start": 11' in (tmp_path / "result").read_text()
    for files in ("*.jsonl", "jobs/*.trace"):
        min(tmp_path.glob(files)).unlink()
    assert main(command) == 1
    assert set(re.findall('"verdict": "(.*)"', (tmp_path / "result").read_text())) == {"not checked"}
