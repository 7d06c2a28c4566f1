"""Property tests of whole jobs, on a simulated cluster or on real torchrun agents."""

from rallypoint.testing.cluster import Cluster, ClusterError, Fault, FaultKind, JobSpec, NodeSpec

__all__ = ["Cluster", "ClusterError", "Fault", "FaultKind", "JobSpec", "NodeSpec"]
