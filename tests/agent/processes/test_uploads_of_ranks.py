"""If a worker has a process group, an upload stays even if it uses torch."""

import socket
import sys

import pytest
from scripts import ScriptJob
from test_descendants import LOAD_TORCH
from test_processes import is_alive

from rallypoint.impl.agent.workers.guard import OWNER_VARIABLE, list_processes, read_variable
from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
NAME_THREAD = "open('/proc/self/comm', 'wb', buffering=0).write(b'pt_gloo_runloop')"
"""From outside, this looks like a process group."""
PRELUDE = f"""
        import subprocess
        import torch.distributed as dist
        def start(code, **options):
            command = [sys.executable, "-S", "-c", code + "; import time; print(flush=True); time.sleep(100)"]
            (child := subprocess.Popen(command, stdout=subprocess.PIPE, **options)).stdout.readline()
            return child.pid
        def let_agent_look():
            from rallypoint_hook import hooks
            for _ in range(3):  # The agent has told its guard of an answer by the time that it asks again.
                last = hooks[0]._collectives._counts
                while hooks[0]._collectives._counts is last:
                    time.sleep(0.05)
        if ROUND > 1:
            say("restarted"), wait_for("finish"), sys.exit()
        WITH_TORCH, WITH_GROUP = {LOAD_TORCH!r}, {NAME_THREAD!r}
"""


LATE_TRAINER = f"""if True:
    import os, socket, time
    while not os.path.exists("connect"):
        time.sleep(0.05)
    connection = socket.create_connection(("127.0.0.1", os.environ["MASTER_PORT"]))
    {NAME_THREAD}
    time.sleep(100)
"""


@isolated(120)
def test_a_restart_leaves_them_and_ends_a_process_that_becomes_a_rank_later():
    script = f"""{PRELUDE}
        dist.init_process_group("gloo")
        uploads = [start(WITH_TORCH), start(WITH_TORCH, start_new_session=True)]
        late = subprocess.Popen([sys.executable, "-S", "-c", {LATE_TRAINER!r}])
        say("started", uploads=uploads, late=late.pid, port=os.environ["MASTER_PORT"])
        wait_for("fail"), sys.exit(1)
    """
    job = ScriptJob(C10D, "1", "--max-restarts=1").runs(script, "A")
    (worker,) = job.hears("started")
    job.touch("fail")
    job.hears("restarted")
    assert is_alive(worker["late"])
    with socket.create_server(("127.0.0.1", int(worker["port"]))):
        job.touch("connect")
        job.says("A", f"sent SIGKILL to process {worker['late']} ")
        job.until(lambda: not is_alive(worker["late"]))
    assert all(map(is_alive, worker["uploads"]))
    job.touch("finish")
    job.ends(A=0)


@isolated(120)
def test_a_restart_ends_a_trainer_that_is_still_starting_after_an_earlier_program_with_a_group():
    script = f"""{PRELUDE}
        if sys.argv[1] == "check":
            dist.init_process_group("gloo"), sys.exit()
        say("loading", child=start(WITH_TORCH)), time.sleep(100)
    """
    job, run = ScriptJob(C10D, "1", "--max-restarts=1").runs(script, ""), f"{sys.executable} train.py"
    first_round = f"{run} check; timeout 100 {run} trainer & until [ -e fail ]; do sleep 0.1; done; exit 1"
    job.command = ["sh", "-c", f"[ -e fail ] && exec {run}; {first_round}"]
    job.start("A")
    (trainer,) = job.hears("loading")
    job.touch("fail")
    job.hears("restarted")
    assert (is_alive(trainer["pid"]), is_alive(trainer["child"])) == (False, False)
    job.touch("finish")
    job.ends(A=0)


@pytest.mark.parametrize("options", ["start_new_session=True", "env=os.environ | dict(MASTER_PORT='1')"])
@isolated(120)
def test_a_restart_ends_the_trainer_that_a_rank_has_started(options):
    script = f"""{PRELUDE}
        dist.init_process_group("gloo")
        say("started", trainer=start(WITH_GROUP, {options})), sys.exit(1)
    """
    job = ScriptJob(C10D, "1", "--max-restarts=1").runs(script, "A")
    job.hears("restarted")
    assert not is_alive(job.said("started")[0]["trainer"])


@isolated(120)
def test_a_rank_that_has_left_its_group_keeps_an_earlier_upload_and_no_later_trainer():
    script = f"""{PRELUDE}
        dist.init_process_group("gloo")
        upload = start(WITH_TORCH)
        let_agent_look(), dist.destroy_process_group()
        say("started", upload=upload, trainer=start(WITH_TORCH)), sys.exit(1)
    """
    job = ScriptJob(C10D, "1", "--max-restarts=1").runs(script, "A")
    job.hears("restarted")
    (worker,) = job.said("started")
    assert (is_alive(worker["upload"]), is_alive(worker["trainer"])) == (True, False)


@pytest.mark.parametrize("then", ["None", "dist.destroy_process_group(), let_agent_look()"], ids=["in", "left"])
@isolated(120)
def test_the_guard_leaves_a_detached_one(then):
    script = f"""{PRELUDE}
        dist.init_process_group("gloo")
        upload = start(WITH_TORCH, start_new_session=True)
        let_agent_look(), {then}
        say("started", upload=upload), time.sleep(100)
    """
    job = ScriptJob(C10D, "1:2").runs(script, "A", conf="last_call_timeout=1")
    (worker,) = job.hears("started")
    agent = job.agents["A"].pid
    (guard,) = (it.pid for it in list_processes() if it.parent == agent and read_variable(it.pid, OWNER_VARIABLE))
    job.kill_agent("A")
    job.until(lambda: not (is_alive(worker["pid"]) or is_alive(guard)))
    assert is_alive(worker["upload"])
