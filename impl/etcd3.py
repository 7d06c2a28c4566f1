"""Moved."""

from rallypoint.impl.etcd3_client import *  # noqa: F403
