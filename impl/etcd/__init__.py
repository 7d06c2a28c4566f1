"""PyTorch's protocol on etcd's v2 API, for the backend ``rallypoint-etcd``."""
