"""Real agents that are killed while they stop their workers, as ``subprocess.run`` does after a Ctrl-C."""

import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from rallypoint.live.processes.child import wait_until
from rallypoint.live.processes.network import ENDPOINT, isolated

pytestmark = pytest.mark.ci

SCRIPT = """
import os, signal, sys, time
def say(word):
    with open("events", "a") as events:
        print(word, file=events)
def save(*_):
    say("saving")
    while not os.path.exists("disk is done"):
        time.sleep(0.01)
    say("saved")
    sys.exit()
signal.signal(signal.SIGINT, save)
is_first = not os.path.getsize("events")
say("started")
time.sleep(120 * is_first)
"""


@isolated(240)
def test_the_save_is_completed_and_a_new_agent_starts_its_worker_only_then():
    signal.signal(signal.SIGINT, signal.default_int_handler)  # An agent leaves an ignored signal alone.
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "train.py").write_text(SCRIPT)
        events, log = folder / "events", folder / "log"
        events.touch()
        output = stack.enter_context(log.open("a"))

        def start_agent():
            launch = ["--rdzv-backend=rallypoint-c10d", f"--rdzv-endpoint={ENDPOINT}", "train.py"]
            command = [sys.executable, "-m", "torch.distributed.run", *launch]
            agent = stack.enter_context(subprocess.Popen(command, cwd=folder, stderr=output))
            stack.callback(agent.kill)
            return agent

        first = start_agent()
        assert wait_until(lambda: "started" in events.read_text(), 90), log.read_text()
        first.send_signal(signal.SIGINT)
        assert wait_until(lambda: "saving" in events.read_text(), 30), log.read_text()
        first.kill()
        second = start_agent()
        assert wait_until(lambda: "dead agent" in log.read_text() or second.poll() is not None, 90), log.read_text()
        (folder / "disk is done").touch()
        assert second.wait(60) == 0, log.read_text()
        assert events.read_text().split() == ["started", "saving", "saved", "started"], log.read_text()
