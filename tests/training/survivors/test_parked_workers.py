"""How a parked worker ends, when a worker is not kept, and that a kept one does not grow."""

import io
import re
import signal
from contextlib import redirect_stdout
from functools import partial
from unittest.mock import patch

import pytest
from samples import sized, slow_except
from surviving_jobs import RAISE, SurvivingJob, is_alive

from rallypoint.cli.main import main
from rallypoint.impl.training.rounds.member import UNFINISHED
from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
BOTH_IN_FIRST_ROUND = "last_call_timeout=60"
LOSE_PEER = "raise RuntimeError('gloo: Connection closed by peer')"


def started(nnodes, nodes, *options, **more):
    job = SurvivingJob(C10D, nnodes, *options, **more)
    for node in dict.fromkeys(nodes):
        job.start(node)
    job.trains(nodes)
    return job


SLOW_THREADS = """
import threading
threading.Thread.join = lambda thread, *more, join=threading.Thread.join: time.sleep(0.5) or join(thread, *more)
"""


@isolated(400)
def test_a_worker_that_has_parked_fails_with_its_own_error_if_no_restart_is_left():
    """Its agent must also see that error while the worker waits for a thread, as it does on a busy machine."""
    job = started("1", "A", "--max-restarts=1", before=SLOW_THREADS)
    job.goes_on("A", partial(job.order, "A", "step", LOSE_PEER))
    job.order("A", "step", LOSE_PEER)
    job.ends(A=1)
    assert job.processes("A") == 1
    report = job.log("A").partition("rank 0 has failed with exit code 1")[2].partition("rallypoint: ")[0]
    assert "RuntimeError: gloo: Connection closed by peer" in report, job.log("A")
    assert not job.said("done")


@isolated(400)
def test_a_worker_whose_commit_was_interrupted_is_not_kept():
    job = started("1", "AA", "--nproc-per-node=2")
    job.goes_on("AA", partial(job.order, "A", "commit", f"model[0].bias.data.zero_(); {LOSE_PEER}"))
    job.finishes("A")
    assert job.processes("A") == 3


@isolated(400)
def test_a_script_that_leaves_its_loop_after_a_broken_round_does_not_succeed():
    job = SurvivingJob(C10D, "1", "--max-restarts=1")
    job.write("train.py", (job.path / "train.py").read_text().replace('say("done"', '    break\nsay("done"'))
    job.order("A", "step", LOSE_PEER)
    job.start("A")
    job.ends(A=1)
    assert UNFINISHED in job.log("A")


SAVES_AT_EXIT = """
import atexit, subprocess
atexit.register(say, "saved")
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
helper, upload = (subprocess.Popen(["sleep", "1000"], start_new_session=it).pid for it in (False, True))
say("helps", helper=helper, upload=upload)
"""


@pytest.mark.parametrize("number", slow_except([signal.SIGKILL, signal.SIGTERM], signal.SIGTERM))
@isolated(400)
def test_a_parked_worker_outlasts_its_lifetime_but_not_its_agent_and_saves_nothing(number):
    job = started("2", "AB", "--shutdown-timeout=3", conf="outage_timeout=4", before=SAVES_AT_EXIT)
    job.kill("B")
    job.says("A", "keeping rank")
    job.until(lambda: re.search(r"\((9|\d\d) s\)", job.log("A")))
    [worker] = job.said("helps", node="A")
    assert is_alive(worker["pid"])
    assert is_alive(worker["helper"])
    job.send_signal("A", number)
    job.until(lambda: not is_alive(worker["pid"]) and not is_alive(worker["helper"]))
    job.says("A", f"process {worker['helper']} ")
    assert is_alive(worker["upload"])
    assert not job.said("saved")


