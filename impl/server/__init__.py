"""Starting and supervising etcd processes."""
