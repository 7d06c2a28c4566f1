"""Runs the real agent, drivers and wire clients on a simulated clock and network, with simulated stores and workers."""

from rallypoint.testing.simulation.cluster import BACKENDS, SimulatedCluster
from rallypoint.testing.simulation.loader import Program

__all__ = ["BACKENDS", "Program", "SimulatedCluster"]
