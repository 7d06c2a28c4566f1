"""Which releases of rallypoint can share a job. Agents, commands and kept workers all compare this one number."""

from __future__ import annotations

from typing import NamedTuple

PROTOCOL = 1
"""Raise it when the last release would misread a value in the store, or a message of an agent or a worker."""


class Release(NamedTuple):
    """What a process says about its rallypoint. The defaults describe one that says nothing."""

    protocol: int = 0
    version: str = "0.6.0 or older"


def describe_conflict(one: str, its_release: Release, other: str, others_release: Release) -> str:
    """Say why ``one`` and ``other`` cannot work together, or return "" if they can."""
    if its_release.protocol == others_release.protocol:
        return ""
    versions = f"{one} runs rallypoint {its_release.version}, and {other} runs rallypoint {others_release.version}"
    return f"{versions}. These versions cannot share a job: install one version everywhere"
