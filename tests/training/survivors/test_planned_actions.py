"""Commands on real workers that hold a state. tests/agent/simulation/test_last_copy.py has their rules."""

import io
import json
import secrets
import socket
from contextlib import closing, redirect_stderr, redirect_stdout
from unittest.mock import patch

import pytest
from surviving_jobs import SurvivingJob

from rallypoint.cli.main import main
from rallypoint.impl.rounds.link import AgentLink
from rallypoint.live.processes.network import isolated
from rallypoint.model.workers.parking import Word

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


def test_an_agent_that_was_started_before_an_upgrade_gets_only_the_fields_that_it_knows():
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as worker,
    ):
        listener.bind(f"\0rallypoint-{secrets.token_hex(16)}")
        listener.listen()
        worker.connect(listener.getsockname())
        with listener.accept()[0] as agent, closing(AgentLink(worker)) as link:
            link.offer_to_park(Word(is_listening=True), lambda: None)
            assert json.loads(agent.recv(1000)) == [True, False, "", False, False]
