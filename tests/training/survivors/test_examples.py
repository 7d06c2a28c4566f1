"""The examples end with the weights of a run without faults, which has PyTorch's own agent and so one round."""

import re
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed.fsdp  # Each worker would import it.
from frameworks import needs_frameworks, use_frameworks
from scripts import ScriptJob
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from warm_starts import WarmJob

from rallypoint.checkpoints import newest_checkpoint, step_of
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
EXAMPLES = Path(__file__).parents[3] / "examples"
STEPS = 70
KEEPING = "keep_workers=true,keep_alive_ttl=300"
OBSERVER = """
import json, os, runpy, signal, sys
from rallypoint.worker import rounds
from torch.optim.optimizer import register_optimizer_step_post_hook

def report(optimizer, *_):
    if optimizer.param_groups[0]["lr"]:  # get_state_dict makes an idle step.
        step, node = int(next(iter(optimizer.state.values()))["step"]), os.environ["JOB_NODE"]
        with open("said", "a") as file:
            line = dict(what="step", step=step, node=node, pid=os.getpid(), rank=int(os.environ["RANK"]))
            file.write(json.dumps(line) + "\\n")
        if os.path.exists(f"kill-{node}-at-{step}"):
            os.kill(os.getppid(), signal.SIGKILL), os.kill(os.getpid(), signal.SIGKILL)

register_optimizer_step_post_hook(report)
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


def create_job(example, backend, nodes, *options, conf=""):
    job = WarmJob(backend, nodes, *options, conf=conf).runs("", "")
    job.write("train.py", OBSERVER)
    job.command = [sys.executable, "train.py", str(EXAMPLES / example), f"--steps={STEPS}"]
    return job


def final_weights(job):
    checkpoint = newest_checkpoint(job.path / "checkpoints")
    assert step_of(checkpoint) == STEPS
    if not (checkpoint / "state.pt").exists():
        dcp_to_torch_save(checkpoint, checkpoint / "state.pt")
    return torch.load(checkpoint / "state.pt")["model"]


@pytest.mark.parametrize(
    ("example", "repeated"),
    [("train_survivors.py", 0), pytest.param("train_survivors_fsdp2.py", 5 + 10, marks=pytest.mark.slow)],
)
@isolated(600)
def test_an_example_survives_two_kills_with_the_same_weights(example, repeated):
    """The second survivor has trained with both ranks."""
    undisturbed = create_job(example, "c10d", "1", "--nproc-per-node=2")
    undisturbed.start("A")
    undisturbed.ends(A=0)

    job = create_job(example, "rallypoint-etcd3", "2", "--max-restarts=1", conf=KEEPING)
    job.touch("kill-A-at-25"), job.touch("kill-C-at-50")
    job.start("A", conf="node_rank=0"), job.start("B")
    job.ends(A=-9)
    job.start("C")
    job.ends(C=-9)
    job.start("D", conf="node_rank=1")
    job.ends(B=0, D=0)
    torch.testing.assert_close(final_weights(job), final_weights(undisturbed), rtol=0, atol=0)
    steps = job.said("step", node="B")
    assert len({line["pid"] for line in steps}) == 1
    assert {line["rank"] for line in steps} == {0, 1}
    assert len(steps) <= STEPS + repeated


@pytest.mark.slow
@needs_frameworks
@isolated(600)
def test_the_example_of_trainer_survives_a_kill_with_the_same_weights():
    use_frameworks()
    undisturbed = create_job("train_survivors_trainer.py", "c10d", "1", "--nproc-per-node=2")
    undisturbed.start("A")
    undisturbed.ends(A=0)

    job = create_job("train_survivors_trainer.py", "rallypoint-etcd3", "2", "--max-restarts=1", conf=KEEPING)
    job.touch("kill-A-at-30")
    job.start("A", conf="node_rank=0"), job.start("B")
    job.ends(A=-9)
    job.start("C")
    job.ends(B=0, C=0)
    for name in ("best", f"checkpoint-{STEPS}"):
        file = Path("checkpoints", name, "model.safetensors")
        assert (job.path / file).read_bytes() == (undisturbed.path / file).read_bytes()
    steps = job.said("step", node="B")
    assert (len({line["pid"] for line in steps}), len(steps)) == (1, STEPS)


@pytest.mark.slow
@isolated(400)
def test_the_script_of_the_guide_runs():
    guide = (EXAMPLES.parent / "docs/guides/survivors.md").read_text()
    job = ScriptJob("rallypoint-c10d", "1", "--nproc-per-node=2", conf="keep_workers=on").runs("", "")
    job.write("train.py", re.findall("(?s)```python(.*?)```", guide)[0])
    job.start("A")
    job.ends(A=0)
    assert torch.load(job.path / "model.pt")["weight"].mean() > 0.3
