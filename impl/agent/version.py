"""The version that an agent names in its log. It is that of ``rallypoint --version``."""

from importlib import metadata

try:
    VERSION = metadata.version("rallypoint")
except metadata.PackageNotFoundError:  # A program can create the agent from a copy of the sources.
    VERSION = "of an unknown version"
