"""The protocol on etcd's v3 API, for the backend ``rallypoint-etcd3``."""
