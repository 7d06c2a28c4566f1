"""A launch and the workers that a dead agent has left running on its machine."""

import os
import sys

import pytest
from scripts import ScriptJob, needs_option
from test_processes import is_alive

from rallypoint.impl.agent.workers import guard, procfs
from rallypoint.testing.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci


def launch(job, node, *options, line=("driver.py",), **variables):
    """Launch as a program does that passes torchrun its options in code. The test can then vary these."""

    def prepare():
        sys.argv = list(line)
        os.environ.update({"JOB_NODE": "", "CUDA_VISIBLE_DEVICES": "0", **variables})

    job.launch(node, ["--rdzv-id=1", *options], prepare)


def kill_agent_and_leave_workers(job, node, pid):
    def is_held():
        guards = (it for it in job.descendants(node) if guard.read_variable(it, guard.OWNER_VARIABLE))
        return any(pid in procfs.list_held_processes(it) for it in guards)

    job.until(is_held)
    job.kill_agent(node)


@isolated(200)
def test_only_a_relaunch_ends_a_dead_agents_trainer_and_only_after_its_save():
    script = """
        if os.path.exists("began"):
            say("launched", is_whole=os.path.exists("whole"), is_alone=os.path.exists("ended")), sys.exit()
        import torch
        def train(until):
            while not os.path.exists(until):
                torch.ones(1, requires_grad=True).backward(), time.sleep(0.05)
        try:
            open("began", "w").close(), say("trains"), train("save")
            say("saves"), wait_for("go"), open("whole", "w").close()
            train("never")
        finally:
            open("ended", "w").close()
    """
    job, impatient = ScriptJob(C10D, "1").runs(script, ""), "--rdzv-conf=join_timeout=1"
    job.command = wrapped = ["sh", "-c", f"{sys.executable} train.py; exit $?"]
    launch(job, "first")
    (trainer,) = job.hears("trains")
    kill_agent_and_leave_workers(job, "first", trainer["pid"])

    launch(job, "line", line=["driver.py", "--seed=2"])
    launch(job, "devices", CUDA_VISIBLE_DEVICES="1")
    job.command = ["true"]
    launch(job, "program")
    job.command = wrapped
    launch(job, "variables", impatient, SEED="2")
    job.ends(line=0, devices=0, program=0, variables=1)

    job.touch("save")
    job.hears("saves")
    launch(job, "impatient", impatient)
    job.ends(impatient=1)
    assert str(trainer["pid"]) in job.log("impatient").rpartition("kill -KILL")[2]

    launch(job, "relaunch", SSH_TTY="/dev/pts/77")
    job.says("relaunch", "of a dead agent")
    job.touch("go")
    job.ends(relaunch=0)
    assert job.said("launched")[-1].items() >= {"is_whole": True, "is_alone": True}.items()


@needs_option("--shutdown-timeout")
@isolated(120)
def test_a_relaunch_kills_a_dead_agents_worker_that_has_done_no_work():
    job = ScriptJob(C10D, "1")
    job.write("train.sh", "[ -e began ] && exit; : > began; : > $$.pid; exec sleep 300")
    job.command = ["sh", "train.sh"]
    launch(job, "first")
    job.until(lambda: list(job.path.glob("*.pid")))
    worker = int(next(job.path.glob("*.pid")).stem)
    kill_agent_and_leave_workers(job, "first", worker)
    launch(job, "relaunch", "--shutdown-timeout=0", SEED="2")
    job.ends(relaunch=0)
    assert not is_alive(worker)
    assert f"killed the processes [{worker}]" in job.log("relaunch")
