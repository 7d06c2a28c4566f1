"""Runs the real agent, drivers and wire clients on a simulated clock and network, with simulated stores and workers.

It imports a second copy of ``impl/``, whose ``import`` statements yield simulated modules. If that copy calls a clock,
a thread, a socket or a source of randomness that the simulation does not control, the run fails and names the line.
The remedy is an entry in ``stdlib.py``.

The stand-ins have the following behaviour. tests/README.md lists how they differ from the real things.

* Threads switch when one blocks, and at seeded calls of the clock, a lock or a socket. They can stall briefly.
* Each process has a monotonic clock, and a boot clock that counts a suspend.
* TCP has latency, partitions, firewalls, resets and the kernel's timeouts. A message can be split or cut off, or arrive
  after its retry.
* TCPStore and etcd have their wire protocols, leases, and watches whose events can be late.
* Processes have ids, parents, marks, pipes and signals. It takes time to start one, and to end one, even by SIGKILL.
  An agent may get SIGTERM twice. Its guard runs the real code, in a process of its own.
* Workers form groups as gloo does, and fail or hang when a peer is lost. They have handlers, clean-ups, saves, and
  children that outlive them.
"""

from rallypoint.testing.simulation.cluster import BACKENDS, SimulatedCluster
from rallypoint.testing.simulation.loader import Program

__all__ = ["BACKENDS", "Program", "SimulatedCluster"]
