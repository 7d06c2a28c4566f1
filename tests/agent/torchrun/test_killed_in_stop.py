"""Real agents that are killed while they stop their workers, as ``subprocess.run`` does after a Ctrl-C."""

import signal
import subprocess
import sys

import pytest
from samples import slow_except
from warm_starts import WarmJob

from rallypoint.impl.agent.workers.fencing import await_orphaned_guards
from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci

SCRIPT = """
def save(*_):
    say("saving"), wait_for("disk is done"), open("saved", "w").close(), sys.exit()
signal.signal(signal.SIGINT, save)
def train():
    say("started", has_save=os.path.exists("saved"))
    time.sleep(300 * (os.environ["JOB_NODE"] == "A"))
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
    job = WarmJob(C10D, "1", conf=f"keep_workers={keep_workers}").runs(SCRIPT + TRAINING[keep_workers], "A")
    job.hears("started")
    job.send_signal("A", signal.SIGINT)
    job.hears("saving")
    job.kill_agent("A")
    job.start("A2")
    job.until(lambda: "dead agent" in job.log("A2") or "A2" in job.exit_codes())
    job.touch("disk is done")
    job.ends(A2=0)
    assert [line["has_save"] for line in job.said("started")] == [False, True], job.logs()


def test_a_living_agent_in_a_container_is_not_taken_for_dead():
    container = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*container, sys.executable, "-c", SLEEPING_AGENT], **pipes) as agent:
        assert agent.stdout.readline()
        assert await_orphaned_guards("shared", 0) == []
