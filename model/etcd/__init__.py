"""The rendezvous on the v2 API of etcd, which is compatible with PyTorch's. ``worker.py`` explains how it works."""
