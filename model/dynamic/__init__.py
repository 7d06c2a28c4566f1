"""PyTorch's dynamic rendezvous (``c10d`` and ``etcd-v2``), with our node and PyTorch's. ``worker.py`` explains it."""
