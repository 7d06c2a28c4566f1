"""Count the requests and bytes of one restart at the rendezvous store, for whole agents under simulation.

A job of a fixed size has one worker on each node. First a worker fails, and then a node is killed and a standby
replaces it. Each restart counts from the fault until AFTERMATH_S after all new workers have connected. The counts
depend on the code and the seed, but not on the machine.
"""

from __future__ import annotations

import argparse
import json
import statistics
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from rallypoint.testing import Fault, FaultKind, JobSpec
from rallypoint.testing.agent.simulation.cluster import LAUNCH_S
from rallypoint.testing.simulation import SimulatedCluster
from rallypoint.testing.simulation.network import Control, Socket

RESULTS = Path(__file__).with_name("results") / "restart_traffic.json"
SIZES = {"rallypoint-c10d": (64, 256, 1024), "rallypoint-etcd3": (64, 256, 1024), "rallypoint-etcd": (64, 256)}
FAULTS = {"a worker fails": FaultKind.FAIL_WORKER, "a node is replaced": FaultKind.KILL}
AFTERMATH_S = 2  # The nodes delete the keys of the last round in this time.
STANDBY_S = 5  # By then, all nodes have seen the standby.
TIMEOUT_S = 120


class Traffic(NamedTuple):
    """One restart. A request is one message to the store. Bytes are those of both directions, without TCP's headers."""

    backend: str
    nodes: int
    fault: str
    requests: int
    most_requests: int
    """Those of the node that has sent the most."""
    bytes: int
    median_bytes: int
    """Those of a typical node."""


class Message(NamedTuple):
    node: str
    is_request: bool
    data: bytes


@contextmanager
def recording(cluster: SimulatedCluster) -> Iterator[list[Message]]:
    """Collect the messages between the nodes and the rendezvous store."""
    messages: list[Message] = []
    transmit = Socket.transmit

    def record(end: Socket, message: bytes | Control) -> None:
        if end.port == cluster.store_port and isinstance(message, bytes):
            client = end.peer if end.is_accepted else end
            messages.append(Message(client.process.name, client is end, message))
        transmit(end, message)

    with mock.patch.object(Socket, "transmit", record):
        yield messages


def await_new_workers(cluster: SimulatedCluster) -> None:
    """Raises TimeoutError unless every rank gets a new worker, and they all connect."""
    known, nodes, deadline = len(cluster.workers()), cluster.job.max_nodes, cluster.now + TIMEOUT_S
    while sum(bool(worker.token and worker.is_running) for worker in cluster.workers()[known:]) < nodes:
        if cluster.now > deadline:
            raise TimeoutError(f"{nodes} nodes do not train after {TIMEOUT_S} simulated seconds")
        cluster.advance(0.05)


@contextmanager
def training_job(backend: str, nodes: int, seed: int = 0) -> Iterator[SimulatedCluster]:
    """Start a job and its standby, and run it until it trains."""
    with SimulatedCluster(JobSpec(backend, nodes, nodes, max_restarts=len(FAULTS), seed=seed)) as cluster:
        cluster.make_punctual()
        cluster.start_node("n0")
        cluster.advance(LAUNCH_S)  # On a TCPStore, it is the host.
        for number in range(1, nodes):
            cluster.start_node(f"n{number}")
        await_new_workers(cluster)
        cluster.start_node("standby")
        cluster.advance(STANDBY_S)
        yield cluster


def restart(cluster: SimulatedCluster, kind: FaultKind) -> list[Message]:
    """Let the fault strike one node, and return the messages of the restart."""
    with recording(cluster) as messages:
        cluster.inject(Fault(kind, f"n{cluster.job.max_nodes // 2}"))
        await_new_workers(cluster)
        cluster.advance(AFTERMATH_S)
    return messages


def count(backend: str, nodes: int, fault: str, messages: Iterable[Message]) -> Traffic:
    requests: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    for node, is_request, data in messages:
        requests[node] += is_request
        sizes[node] += len(data)
    typical = statistics.median_low(sizes.values())
    return Traffic(backend, nodes, fault, requests.total(), max(requests.values()), sizes.total(), typical)


def load(file: Path) -> list[Traffic]:
    return [Traffic(**fields) for fields in json.loads(file.read_text(encoding="utf-8"))]


def store(file: Path, traffic: Traffic) -> None:
    """Add a result to the file, in the place of an earlier one of the same restart."""
    others = [one for one in load(file) if one[:3] != traffic[:3]] if file.exists() else []
    lines = ",\n".join(f"  {json.dumps(one._asdict())}" for one in sorted([*others, traffic]))
    file.write_text(f"[\n{lines}\n]\n", encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--backends", nargs="+", choices=SIZES, default=SIZES)
    parser.add_argument("--sizes", nargs="+", type=int, help="numbers of nodes, from 2 on")
    parser.add_argument("--out", type=Path, default=RESULTS, help="the result file")
    options = parser.parse_args()
    if options.sizes and min(options.sizes) < 2:
        parser.error("--sizes: a job needs at least 2 nodes, because one of them is killed")
    for backend in options.backends:
        for nodes in options.sizes or SIZES[backend]:
            with training_job(backend, nodes) as cluster:
                for fault, kind in FAULTS.items():
                    traffic = count(backend, nodes, fault, restart(cluster, kind))
                    print(traffic, flush=True)
                    store(options.out, traffic)


if __name__ == "__main__":
    main()
