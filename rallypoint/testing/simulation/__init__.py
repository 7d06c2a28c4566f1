"""Runs the real agent, drivers and wire clients on a simulated clock and network, with simulated stores and workers.

It imports a second copy of ``impl/``, whose ``import`` statements yield simulated modules. If that copy calls a clock,
a thread, a socket or a source of randomness that the simulation does not control, the run fails and names the line.
The remedy is an entry in ``stdlib.py``.
"""

from rallypoint.testing.simulation.cluster import BACKENDS, SimulatedCluster
from rallypoint.testing.simulation.loader import Program

__all__ = ["BACKENDS", "Program", "SimulatedCluster"]
