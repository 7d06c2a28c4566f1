"""How long a job is down after an event, beside other launchers at their best settings: python benchmarks/recovery.py

Real agents run three nodes. The workers communicate and fail when a peer dies, but import no torch, so the time is the
launcher's own. It runs from the event until all workers of the next round are connected.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import json
import os
import random
import time
from pathlib import Path

from rallypoint.live.jobs import cluster
from rallypoint.live.network import isolated
from rallypoint.live.torchrun_agents import wait_until

RESULTS = Path(__file__).parent / "results" / "recovery.json"
FT_PACKAGE = "nvidia_resiliency_ext"
LAUNCHERS = ("c10d", "ft_launcher", "rallypoint-c10d", "rallypoint-etcd3")
FAILURE, STANDBY, SHRINK = "a worker fails", "a standby replaces a killed node", "the job shrinks after a kill"
RUNS = 5
TIMEOUT_S = 90


@isolated(3 * TIMEOUT_S)
def measure(launcher: str, event: str) -> float | None:
    """Return the seconds of one run, or None if the job does not recover."""
    backend, conf = launcher, ""
    if launcher == "c10d":
        os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        conf = "last_call_timeout=1,keep_alive_interval=1"
    if launcher == "ft_launcher":
        backend, cluster.torchrun = "c10d", importlib.import_module(f"{FT_PACKAGE}.fault_tolerance.launcher")
    job = cluster.Cluster(backend, "2:3" if event == SHRINK else "3", "--max-restarts=3", conf=conf)
    for node in "ABC":
        job.start(node)
    assert wait_until(lambda: len(job.training_nodes()) == 3, TIMEOUT_S), job.logs()
    if event == STANDBY:
        job.start("D")
    time.sleep(2 + random.random())  # The event must not fall on the same phase of every poll.
    started = time.monotonic()
    if event == FAILURE:
        job.touch("fail-B")
    else:
        job.kill("B")
    if not wait_until(lambda: bool(job.training_nodes()) and job.events("connected")[-1].when > started, TIMEOUT_S):
        return None
    return round(job.events("connected")[-1].when - started, 3)


def main() -> None:
    has_ft_launcher = importlib.util.find_spec(FT_PACKAGE) is not None
    versions = {name: importlib.metadata.version(name) for name in ["torch", *[FT_PACKAGE] * has_ft_launcher]}
    seconds: dict[str, dict[str, list[float | None]]] = {event: {} for event in (FAILURE, STANDBY, SHRINK)}
    for _ in range(RUNS):
        for event, found in seconds.items():
            for launcher in LAUNCHERS:
                if launcher != "ft_launcher" or (has_ft_launcher and event != SHRINK):
                    found.setdefault(launcher, []).append(measure(launcher, event))
                    print(f"{event}, {launcher}: {found[launcher][-1]}", flush=True)
    RESULTS.write_text(json.dumps({"cores": os.cpu_count(), "versions": versions, "seconds": seconds}, indent=1) + "\n")


if __name__ == "__main__":
    main()
