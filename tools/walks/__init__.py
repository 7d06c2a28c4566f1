"""Measures how much of the model of rallypoint-etcd real nodes have followed, for ``rallypoint live``."""
