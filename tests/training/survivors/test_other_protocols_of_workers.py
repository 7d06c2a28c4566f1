"""A worker that runs ``rounds`` works only with an agent and with peers of its own protocol."""

import json
import os
import socket
from contextlib import closing
from pathlib import Path

import pytest
from forked_workers import ForkedJob

from rallypoint.impl.agent.workers.channels import CHANNEL_VARIABLE, Channel
from rallypoint.impl.core.version import RELEASE
from rallypoint.impl.training.rounds import link, meeting
from rallypoint.model.core.release import Release
from rallypoint.testing.processes.network import isolated
from rallypoint.worker import rounds

pytestmark = pytest.mark.ci
NEWER = Release(RELEASE.protocol + 1, "99.0")


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@isolated(120)
def log_of_failure(prepare):
    def worker():
        prepare()
        for round in rounds({}, backend="gloo"):
            with round:
                Path("trained").touch()

    assert not ForkedJob(worker, 2).run()
    assert not Path("trained").exists()
    return Path("log").read_text()


def test_workers_of_two_protocols_name_both_versions():
    def prepare():
        del os.environ[CHANNEL_VARIABLE]
        if os.environ["RANK"] == "1":
            meeting.RELEASE = NEWER

    log = log_of_failure(prepare)
    assert f"rank 1 runs rallypoint 99.0, and this worker runs rallypoint {RELEASE.version}" in log


def test_a_worker_refuses_an_agent_of_another_protocol():
    log = log_of_failure(lambda: setattr(link, "RELEASE", NEWER))
    assert f"the agent runs rallypoint {RELEASE.version}, and its worker runs rallypoint 99.0" in log


def test_an_agent_refuses_a_worker_that_compares_no_protocols():
    with closing(Channel()) as channel, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as worker:
        worker.connect(f"\0{channel.address}")
        worker.send(json.dumps([True, False, "", False, False]).encode())
        channel.receive()
        assert not channel.word.is_listening
        assert f"0.6.0 or older, and its agent runs rallypoint {RELEASE.version}" in channel.fatal_error
