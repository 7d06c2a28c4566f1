"""Moved."""

from rallypoint.impl.dynamic_client import *  # noqa: F403
