"""The example training: through the demo's faults, and on a real Slurm."""

import os
import re
import runpy
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from separate_hosts import BRIDGE, ETCD, create_hosts, require, shell, start_etcd

from rallypoint.checkpoints import newest_checkpoint
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
EXAMPLES = Path(__file__).parents[3] / "examples"
RECIPES = ON_C10D, ON_ETCD = "train.sbatch", "train_etcd.sbatch"
BIN = Path(sys.executable).parent


def last_weights(folder):
    return torch.load(max(folder.glob("start-*/checkpoint-1000/state.pt")))["model"]


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("undisturbed")
    train = [EXAMPLES / "train.py", "--steps=1000", f"--checkpoints={folder}"]
    isolated(400)(subprocess.check_output)([BIN / "torchrun", "--rdzv-backend=rallypoint-c10d", *train])
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("on_etcd", [False, True])
@isolated(800)
def test_the_demo_ends_with_the_weights_of_an_undisturbed_run(on_etcd, undisturbed, tmp_path):
    with EtcdServer() as server:
        options = [f"--checkpoints={tmp_path}", *[f"--etcd={server.get_endpoint()}"] * on_etcd]
        printed = subprocess.check_output([sys.executable, EXAMPLES / "demo.py", *options], text=True)
    for line in ("lost 127.0.0.3", "127.0.0.4 joined", "127.0.0.2 left", "(restarts: 0;"):
        assert line in printed
    torch.testing.assert_close(last_weights(tmp_path), last_weights(undisturbed), rtol=0, atol=1e-5)


def ask_slurm(command):
    time.sleep(0.5)  # The tests poll, and each command costs a process.
    return subprocess.getoutput(command)


def start_slurm(folder):
    """Start a controller on the bridge and a daemon on each of three hosts. All their files are in ``folder``."""
    hosts = create_hosts("n1", "n2", "n3")
    settings = f"""
        ClusterName=test SlurmctldHost={socket.gethostname().partition(".")[0]}({BRIDGE}) SlurmUser=root
        AuthInfo=socket={folder}/munge,cred_expire=10 StateSaveLocation={folder} SlurmdSpoolDir={folder}/%n
        SlurmctldPidFile={folder}/controller.pid SlurmdPidFile={folder}/%n.pid MailProg=/bin/true MessageTimeout=30
        ProctrackType=proctrack/linuxproc SelectType=select/linear SchedulerParameters=sched_interval=1 WaitTime=1
    """.split()
    settings += [f"NodeName={host.name} NodeAddr={host.address}" for host in hosts]
    Path("slurm.conf").write_text("\n".join([*settings, "PartitionName=all Nodes=ALL Default=YES\n"]))
    os.environ.update(SLURM_CONF=f"{folder}/slurm.conf", PATH=f"{BIN}:{os.environ['PATH']}", OMP_NUM_THREADS="1")
    files = " ".join(f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "log", "seed", "pid"))
    shell(f"mungekey --create --keyfile={folder}/munge.key; munged --force --socket={folder}/munge {files}")
    shell("slurmctld -D >controller.log 2>&1 &")
    for host in hosts:
        host.knows(*(f"{other.address} {other.name}" for other in hosts))
        host.shell(f"mkdir {host.name}; slurmd -D -N {host.name} >{host.name}.log 2>&1 &")
    assert wait_until(lambda: ask_slurm("sinfo -h -o '%D %t'") == "3 idle", 240), shell("tail *.log")
    return hosts


@isolated(850)
def run_on_slurm(recipe):
    os.chdir(os.environ["TMPDIR"])
    hosts, output = start_slurm(Path.cwd()), Path("output")
    Path("examples").symlink_to(EXAMPLES)
    output.touch()

    def printed_after(text, marker="", times=0):
        def there():
            parts = output.read_text().split(marker, times) if marker else [output.read_text()]
            return len(parts) > times and text in parts[-1]

        assert wait_until(there, 240), output.read_text()

    start_etcd()
    step = f"srun torchrun --nnodes=1 --rdzv-backend=rallypoint --rdzv-endpoint={ETCD} --rdzv-id=$SLURM_JOB_ID"
    shell(f"sbatch --output=output --wrap '{step} --no-python echo trained; {step} --no-python echo evaluated'")
    printed_after("evaluated", "trained", 1)

    job = shell(f"sbatch --parsable --output=output examples/{recipe} --steps=100000").strip()
    printed_after("on 3 workers")
    shell(f"scontrol requeue {job}")
    printed_after("on 3 workers", f"joining run '{job}'", 6)
    hosts[2].power_off()
    shell("scontrol update nodename=n3 state=down reason=test")
    printed_after("on 2 workers", "2 nodes (was 3); lost n3", 1)
    assert output.read_text().count("step 50:") == 1


@pytest.mark.slow
@pytest.mark.parametrize("recipe", RECIPES)
def test_two_steps_a_requeue_and_a_node_failure_on_slurm(recipe):
    require("ip", "unshare", "slurmctld", "slurmd", "munged")
    run_on_slurm(recipe)


