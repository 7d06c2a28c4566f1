"""rallypoint's own rendezvous on the v3 API of etcd. ``worker.py`` explains how it works."""
