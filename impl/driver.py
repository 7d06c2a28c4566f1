"""Moved."""

from rallypoint.impl.etcd_run import Driver

__all__ = ["Driver"]
