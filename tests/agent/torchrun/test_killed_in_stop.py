"""Real agents that are killed while they stop their workers, as ``subprocess.run`` does after a Ctrl-C."""

import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from samples import slow_except

from rallypoint.impl.agent.workers.fencing import await_orphaned_guards
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import ENDPOINT, isolated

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
def train():
    say("started")
    time.sleep(120 * is_first)
"""
TRAINING = {
    "off": "train()",
    "on": """
from rallypoint.worker import rounds
for round in rounds({"loss": 0}, backend="gloo"):
    with round:
        for step in round.steps(1):
            train()
            with round.commit():
                pass
""",
}
SLEEPING_AGENT = """
import time
from rallypoint.impl.agent.workers.fencing import Guard
from rallypoint.impl.agent.workers.guard import create_token
guard, token = Guard(run_id="shared"), create_token()
guard.tell("round", token)
guard.set_deadline(0)
while not guard.has_expired(token):  # This shows that the guard has started.
    time.sleep(0.01)
print(flush=True)
open(0).read()
"""


@pytest.mark.parametrize("keep_workers", slow_except(list(TRAINING), "on"))
@isolated(240)
def test_the_save_is_completed_and_a_new_agent_starts_its_worker_only_then(keep_workers):
    signal.signal(signal.SIGINT, signal.default_int_handler)  # An agent leaves an ignored signal alone.
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "train.py").write_text(SCRIPT + TRAINING[keep_workers])
        events, log = folder / "events", folder / "log"
        events.touch()
        output = stack.enter_context(log.open("a"))

        def start_agent():
            launch = ["--rdzv-backend=rallypoint-c10d", f"--rdzv-endpoint={ENDPOINT}", "--rdzv-id=job"]
            launch += [f"--rdzv-conf=keep_workers={keep_workers}", "train.py"]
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


def test_a_living_agent_in_a_container_is_not_taken_for_dead():
    container = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*container, sys.executable, "-c", SLEEPING_AGENT], **pipes) as agent:
        assert agent.stdout.readline()
        assert await_orphaned_guards("shared", 0) == []
