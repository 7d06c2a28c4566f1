"""Real agents on separate hosts, with the variables and launch lines that operators and front ends give them."""

import os
import socket
import subprocess
import tempfile
import threading
from contextlib import suppress
from pathlib import Path

import pytest
from separate_hosts import BRIDGE, create_hosts, on_hosts
from warm_torchrun import install_warm_torchrun
from whole_jobs import Job

from rallypoint.testing.agent.jobs.torchrun_job import C10D

pytestmark = pytest.mark.ci
PORT = 29400
TRAINING = "import os; print('rank {RANK} of {WORLD_SIZE} in round {RALLYPOINT_ROUND}'.format(**os.environ))"
TUNE = """
from torch.distributed import run
options = run.parse_args(None)
options.standalone = options.standalone or not options.rdzv_endpoint
run.run(options)
"""
OURS = "PET_RDZV_BACKEND=rallypoint-c10d"
LAUNCHERS = {
    "Kubeflow Trainer": (
        f"{OURS} PET_NNODES=2 PET_NPROC_PER_NODE=1 PET_NODE_RANK={{rank}} PET_MASTER_ADDR=train-node-0-0.train "
        "PET_MASTER_PORT=29500",
        "torchrun",
    ),
    "elastic PyTorchJob": (f"{OURS} PET_RDZV_ENDPOINT=train-worker-0:23456 PET_NNODES=2:2", "torchrun"),
    "JobSet": (
        f"{OURS} JOB_COMPLETION_INDEX={{rank}}",
        "torchrun --rdzv_id=123 --nnodes=2 --node_rank=$JOB_COMPLETION_INDEX --master_addr=train-node-0-0.train",
    ),
    "Volcano": (
        f"{OURS} MASTER_ADDR=train-master-0.train MASTER_PORT=23456 WORLD_SIZE=2 RANK={{rank}}",
        "torchrun --nnodes=$WORLD_SIZE --node-rank=$RANK --master-addr=$MASTER_ADDR --master-port=$MASTER_PORT",
    ),
    "SkyPilot": (
        f"{OURS} SKYPILOT_NUM_NODES=2 SKYPILOT_NODE_RANK={{rank}} SKYPILOT_NODE_IPS='10.9.0.1\n10.9.0.2'",
        "torchrun --nnodes=$SKYPILOT_NUM_NODES --node_rank=$SKYPILOT_NODE_RANK --master_port=8008 "
        '--master_addr=$(echo "$SKYPILOT_NODE_IPS" | head -n1)',
    ),
    "torchtune": ("NODE={rank}", "python tune --nnodes=2 --rdzv_backend rallypoint-c10d --rdzv_endpoint b:29500"),
}


@pytest.mark.parametrize("launcher", LAUNCHERS)
@on_hosts
def test_each_launcher_of_the_manual_gets_our_backend_and_the_right_ranks(launcher):
    os.chdir(tempfile.mkdtemp())
    Path("train.py").write_text(TRAINING)
    Path("tune").write_text(TUNE)
    hosts, (variables, line), nodes = create_hosts("b", "a"), LAUNCHERS[launcher], []
    for rank, host in enumerate(hosts):
        host.knows(f"{hosts[0].address} b train-node-0-0.train train-worker-0 train-master-0.train")
        path = install_warm_torchrun(host.enter)
        script = f"export PATH='{path}' {variables.format(rank=rank)}; {line} train.py 2>&1"
        nodes.append(subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, text=True, preexec_fn=host.enter))  # noqa: PLW1509
    for rank, node in enumerate(nodes):
        log = node.communicate(timeout=200)[0]
        assert f"rank {rank} of 2 in round 1" in log
        assert node.returncode == 0, log


def forward_to(address):
    """Do on the bridge what a container's port mapping does. Return an event that is set when it has hung up."""
    listener, has_hung_up = socket.create_server((BRIDGE, PORT)), threading.Event()

    def copy(source, sink):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def serve():
        while True:
            caller = listener.accept()[0]
            try:
                callee = socket.create_connection((address, PORT))
            except OSError:
                caller.close()
                has_hung_up.set()
                continue
            for ends in (caller, callee), (callee, caller):
                threading.Thread(target=copy, args=ends, daemon=True).start()

    threading.Thread(target=serve, daemon=True).start()
    return has_hung_up


@pytest.mark.parametrize(
    ("place", "ranks"),
    [
        (f"--rdzv-endpoint={BRIDGE}:{PORT}", ("--node-rank=0", "--node-rank=0")),
        (f"--master-addr={BRIDGE} --master-port={PORT}", ("--node-rank=0", "--node-rank=1")),
    ],
)
@on_hosts
def test_a_static_line_works_behind_a_forwarded_port_with_a_late_master(place, ranks):
    master, other = create_hosts("b", "a")
    job, has_hung_up = Job(C10D, "2", "--rdzv-conf=read_timeout=1"), forward_to(master.address)
    job.launch(other.name, f"{place} {ranks[1]}".split(), other.enter)
    job.says(other.name, "cannot be reached")
    assert has_hung_up.is_set()
    job.launch(master.name, f"{place} {ranks[0]}".split(), master.enter)
    job.trains("ba").finishes("ab")


@pytest.mark.parametrize("line", ["--node-rank=0 --master-addr=127.0.0.1", ""])
@on_hosts
def test_the_master_of_a_static_line_needs_no_address(line):
    master, other = create_hosts("b", "a")
    job = Job(C10D, "2")
    job.launch(master.name, line.split(), master.enter)
    job.launch(other.name, ["--node-rank=1", f"--master-addr={master.address}"], other.enter)
    job.trains("ba").finishes("ab")


@pytest.mark.parametrize(("nodes", "rank"), [("1:2", "--node-rank=0"), ("2", "")])
@on_hosts
def test_no_other_node_hosts_behind_a_forwarded_port_because_a_balancer_could_split_its_job(nodes, rank):
    [host] = create_hosts("a")
    forward_to(host.address)
    job = Job(C10D, nodes, "--rdzv-conf=join_timeout=2,last_call_timeout=1")
    job.launch("a", f"--rdzv-endpoint={BRIDGE}:{PORT} {rank}".split(), host.enter)
    job.ends(a=1)
    assert "is_host=1" in job.log("a")
    assert "free" not in job.log("a")


@on_hosts
def test_a_master_whose_port_is_taken_says_so_and_does_not_wait_for_another_master():
    create_hosts()
    forward_to("127.0.0.1")
    job = Job(C10D, "2", "--rdzv-conf=read_timeout=1,join_timeout=900")
    job.launch("a", [f"--master-addr={BRIDGE}", f"--master-port={PORT}", "--node-rank=0"], lambda: None)
    job.ends(a=1)
    assert f"another program has the port {PORT}" in job.log("a")