@isolated(400)
def test_a_worker_that_has_got_a_signal_is_not_kept():
    """Its handler only sets a flag, with which the script would end the next round as a success."""
    sets_flag = "signal.signal(signal.SIGTERM, lambda *_: say('flag'))"
    job = started("1:2", "AB", "--shutdown-timeout=3", conf=BOTH_IN_FIRST_ROUND, before=sets_flag)
    job.goes_on("A", partial(job.send_signal, "B", signal.SIGTERM))
    assert job.said("flag", node="A")
    assert job.processes("A") == 2


@isolated(400)
def test_an_ordered_restart_runs_changed_code_also_on_a_standby():
    job = SurvivingJob("rallypoint-etcd3", "1")
    job.start("A")
    job.trains("A")
    job.add_standby("B")
    for node, command in {"A": ["restart"], "B": ["drain", "--force", "127.0.0.1"]}.items():
        job.write("small_model.py", (job.path / "small_model.py").read_text() + "\nprint('the code has changed')")
        with redirect_stdout(io.StringIO()), patch("signal.signal"):
            job.goes_on(node, partial(main, [*command, "--endpoint", job.endpoint]))
    assert re.search("rallypoint: .*small_model.py", job.log("B"))
    assert all("the code has changed" in job.log(node) for node in "AB")


@pytest.mark.slow
@isolated(400)
def test_a_node_without_the_option_gets_the_state_from_one_that_has_it():
    job = SurvivingJob(C10D, "2")
    job.start("A", conf="preload=torch")
    job.start("B", conf="keep_workers=false")
    job.trains("AB")
    job.goes_on("AB", partial(job.order, "B", "step", RAISE))
    assert [job.processes(node) for node in "AB"] == [1, 2]
    job.finishes("AB")


ROUNDS = sized(ci=20, slow=100)
CHURN = f"""
import gc, json, os
from rallypoint.worker import rounds
gc.disable()
import torch, torch._dynamo
gc.freeze(), gc.enable()  # Each round collects garbage, which would take long with the objects of these imports.

model = torch.nn.Linear(500, 500)
optimizer = torch.optim.AdamW(model.parameters())
for round in rounds(dict(model=model, optimizer=optimizer), backend="gloo"):
    with round:
        number = int(os.environ["RALLYPOINT_ROUND"])
        parallel = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
        subgroup = torch.distributed.new_group()
        for step in round.steps(round.step + 2):
            parallel(torch.ones(1, 500)).sum().backward()
            with round.commit():
                optimizer.step()
        if number in (10, {ROUNDS}):
            status = dict(line.split(":") for line in open("/proc/self/status"))
            usage = dict(descriptors=len(os.listdir("/proc/self/fd")), threads=int(status["Threads"]))
            usage["kib"] = int(status["RssAnon"].split()[0])
            with open("said", "a") as file:
                file.write(json.dumps(dict(what="usage", rank=round.rank, pid=os.getpid(), **usage)) + "\\n")
        torch.distributed.barrier()
        if number < {ROUNDS}:
            loss = parallel(torch.ones(1, 500)).sum()
            if round.rank == number % 2:
                raise RuntimeError("gloo: Connection closed by peer")
            loss.backward()
"""
NOISE_KIB = 3000  # One leaked copy of the gradients in each round would be three times as much after ten rounds.


@isolated(800)
def test_a_worker_has_no_more_descriptors_threads_or_memory_after_many_rounds_than_after_10(monkeypatch):
    monkeypatch.setenv("MALLOC_MMAP_THRESHOLD_", "65536")  # Freed tensors then go back to the system.
    job = SurvivingJob(C10D, "1", "--nproc-per-node=2", "--max-restarts=100")
    job.write("train.py", CHURN)
    job.starts_cold = True  # The free memory that a fork inherits could hide a leak.
    job.start("A")
    for number in range(10, ROUNDS + 1, 10):
        job.says("A", f"round {number}:")
    job.ends(A=0)
    for rank in range(2):
        early, late = job.said("usage", rank=rank)
        assert late["pid"] == early["pid"]
        assert late["descriptors"] <= early["descriptors"]
        assert late["threads"] <= early["threads"]
        assert late["kib"] <= early["kib"] + NOISE_KIB
