"""Simulate a small and a large job on each API of etcd: its idle traffic, and its restart on a distant etcd.

The seconds are simulated, so all figures depend on the code and the seed, but not on the machine.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from restart_traffic import await_new_workers, recording, training_job
from tables import digits, table

from rallypoint.testing import Fault, FaultKind

RESULTS = Path(__file__).with_name("results") / "large_jobs.json"
BACKENDS = ("rallypoint-etcd", "rallypoint-etcd3")
SIZES = (8, 128)
DELAY_MS = 20
IDLE_S = 30  # Each periodic read happens at least once in this time.


class Job(NamedTuple):
    backend: str
    nodes: int
    idle_bytes_per_s: int
    restart_s: float
    """From the failure of a worker until all new workers have connected."""


def measure(backend: str, nodes: int) -> Job:
    with training_job(backend, nodes) as cluster:
        with recording(cluster) as messages:
            cluster.advance(IDLE_S)
        cluster.etcd.reply_delay, began = DELAY_MS / 1000, cluster.now
        cluster.inject(Fault(FaultKind.FAIL_WORKER, f"n{nodes // 2}"))
        await_new_workers(cluster)
        return Job(backend, nodes, sum(len(it.data) for it in messages) // IDLE_S, round(cluster.now - began, 2))


def load(file: Path) -> list[Job]:
    return [Job(**fields) for fields in json.loads(file.read_text(encoding="utf-8"))]


def report(jobs: Sequence[Job]) -> str:
    rows = [[f"`{it.backend}`", str(it.nodes), digits(it.idle_bytes_per_s / 1e3), f"{it.restart_s:.2f}"] for it in jobs]
    return table(["", "nodes", "idle job, kB/s", f"restart behind {DELAY_MS} ms, s"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", nargs="+", type=int, default=SIZES, help="numbers of nodes")
    parser.add_argument("--out", type=Path, default=RESULTS, help="the result file")
    options = parser.parse_args()
    if min(options.sizes) < 1:
        parser.error("--sizes: a job needs at least 1 node")
    jobs = [measure(backend, nodes) for backend in BACKENDS for nodes in options.sizes]
    lines = ",\n".join(f"  {json.dumps(job._asdict())}" for job in jobs)
    options.out.write_text(f"[\n{lines}\n]\n", encoding="utf-8")
    print(report(jobs))


if __name__ == "__main__":
    main()
