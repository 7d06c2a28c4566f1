"""The release that agents and workers name in their logs and to each other."""

from importlib import metadata

from rallypoint.model.core.release import PROTOCOL, Release

try:
    VERSION = metadata.version("rallypoint")
except metadata.PackageNotFoundError:  # A program can create the agent from a copy of the sources.
    VERSION = "of an unknown version"

RELEASE = Release(PROTOCOL, VERSION)
