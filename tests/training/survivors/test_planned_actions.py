"""Commands on real workers that hold a state. tests/agent/simulation/test_last_copy.py has their rules."""

import io
from contextlib import redirect_stderr, redirect_stdout
from unittest.mock import patch

import pytest
from surviving_jobs import SurvivingJob

from rallypoint.cli.main import main
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
BUILDS_SLOWLY_AND_SAVES = """
signal.signal(signal.SIGTERM, lambda *_: say("saved", step=round.step) or os._exit(1))
while os.path.exists("slow"):
    time.sleep(0.1)
"""


def run(job, *arguments):
    with redirect_stdout(io.StringIO()), redirect_stderr(errors := io.StringIO()), patch("signal.signal"):
        return main([*arguments, "--endpoint", job.endpoint]), errors.getvalue()


@isolated(400)
def test_a_drain_waits_for_the_hand_over_and_a_stop_lets_the_script_save():
    job = SurvivingJob("rallypoint-etcd3", "1:2", before=BUILDS_SLOWLY_AND_SAVES)
    job.start("A")
    job.trains("A")
    job.touch("slow")
    job.start("B")
    job.says("A", "round 2:")
    assert run(job, "drain", "127.0.0.1", "--timeout=6")[0] == 1
    (job.path / "slow").unlink()
    code, errors = run(job, "drain", "127.0.0.1")
    assert (code, "workers' state" in errors) == (0, False), errors
    [begun] = job.trains("B")
    assert (begun["step"] > 0, job.repeated_steps(), begun["failures"]) == (True, 0, 0), job.logs()
    assert (job.said("saved"), "exitcode" in job.log("A")) == ([], False), job.logs()

    code, errors = run(job, "stop")
    assert (code, "what the script saves" in errors) == (0, True), errors
    job.ends(A=1, B=1)
    assert job.said("saved", node="B")[0]["step"] >= job.said("step")[-1]["step"]
