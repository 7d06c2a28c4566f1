"""What an event costs a running job: real agents with default settings, whose workers form gloo groups.

The values: ``seconds`` from the event until the workers of both nodes have finished an all-reduce in their new group,
``started`` until these workers were started, and in how many ``rounds`` workers were started since the event. A job
that does not survive has ``ended`` (seconds until an agent that it needs did) or ``stalled`` (how long it was given).
"""

from __future__ import annotations

import time
from collections import Counter

from crowd import FT_PACKAGE, FailedError
from rallypoint.live.torchrun_agents import TORCHRUN, Agents, wait_until
from results import FT_LAUNCHER

START = 90  # seconds for the first round, with its last call
PATIENCE = 45  # seconds for a job to go on after the event
SETTLE = 2  # seconds before the event, and after it for a further round to show


def _running(backend: str, bounds: str, nodes: str) -> Agents:
    backend, launcher = ("c10d", f"{FT_PACKAGE}.launcher") if backend == FT_LAUNCHER else (backend, TORCHRUN)
    job = Agents(backend, bounds, options=("--max-restarts=3",), gloo=True, launcher=launcher)
    for node in nodes:
        job.start(node)
    if job.met(nodes, START) is None:
        raise FailedError(f"the job did not start within {START} s: {job.log('A')[-300:]}")
    time.sleep(SETTLE)
    return job


def _after(job: Agents, event: float, nodes: str) -> dict[str, float]:
    def has_ended() -> bool:
        return bool(job.ended().keys() & set(nodes))

    while not has_ended() and time.monotonic() < event + PATIENCE:
        if (met := job.met(nodes, 0.2, event)) is None:
            continue
        if not wait_until(lambda since=met: has_ended() or bool(job.told(since)), SETTLE):
            starts = [one for one in job.told(event) if not one.total]
            rounds = max(Counter(one.node for one in starts).values())
            return {"seconds": met - event, "started": starts[-1].when - event, "rounds": rounds}
    return {"ended": time.monotonic() - event} if has_ended() else {"stalled": PATIENCE}


def scale_up(backend: str, _: int) -> dict[str, float]:
    """A second node joins ``--nnodes=1:2``."""
    job = _running(backend, "1:2", "A")
    return _after(job, job.start("B"), "AB")


def restart(backend: str, _: int) -> dict[str, float]:
    """A worker is killed."""
    job = _running(backend, "2", "AB")
    return _after(job, job.kill_worker("B"), "AB")


def spare(backend: str, _: int) -> dict[str, float]:
    """A node is killed while a third one waits."""
    job = _running(backend, "2", "AB")
    job.start("C")
    time.sleep(SETTLE)
    return _after(job, job.kill("B"), "AC")


def replacement(backend: str, _: int) -> dict[str, float]:
    """A node is killed, and another one is started at once."""
    job = _running(backend, "2", "AB")
    killed = job.kill("B")
    job.start("C")
    return _after(job, killed, "AC")
