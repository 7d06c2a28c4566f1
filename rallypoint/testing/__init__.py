"""Property tests for any rendezvous: derive a class from ``BackendTests``, ``JobMachine`` or ``RendezvousMachine``.

The package has two state machines for hypothesis, which differ in what they run::

    handlers/machine.py     ``RendezvousMachine``: bare handlers, on a real or a simulated store; ``ForeignMachine``
                            derives from it, and takes any ``RendezvousHandler``
    agent/machine.py        ``JobMachine``: whole jobs of agents

The other modules serve both, and the commands ``live`` and ``replay``::

    where a job runs        cluster.py (the interface), simulation/
    what happens to it      run.py, gates/ (hold, lose and delay requests, on the simulator and on a real etcd)
    what must hold          invariants/, linearizability.py, validation.py
    results and replays     results.py, coverage.py, schedule.py, schedule_reader.py, old_schedules.py
    any backend             backends.py (``BackendTests``), link.py
    real processes          processes/ (start, isolate and end them), proxies/
    model against code      traces/ (validate recorded runs), model_walks/ (make live nodes follow a path)

Some names are imported when they are first used, because ``BackendTests`` needs pytest and the commands do not.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from rallypoint.testing.cluster import (
    Cluster,
    ClusterError,
    EtcdRoute,
    Fault,
    FaultKind,
    JobSpec,
    NodeSpec,
    Outcome,
    Worker,
)
from rallypoint.testing.schedule import Finish, Settle, Start, Wait

if TYPE_CHECKING:
    from rallypoint.testing.agent.generator import Opening
    from rallypoint.testing.agent.machine import JobMachine
    from rallypoint.testing.agent.real import RealCluster
    from rallypoint.testing.backends import BackendTests
    from rallypoint.testing.handlers.foreign.machine import ForeignMachine
    from rallypoint.testing.handlers.machine import RendezvousMachine
    from rallypoint.testing.handlers.machine_runner import run_machine
    from rallypoint.testing.handlers.machines import (
        CreateBackendMachine,
        Etcd3Machine,
        EtcdMachine,
        EtcdV2Machine,
        PyTorchEtcdMachine,
    )
    from rallypoint.testing.results import Violation

__all__ = [
    "BackendTests",
    "Cluster",
    "ClusterError",
    "CreateBackendMachine",
    "Etcd3Machine",
    "EtcdMachine",
    "EtcdRoute",
    "EtcdV2Machine",
    "Fault",
    "FaultKind",
    "Finish",
    "ForeignMachine",
    "JobMachine",
    "JobSpec",
    "NodeSpec",
    "Opening",
    "Outcome",
    "PyTorchEtcdMachine",
    "RealCluster",
    "RendezvousMachine",
    "Settle",
    "Start",
    "Violation",
    "Wait",
    "Worker",
    "run_machine",
]

_MODULES = {
    "BackendTests": "backends",
    "JobMachine": "agent.machine",
    "Opening": "agent.generator",
    "RealCluster": "agent.real",
    "Violation": "results",
    "CreateBackendMachine": "handlers.machines",
    "Etcd3Machine": "handlers.machines",
    "EtcdMachine": "handlers.machines",
    "EtcdV2Machine": "handlers.machines",
    "ForeignMachine": "handlers.foreign.machine",
    "PyTorchEtcdMachine": "handlers.machines",
    "RendezvousMachine": "handlers.machine",
    "run_machine": "handlers.machine_runner",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name == "BackendTests" and f"{__name__}.backends" not in sys.modules:
        import_module("pytest").register_assert_rewrite(f"{__name__}.backends")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
