"""Scenarios with whole torchrun agents on etcd, whose workers only wait until they are told to exit."""

from __future__ import annotations

import time

from rallypoint.defects.record import Observation, of_etcd_v2, of_legacy
from rallypoint.defects.stage import Stage, wait_until
from rallypoint.testing.agent.jobs.idle import Agents


def _start_job(stage: Stage, backend: str) -> Agents:
    """Start a job for one or two nodes, and wait until its first node runs a worker."""
    name, options = stage.side.named(backend), ("--max-restarts=3",)
    agents = Agents(name, "1:2", options=options, conf="last_call_timeout=1", endpoint=stage.direct, environment={})
    stage.callback(agents.close)
    agents.start("A")
    assert agents.met("A", 40)
    return agents


@of_legacy(
    "G-A",
    "an outage of 2 s ends a torchrun agent whose worker is healthy",
    "an outage is survived by agents with healthy workers",
    25,
    bound=120,
    reports=("R19", "R33", "R50"),
)
def outage(stage: Stage) -> Observation:
    """etcd is down for 2 s while an agent's worker is healthy."""
    agents = _start_job(stage, "etcd")
    time.sleep(1)
    stage.restart(2)
    if wait_until(lambda: bool(agents.ended()), 8):
        return Observation(False, f"the agent ends with exit code {agents.ended()['A']}, its worker was healthy")
    code = agents.let_go().get("A")
    return Observation(code == 0, f"agent and worker live on, exit code {code}")


@of_etcd_v2(
    "D-A",
    "a torchrun agent that joins later never starts its worker",
    "each round has its own master address",
    25,
    bound=120,
    reports=("R31", "R32"),
)
def joins_later(stage: Stage) -> Observation:
    """A second agent joins a job that is running on one node."""
    agents = _start_job(stage, "etcd-v2")
    started = agents.start("B")
    met = agents.met("AB", 30)
    if not met:
        starts = "; ".join(f"{one.node} in a world of {one.world}" for one in agents.told())
        return Observation(False, f"30 s later these have started: {starts}")
    codes = list(agents.let_go().values())
    return Observation(codes == [0, 0], f"both in a world of 2 after {met - started:.1f} s, exit codes {codes}")
