"""The parts of ``rallypoint check`` that start real processes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from rallypoint.cli.check.devices import Devices
from rallypoint.cli.check.rows import Checked, Row, checking
from rallypoint.cli.check.tasks import subject_of_backend
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.npu.pool import lease_for, start_allowance
from rallypoint.spec.agent.protocols import JOB
from rallypoint.testing.agent.campaign import search
from rallypoint.testing.agent.jobs.idle import run_job
from rallypoint.testing.agent.target import Target
from rallypoint.testing.processes import network

# The timeout of one job on a busy machine, in seconds. On NPUs, each process also imports torch_npu.
TORCHRUN = {"cpu": 240.0, "npu": 480.0}


def check_torchrun(devices: Devices, no_network: str) -> Checked:
    """Start one torchrun job on each backend. The job on rallypoint-c10d needs a network namespace."""
    nodes = min(2, devices.members)
    with lease_for(devices.kind, devices.environment, nodes) as environment:
        return _run_torchrun_jobs(replace(devices, members=nodes, environment=environment), no_network)


def _run_torchrun_jobs(devices: Devices, no_network: str) -> Checked:
    environment = {**devices.environment, **({"TORCH_DEVICE_BACKEND_AUTOLOAD": "1"} if devices.kind == "npu" else {})}
    seconds = TORCHRUN[devices.kind] + start_allowance(devices.kind)
    play = partial(run_job, timeout=seconds, device=devices.kind, environment=environment, nodes=devices.members)
    agents, size = "two agents join", "2 agents, 2 workers"
    if devices.members == 1:
        agents, size = "one agent joins", "1 agent, 1 worker"

    def row(backend: str, endpoint: str) -> Row:
        what = f"{agents} with --rdzv-backend={backend}, all-reduce with {devices.collectives}"
        with checking(subject_of_backend(backend), "torchrun", what, size) as found:
            # One job is enough to show that agents work as new programs, each of which has to import torch.
            forked = devices.kind == "cpu" and backend != "rallypoint-etcd3"
            found.detail = play(backend, endpoint, f"check-{backend}", forked=forked)
        return found

    rows = [] if no_network else [network.isolated(2 * seconds)(row)("rallypoint-c10d", "127.0.0.1:29400")]
    # On NPUs, PyTorch's etcd backends also run, so that the report records their results there.
    upstream = ("etcd", "etcd-v2") if devices.kind == "npu" else ()
    with EtcdServer() as server:
        for backend in ("rallypoint", "rallypoint-etcd3", "rallypoint-etcd-v2", *upstream):
            rows.append(row(backend, server.get_endpoint()))
    return Checked(rows)


def check_whole_jobs(backends: Sequence[str], examples: int, seed: int, devices: Devices) -> Checked:
    """Run random jobs of real agents. They run in forks of this process, which has torch."""
    device, environment = ("npu", devices.environment) if devices.kind == "npu" else ("", None)
    rows = []
    for name, jobs in search([Target(name, "", device, environment) for name in backends], examples, seed).items():
        what = f"{name}: whole jobs have agreed ranks, right restart counts and right exit codes"
        size = f"{jobs.size}, {jobs.tally.size}"
        rows.append(Row("live", what, size, jobs.verdict, jobs.seconds, jobs.failure, JOB.title))
    return Checked(rows)
