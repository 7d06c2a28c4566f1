"""A state without a commit wins only if it was built in the present round, because a checkpoint may be newer."""

import os
import select
import signal
import subprocess
import sys
from contextlib import closing

import pytest
from surviving_jobs import SurvivingJob

from rallypoint.impl.agent.workers.channels import CHANNEL_VARIABLE, Channel
from rallypoint.impl.training.rounds import link
from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

SCRIPT = """
import gc, json, os, time
from rallypoint.worker import rounds

NODE = os.environ["JOB_NODE"]
def say(what, rank=0, **details):
    with open("said", "a") as file:
        file.write(json.dumps(dict(what=what, node=NODE, rank=rank, **details)) + "\\n")

{before}
has_loaded = os.path.exists("checkpoint")
say("built")
gc.disable()  # Collections would take a fifth of the time of this import.
import torch
gc.freeze(), gc.enable()
for round in rounds(dict(model=torch.nn.Linear(1, 1)), backend="gloo"):
    with round:
        number = int(os.environ["RALLYPOINT_ROUND"])
        say("begins", round=number, has_loaded=has_loaded, setting=os.environ.get("SETTING"))
        {inside}
"""
TRAIN_FOR_GOOD = "say('trains', rank=int(os.environ['RANK'])), time.sleep(1000)"


def create_job(backend, nodes, *options, conf="", before="", inside=""):
    job = SurvivingJob(backend, nodes, *options, conf=conf)
    job.write("train.py", SCRIPT.format(before=before, inside=inside))
    return job


@pytest.mark.ci
@isolated(400)
def test_a_standby_does_not_begin_with_a_checkpoint_that_it_has_loaded_in_advance():
    job = create_job("rallypoint-etcd3", "1", before=f"if NODE == 'A': {TRAIN_FOR_GOOD}")
    job.start("A")
    job.hears("trains")
    job.add_standby("B")
    job.touch("checkpoint")
    job.send_signal("A", signal.SIGTERM)
    job.ends(B=0)
    assert [line["has_loaded"] for line in job.said("begins")] == [True]


@pytest.mark.ci
@isolated(400)
def test_a_standby_does_not_bring_an_old_checkpoint_into_a_job_that_counts_its_rounds_anew():
    job = create_job(
        C10D, "2", "--shutdown-timeout=2", conf="outage_timeout=10", before=f"if NODE in ('A', 'B'): {TRAIN_FOR_GOOD}"
    )
    job.start("A")
    job.start("B")
    job.hears("trains", 2)
    job.add_standby("C")
    job.touch("checkpoint")
    job.kill("A")  # It hosts the store.
    job.kill("B")
    job.start("A2")
    job.ends(A2=0, C=0)
    assert [(line["round"], line["has_loaded"]) for line in job.said("begins")] == [(1, True)] * 2


@pytest.mark.ci
@isolated(400)
def test_a_worker_that_has_parked_without_a_commit_builds_again_behind_its_wrapper():
    """The checkpoint stands for what other nodes train while this worker is parked."""
    lose_peer = "if number == 1: open('checkpoint', 'w'); raise RuntimeError('gloo: Connection closed by peer')"
    job = create_job(C10D, "1", "--max-restarts=1", inside=lose_peer)
    job.command = ["sh", "-c", f"SETTING=kept exec {sys.executable} train.py"]
    job.start("A")
    job.ends(A=0)
    assert [(line["has_loaded"], line["setting"]) for line in job.said("begins")] == [(False, "kept"), (True, "kept")]


@pytest.mark.slow
@isolated(400)
def test_the_first_nodes_of_a_job_build_once_and_load_what_was_saved_while_they_waited():
    job = create_job(C10D, "2")
    job.start("A")
    job.says("A", "rallypoint: waiting")
    job.touch("checkpoint")
    job.start("B")
    job.ends(A=0, B=0)
    assert [job.processes(node) for node in "AB"] == [1, 1]
    assert [line["has_loaded"] for line in job.said("begins")] == [True, True]


@pytest.mark.slow
@isolated(400)
def test_a_worker_that_serves_the_store_builds_again_without_failing_its_peers():
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    kill_rank_1 = "if (number, round.rank) == (1, 1): os.kill(os.getpid(), 9)\n        with round.commit(): pass"
    job = create_job(C10D, "1", "--nproc-per-node=2", "--max-restarts=1", inside=kill_rank_1)
    job.start("A")
    job.ends(A=0)


@pytest.mark.slow
@isolated(400)
def test_a_discarded_state_costs_one_restart_although_a_kept_worker_serves_the_store():
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    discard = "torch.distributed.barrier()\n        if number == 1: round.discard_state('a fault of the test')"
    job = create_job(C10D, "1", "--nproc-per-node=3", "--max-restarts=1", inside=discard)
    job.start("A")
    job.ends(A=0)


DIES_WITH_ITS_PARENT = f"""
import ctypes
ctypes.CDLL(None).prctl(1, 9)  # PR_SET_PDEATHSIG, SIGKILL
if NODE == "A": {TRAIN_FOR_GOOD}
"""


@pytest.mark.slow
@isolated(400)
def test_a_standbys_worker_that_asks_to_die_with_its_parent_gets_its_round():
    job = create_job("rallypoint-etcd3", "1", "--max-restarts=0", before=DIES_WITH_ITS_PARENT)
    job.start("A")
    job.hears("trains")
    job.add_standby("B")
    job.send_signal("A", signal.SIGTERM)
    job.ends(B=0)
    assert "exit code" not in job.log("B"), "the worker that B started in advance has died"


LEAVES_ITS_FOLDER = """
import os
from rallypoint.impl.training.rounds import link

print(os.getcwd(), flush=True)
os.chdir("data")
if "RANK" not in os.environ:
    link.connect().start_anew("the test wants it")
"""


@pytest.mark.ci
def test_a_script_that_has_left_its_folder_starts_anew_in_that_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    (tmp_path / "train.py").write_text(LEAVES_ITS_FOLDER)
    command = [sys.executable, "train.py"]
    inherited = {name: value for name, value in os.environ.items() if name not in ("RANK", link.ROUND_VARIABLE)}
    with closing(Channel()) as channel, open("log", "w") as log:
        worker = subprocess.Popen(command, env={**inherited, CHANNEL_VARIABLE: channel.address}, stdout=log)
        select.select(channel.descriptors(), [], [], 120)
        channel.begin_round(command, {**inherited, "RANK": "0"}, {}, [log.fileno(), sys.__stderr__.fileno()])
        assert worker.wait(120) == 0
    assert (tmp_path / "log").read_text().splitlines() == [os.getcwd()] * 2
