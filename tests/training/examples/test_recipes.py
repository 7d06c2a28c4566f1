"""The recipes survive a kill during a save, and the manual's lines for other launchers run them."""

import importlib
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import whole_jobs
from frameworks import FRAMEWORKS, needs_frameworks, use_frameworks
from samples import slow_except
from warm_starts import WarmJob

from rallypoint.checkpoints import newest_checkpoint
from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.imports import lasting_objects
from rallypoint.testing.processes.network import isolated

pytestmark = [pytest.mark.ci, needs_frameworks]

ROOT = Path(__file__).parents[3]
LIBRARIES = {
    "trainer": "transformers.trainer",
    "accelerate": "accelerate",
    "lightning": "lightning",
    "fsdp2": "torch.distributed.checkpoint",
}
LAUNCHERS = {"accelerate": "accelerate launch", "fsdp2": "torchx run"}
SCRIPT = """
    is_warm = os.environ["LIBRARY"] in sys.modules
    # IMPORTS
    lightning = sys.modules.get("lightning.fabric.utilities.rank_zero")
    say("started", is_warm=is_warm, own_rank=lightning and lightning.rank_zero_only.rank)
    import runpy
    from torch.optim.optimizer import register_optimizer_step_post_hook

    def report(optimizer, *_):
        if optimizer.param_groups[0]["lr"]:  # get_state_dict makes an idle step.
            step = int(next(iter(optimizer.state.values()))["step"])
            shards = [getattr(weight, "_local_tensor", weight) for weight in optimizer.state]
            say("step", step=step, weights=sorted(shard.flatten().tolist() for shard in shards) if step == 30 else None)

    def stall(event, arguments):
        if event == "open" and str(arguments[0]).endswith("checkpoint-20/saved-by-1-of-2"):
            say("saving"), time.sleep(900)

    register_optimizer_step_post_hook(report)
    if ROUND == 1 and "STALL" in os.environ:
        sys.addaudithook(stall)
    sys.argv[1:] = ["--steps=30"]
    runpy.run_path(os.environ["RECIPE"], run_name="__main__")
"""
# A warm interpreter leaves a file when it begins to import the library.
SITE = """
import os, sys

class Witness:
    def find_spec(name, *_):
        if name == os.environ["LIBRARY"] and b"RANK" not in os.environ._data:
            open(f"importing-{os.getpid()}", "w").close()

sys.meta_path.insert(0, Witness)
"""


def launch_as_in_the_manual(job, launcher):
    page = (ROOT / "docs/guides/launchers.md").read_text().replace("\\\n", "")
    (line,) = re.findall(rf"^{launcher} .*", page, re.M)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    for rank, node in enumerate("AB" if "--machine_rank" in line else "A"):
        program, *words = shlex.split(line.replace("node-1", "127.0.0.1").replace("_rank 0", f"_rank {rank}"))

        def run(command=(sys.executable, str(FRAMEWORKS / "bin" / program), *words)):
            os.chdir(job.path)
            os.execv(command[0], command)

        job.fork(node, run, {"PATH": path, "HOME": str(job.path)})
        if "--machine_rank" in line:  # On one host, the second machine could take the port of the first.
            job.says(node, "joining run")


def begin_like(recipe):
    """Return the script with the recipe's own imports, which are all that ``preload`` can see of it."""
    imports = re.findall(r"^(?:import|from) [^#\n]*", recipe.read_text(), re.M)
    return SCRIPT.replace("# IMPORTS", "; ".join(imports))


def create_job(recipe, *options):
    whole_jobs.PATIENCE_S = 300
    use_frameworks()
    os.environ.update(RECIPE=str(ROOT / f"examples/train_{recipe}.py"), LIBRARY=LIBRARIES[recipe])
    if recipe == "trainer":  # Lightning would keep the rank that it finds now.
        sys.path.append(str(FRAMEWORKS))
        with lasting_objects():
            importlib.import_module(LIBRARIES[recipe])
    return WarmJob(C10D, *options, conf="keep_alive_interval=100")


def final_weights(job, nodes):
    job.ends(**dict.fromkeys(nodes, 0))
    first, second = job.said("step", step=30)
    assert first["round"] > 0  # Only rallypoint numbers its rounds.
    return first["weights"], second["weights"]


@pytest.mark.parametrize("recipe", slow_except(LIBRARIES, "trainer"))
@isolated(800)
def test_a_node_that_is_replaced_during_a_save_does_not_change_the_weights(recipe):
    plain = create_job(recipe, "2").runs(SCRIPT, "" if recipe in LAUNCHERS else "AB")
    if recipe in LAUNCHERS:
        launch_as_in_the_manual(plain, LAUNCHERS[recipe])
    expected = final_weights(plain, plain.agents)

    job = create_job(recipe, "2", "--max-restarts=1")
    job.write("sitecustomize.py", SITE)
    os.environ.update(STALL="1", PYTHONPATH=f"{job.path}{os.pathsep}{os.environ['PYTHONPATH']}")
    job.runs(begin_like(Path(os.environ["RECIPE"])), "A").start("B")
    job.hears("saving")
    job.start("C", conf="preload=true")
    cut = job.path / "checkpoints/start-000001/checkpoint-20"
    job.until((cut / "saved-by-0-of-2").exists)
    for file in cut.iterdir():
        os.truncate(file, file.stat().st_size // 2)
    job.until(lambda: any(job.path.glob("importing-*")))
    job.signal_node("B", signal.SIGKILL)

    assert final_weights(job, "AC") == expected
    last_round = job.said("step", step=30)[0]["round"]
    assert [line["step"] for line in job.said("step", rank=1, round=last_round)] == list(range(11, 31))
    workers = job.said("started", round=last_round)
    assert workers[1]["is_warm"], job.logs()
    if recipe == "lightning":
        assert [worker["own_rank"] for worker in workers] == [0, 1]
    assert re.findall(r".*preloading ends at `.*", job.log("C")) == []


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["accelerate", "lightning"])
@isolated(800)
def test_a_job_that_grows_trains_on_the_same_data(recipe, tmp_path):
    """The optimizer's averages depend on every batch."""
    use_frameworks()

    def train(folder, size, steps):
        options = [f"--nproc-per-node={size}", "--master-addr=127.0.0.1", "--master-port=29500"]
        script = [ROOT / f"examples/train_{recipe}.py", f"--checkpoints={folder}", f"--steps={steps}"]
        subprocess.check_call([sys.executable, "-m", "torch.distributed.run", *options, *script])
        if recipe == "lightning":
            return torch.load(newest_checkpoint(folder) / "state.ckpt")["optimizer_states"][0]["state"]
        return torch.load(newest_checkpoint(folder) / "optimizer.bin")["state"]

    train(tmp_path / "grown", 1, 20)
    torch.testing.assert_close(train(tmp_path / "grown", 2, 30), train(tmp_path / "fixed", 1, 30))


@pytest.mark.parametrize("recipe", slow_except(LIBRARIES, "lightning"))
@isolated(400)
def test_a_signal_to_a_worker_alone_makes_no_success(recipe):
    job = create_job(recipe, "1").runs(SCRIPT.replace("--steps=30", "--steps=1000000"), "A")
    os.kill(job.hears("step")[0]["pid"], signal.SIGTERM)
    job.ends(A=1)
