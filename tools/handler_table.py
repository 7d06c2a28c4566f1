"""Runs ``ForeignMachine`` on registered backends, and prints their columns of the table of promises against handlers.

    python -m tools.handler_table c10d etcd etcd-v2

Each backend gets a network and a server of its own. An example ends at its first violation, and the next one begins.
A name that ends in "-unshared" sets TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1.
"""

from __future__ import annotations

import os
import sys
import warnings
from contextlib import ExitStack, closing
from importlib import import_module
from typing import ClassVar

from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.tcpstore_server import serve
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.npu.cann import find_cann
from rallypoint.testing import ForeignMachine, run_machine
from rallypoint.testing.handlers.checker import HANDLER_INVARIANTS
from rallypoint.testing.handlers.foreign.promises import PROMISES
from rallypoint.testing.handlers.machine_base import ROUND
from rallypoint.testing.processes.network import ENDPOINT, PORT, isolated
from rallypoint.testing.results import Result

EXAMPLES, SEED, TIMEOUT_S = 3, 1, 3600
INVARIANTS = [name for name in HANDLER_INVARIANTS if any(promise.invariant == name for promise in PROMISES)]
DYNAMIC = {"join_timeout": "20", "keep_alive_interval": "1", "keep_alive_max_attempt": "3"}
CONFS = {
    "c10d": {**DYNAMIC, "is_host": "0", "read_timeout": "10"},
    "etcd-v2": {**DYNAMIC, "read_timeout": "10"},
    "etcd": {"timeout": "20"},
    "c10d-unshared": {**DYNAMIC, "is_host": "0", "read_timeout": "10"},
    "parallel": {},
    "rallypoint-c10d": {**DYNAMIC, "is_host": "0"},
}


class Survey(ForeignMachine):
    """It prints each violation, and goes on with the next example."""

    violated: ClassVar[list[str]] = []

    @property
    def passed_over(self) -> str:
        return self.run.checker.violation.invariant if self.run.checker.violation else ""

    def check_at_end(self) -> None:
        self.complete_round()
        if violation := self.run.checker.violation:
            self.violated.append(violation.invariant)
            print(f"{self.backend}, {violation.invariant}: {violation.problem}", file=sys.stderr, flush=True)


def create_parallel(parameters: RendezvousParameters) -> RendezvousHandler:
    """Create torch-npu's handler. It reads its rank from the command line, and rank 0 hosts the store."""
    import_module("torch_npu")
    rank = int(str(parameters.local_addr).rpartition(".")[2]) % parameters.max_nodes
    sys.argv[1:] = f"--node_rank {rank} --master_addr 127.0.0.1 --master_port {PORT} train.py".split()
    return get_rendezvous_handler(parameters)


def measure_parallel() -> Result:
    """Play one example, in which two nodes form a round and one joins again. A static handler has a fixed size."""
    environment = {**find_cann().environment, "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
    sys.path += environment["PYTHONPATH"].split(os.pathsep)
    Survey.handler_factory = import_module("tools.handler_table").create_parallel
    with Survey.open_session("", "cpu", environment) as session, closing(Survey(session)) as state:
        state.run_begins(nnodes=(2, 2))
        state.node_runs_ahead(node="N0", then=ROUND)
        state.check_at_end()
        return state.run.result()


def measure_elastic(backend: str) -> Result:
    Survey.conf = {"last_call_timeout": "2", **Survey.conf}
    Survey.absence_s = 13 if backend == "etcd" else 6  # PyTorch's lease on etcd always lasts for 10 s.
    with ExitStack() as resources, warnings.catch_warnings(record=True):
        if "etcd" in backend:
            (server := EtcdServer()).start()
            resources.callback(server.stop)
        else:
            resources.callback(id, serve(PORT))  # The store serves for as long as it is referenced.
        results = run_machine(Survey, EXAMPLES, SEED, endpoint=server.get_endpoint() if "etcd" in backend else ENDPOINT)
    return sum(results, Result())


@isolated(TIMEOUT_S)
def measure(column: str) -> dict[str, str]:
    """Return the verdict on each invariant."""
    Survey.backend, Survey.conf = column.removesuffix("-unshared"), CONFS[column]
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = str(int(column != Survey.backend))
    result = measure_parallel() if column == "parallel" else measure_elastic(Survey.backend)
    verdicts = {name: HOLDS if result.tally.checked(name) else NOT_CHECKED for name in INVARIANTS}
    verdicts |= {name: f"**{VIOLATED}** in {Survey.violated.count(name)}" for name in Survey.violated}
    return {**verdicts, "rounds": str(result.counts["groups"])}


def main(backends: list[str]) -> None:
    if not backends or not set(backends) <= CONFS.keys():
        sys.exit(f"name one or more of these backends: {', '.join(CONFS)}")
    columns = [measure(backend) for backend in backends]
    rows = [["promise", *backends], ["---"] * (len(backends) + 1)]
    for row in rows + [[name, *(column[name] for column in columns)] for name in columns[0]]:
        print(f"| {' | '.join(row)} |")


if __name__ == "__main__":
    main(sys.argv[1:])