STAND_IN = """
import os, pathlib, signal, sys, time

def save(*_):
    time.sleep(2)
    print("saved a checkpoint", flush=True)
    sys.exit(1)

signal.signal(signal.SIGTERM, save if "--saves" in sys.argv else signal.SIG_DFL)
print(f"node {os.environ['SLURM_NODEID']} of {os.environ['WORLD_SIZE']} has agent {os.getppid()}", flush=True)
time.sleep(3 if os.environ["WORLD_SIZE"] == "2" else 600)
"""
QUICK_TORCHRUN = f"""#!{sys.executable}
import gc
gc.disable()  # Collections would take a fifth of the time of this import.
from torch.distributed.run import main
gc.freeze(), gc.enable()
main()
"""
FAILING_TORCHRUN = """#!/bin/sh
case "$*" in *no_retry_exit_code=64*--has-no-restarts-left) exit 64 ;; esac
exit 1
"""
"""For a job that fails, the recipe sees only torchrun's exit code."""


@isolated(850)
def check_the_states_of_jobs(recipe):
    os.chdir(os.environ["TMPDIR"])
    start_slurm(Path.cwd())
    Path("examples").mkdir()
    Path("examples/train.py").write_text(STAND_IN)
    for folder, text in {"quick": QUICK_TORCHRUN, "failing": FAILING_TORCHRUN}.items():
        Path(folder).mkdir()
        Path(folder, "torchrun").write_text(text)
        Path(folder, "torchrun").chmod(0o755)

    def submit(*arguments, fails=False):
        path = f"$PWD/{'failing' if fails else 'quick'}:$PATH"
        job = shell(f"PATH={path} sbatch --parsable {EXAMPLES}/{recipe} {' '.join(arguments)}").strip()
        return job, Path(f"slurm-{job}.out")

    def wait_for_three_workers(output):
        assert wait_until(lambda: output.exists() and output.read_text().count(" of 3 has") == 3, 240), output

    def signal_agent(node, number):
        os.kill(int(re.search(rf"node {node} of 3 has agent (\d+)", output.read_text())[1]), number)

    def final_state(job):
        assert wait_until(lambda: not ask_slurm("squeue --noheader"), 240)
        return shell(f"squeue --noheader --states=all --jobs={job} --format=%T").strip()

    job, output = submit()
    wait_for_three_workers(output)
    signal_agent(0 if recipe == ON_ETCD else 2, signal.SIGKILL)
    assert final_state(job) == "COMPLETED", output.read_text()
    assert output.read_text().count(" of 2 has") == 2

    job, output = submit("--has-no-restarts-left", fails=True)
    assert final_state(job) == "FAILED", output.read_text()
    assert {"Restarts=0", "ExitCode=64:0"} <= set(shell(f"scontrol show job {job}").split())

    job, output = submit("--saves")
    wait_for_three_workers(output)
    shell(f"scancel {job}")
    assert final_state(job) == "CANCELLED"
    assert output.read_text().count("saved a checkpoint") == 3, output.read_text()

    job, output = submit(fails=True)
    assert wait_until(lambda: "Restarts=1" in ask_slurm(f"scontrol show job {job}"), 240), output


@pytest.mark.parametrize("recipe", [ON_ETCD, pytest.param(ON_C10D, marks=pytest.mark.slow)])
def test_slurm_records_the_result_of_the_training_and_lets_it_save_when_cancelled(recipe):
    require("ip", "unshare", "slurmctld", "slurmd", "munged")
    check_the_states_of_jobs(recipe)


OLDER_FILES = [
    ("step-000000007-round-1.pt", "step-000000003-round-2.pt"),
    ("step-000000007-round-1-resumed-2.pt", "step-000000009-round-5-resumed-1.pt"),
    ("step-000000007-resumed-10.pt", "step-000000009-resumed-9.pt"),
]
"""For each release of the example, the file that it resumed from, and one that it passed over."""


@isolated(200)
def test_the_example_resumes_from_the_files_of_its_earlier_versions_and_then_from_its_own(tmp_path):
    os.environ.update(RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")

    def train(folder, steps):
        sys.argv[1:] = f"--checkpoints={folder}", f"--steps={steps}"
        runpy.run_path(str(EXAMPLES / "train.py"), run_name="__main__")
        return torch.load(newest_checkpoint(folder) / "state.pt")

    stored, expected = train(tmp_path / "stored", 7), train(tmp_path / "undisturbed", 10)
    stored["optimizer"]["param_groups"][0]["was_stored"] = True
    for latest, other in OLDER_FILES:
        (folder := tmp_path / latest).mkdir()
        torch.save(stored, folder / latest)
        (folder / other).touch()
        train(folder, 8)
        os.truncate(folder / latest, 0)
        state = train(folder, 10)
        assert state["optimizer"]["param_groups"][0]["was_stored"]
        torch.testing.assert_close(state["model"], expected["model"], rtol=0, atol=0)
