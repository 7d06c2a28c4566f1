"""Runs the real drivers and wire clients on a simulated clock and network, with simulated stores.

It imports a second copy of ``impl/``, whose ``import`` statements yield simulated modules. If that copy calls a clock,
a thread, a socket or a source of randomness that the simulation does not control, the run fails and names the line.
The remedy is an entry in ``stdlib.py``.

The stand-ins have the following behaviour. tests/README.md lists how they differ from the real things.

* Threads switch when one blocks, and at seeded calls of the clock, a lock or a socket. They can stall briefly.
* Each process has a monotonic clock, and a boot clock that counts a suspend.
* TCP has latency, partitions, firewalls, resets and the kernel's timeouts. A message can be split or cut off, or arrive
  after its retry.
* TCPStore and etcd have their wire protocols, leases, and watches whose events can be late.

``BACKENDS``, ``Program`` and ``SimulatedCluster`` are for whole jobs, and are imported when they are first used.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rallypoint.testing.agent.simulation.cluster import BACKENDS, SimulatedCluster
    from rallypoint.testing.agent.simulation.program import Program

__all__ = ["BACKENDS", "Program", "SimulatedCluster"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("rallypoint.testing.agent.simulation.cluster"), name)
