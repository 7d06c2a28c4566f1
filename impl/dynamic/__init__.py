"""PyTorch's dynamic protocol, for the backends ``rallypoint-c10d`` and ``rallypoint-etcd-v2``."""
