"""keep_workers with the real torch_npu on emulated devices."""

import os
import resource
import signal
from functools import partial

import pytest
import whole_jobs
from interpreter import with_torch_npu
from samples import slow_except
from surviving_jobs import SurvivingJob

from rallypoint.cli.main import main
from rallypoint.npu.pool import LOCKS, VISIBLE
from rallypoint.testing.agent.jobs.torchrun_job import C10D

pytestmark = pytest.mark.ci
SCRIPT = """
import json, os, time
from rallypoint.worker import rounds
import torch, torch_npu, torch.distributed as dist

def say(what, **details):
    known = dict(os.environ)  # Asking for RANK would wait for the first round.
    place = dict(rank=int(known.get("RANK", -1)), round=int(known.get("RALLYPOINT_ROUND", 0)))
    details.update(agent=os.getppid())
    with open("said", "a") as file:
        file.write(json.dumps(dict(what=what, node=os.environ["JOB_NODE"], **place, **details)) + "\\n")

torch.npu.set_device(0)
groups = []  # A DistributedDataParallel keeps its group alive in the same way.
if os.environ["JOB_NODE"] == "A":
    dist.ProcessGroup.shutdown = lambda _: None  # It does nothing in torch_npu before 2.10.
model = torch.nn.Module()
model.register_buffer("total", torch.zeros(4, device="npu"))
model.register_buffer("table", (torch.arange(3 << 19) + os.getpid()).float().npu())  # It has two pieces.
say("built")
for round in rounds(dict(model=model), backend="hccl"):
    with round:
        groups.append(dist.group.WORLD)
        say("begins", step=round.step, total=model.total.cpu().tolist(), table=model.table.cpu().sum().item())
        for step in round.steps(10**9):
            dist.all_reduce(gradient := torch.full((4,), float(round.rank == 0), device="npu"))
            with round.commit():
                model.total += gradient
            say("step", step=round.step, size=round.world_size)
            time.sleep(0.1)
"""


def drain(job, host):
    assert main(["drain", host, "--endpoint", job.endpoint, "--run-id", "job"]) == 0, job.logs()


def create_job(nodes, script, **more):
    """Return the job, and a function that starts a node on a device of its own."""
    whole_jobs.PATIENCE_S = 300
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    job = SurvivingJob(C10D, nodes, **more)
    job.write("train.py", script)
    os.environ[LOCKS] = str(job.path / "devices")
    return job, lambda node: job.start(node, prepare=partial(os.environ.update, {VISIBLE: str("AB".index(node))}))


@pytest.mark.slow
@with_torch_npu
def test_a_standby_builds_its_model_although_torch_npu_reads_the_rank_for_its_warnings():
    os.environ["TORCH_NPU_DEVICE_CAPABILITY"] = "8.0"  # Without it, transfer_to_npu breaks dist.broadcast.
    warns = "from torch_npu.contrib import transfer_to_npu; import warnings; warnings.warn('a warning of the test')"
    job, start = create_job("1", SCRIPT.replace('say("built")', f'{warns}\nsay("built")'))
    job.starts_cold = True
    start("A")
    job.trains("A")
    start("B")
    job.hears("built", node="B", rank=-1)
    assert "a warning of the test" in job.log("B")


@pytest.mark.usefixtures("emulation")
@pytest.mark.parametrize("change", slow_except(["pre-emption", "drain", "kill", "silence"], "pre-emption", "silence"))
@with_torch_npu
def test_a_planned_change_keeps_the_workers_and_a_lost_peer_replaces_them(change):
    """A failed collective makes an emulated device useless to its process. A wait for it would outlast the test."""
    job, start = create_job("1:2", SCRIPT, expects_silence=change == "silence")
    os.environ.update(HCCL_EXEC_TIMEOUT="3000", TORCH_ELASTIC_SHUTDOWN_TIMEOUT="3000")
    start("A")
    job.trains("A")
    workers = job.goes_on("AB", partial(start, "B"))
    assert workers[0]["step"] == workers[1]["step"] >= 3
    assert workers[0]["table"] == workers[1]["table"]
    assert job.processes("A") == 1
    changes = {
        "pre-emption": lambda: os.kill(job.said("built", node="B")[0]["agent"], signal.SIGTERM),
        "drain": partial(drain, job, "127.0.0.2"),
        "kill": partial(job.signal_node, "B", signal.SIGKILL),
        "silence": partial(job.signal_node, "B", signal.SIGSTOP),
    }
    [worker] = job.goes_on("A", changes[change])
    is_kept = change in ("pre-emption", "drain")
    assert (job.processes("A"), worker["step"] > 0) == (1 if is_kept else 2, is_kept), job.logs()
    assert all(line["total"] == [line["step"]] * 4 for line in job.said("begins"))
    assert "experimental" in job.log("A")


@pytest.mark.slow
@with_torch_npu
def test_a_group_from_before_rounds_does_not_cost_the_state():
    script = SCRIPT.replace('say("built")', 'dist.init_process_group("hccl")').replace(', backend="hccl"', "")
    job, start = create_job("2", script)
    start("A")
    start("B")
    job.trains("AB")
    job.send_signal("B", signal.SIGTERM)
    job.ends(B=1)
    began = job.goes_on("AB", lambda: start("B"))
    assert all(line["step"] >= 3 and line["total"] == [line["step"]] * 4 for line in began), job.logs()


IN_AN_INTERNAL_FORMAT = """
# The emulation has neither sum nor cat for internal formats, so the host computes them.
plain_sum, plain_cat = torch.Tensor.sum, torch.cat
torch.Tensor.sum = lambda tensor, *more: plain_sum(tensor.cpu(), *more).to(tensor.device)
torch.cat = lambda tensors, *more: plain_cat([each.cpu() for each in tensors], *more).to(tensors[0].device)
torch.npu.config.allow_internal_format = True
wanted = torch.arange(1280 * 1024.0).view(1280, 1024)  # It has two pieces.
own = wanted if os.environ["JOB_NODE"] == "A" else torch.zeros_like(wanted)
model.weight = torch.nn.Parameter(torch_npu.npu_format_cast(own.npu(), 29))
for round in rounds(dict(model=model), backend="hccl"):
    with round:
        say("begins", is_right=torch.equal(model.weight.cpu(), wanted))
        for step in round.steps(0):
            pass
"""


@with_torch_npu
def test_a_weight_in_an_internal_format_is_handed_over_whole():
    job, start = create_job("2", SCRIPT.partition('say("built")')[0] + IN_AN_INTERNAL_FORMAT)
    start("A")
    job.says("A", "joining run")
    start("B")
    job.ends(A=0, B=0)
    assert [line["is_right"] for line in job.said("begins")] == [True, True]
