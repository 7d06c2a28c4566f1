"""Property tests for any rendezvous: derive a class from ``BackendTests`` or ``JobMachine``, and run pytest.

Some names are imported when they are first used, because ``BackendTests`` needs pytest and the commands do not.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from rallypoint.testing.cluster import Cluster, ClusterError, Fault, FaultKind, JobSpec, NodeSpec, Outcome, Worker
from rallypoint.testing.schedule import Finish, Settle, Start, Wait

if TYPE_CHECKING:
    from rallypoint.testing.backends import BackendTests
    from rallypoint.testing.generator import Opening
    from rallypoint.testing.machine import JobMachine
    from rallypoint.testing.real import RealCluster
    from rallypoint.testing.results import Violation

__all__ = [
    "BackendTests",
    "Cluster",
    "ClusterError",
    "Fault",
    "FaultKind",
    "Finish",
    "JobMachine",
    "JobSpec",
    "NodeSpec",
    "Opening",
    "Outcome",
    "RealCluster",
    "Settle",
    "Start",
    "Violation",
    "Wait",
    "Worker",
]

_MODULES = {
    "BackendTests": "backends",
    "JobMachine": "machine",
    "Opening": "generator",
    "RealCluster": "real",
    "Violation": "results",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name == "BackendTests" and f"{__name__}.backends" not in sys.modules:
        import_module("pytest").register_assert_rewrite(f"{__name__}.backends")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
