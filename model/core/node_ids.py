"""Tells which rendezvous ids belong to one agent, and orders the names of nodes."""

import re
from collections.abc import Iterable

ID_FORM = re.compile(r"(?P<host>.+)-(?P<pid>[0-9]+)-(?P<began>[0-9a-f]{8})[0-9a-f]{12}")
"""The rendezvous id of a node on etcd. It changes with each attempt to join."""


def process_of(identity: str) -> str:
    """Return the host and the process in an id, or the whole id if it has another form."""
    return identity.rpartition("-")[0] if ID_FORM.fullmatch(identity) else identity


def processes_of(identities: Iterable[str]) -> frozenset[str]:
    return frozenset(map(process_of, identities))


def natural_key(name: str) -> list[tuple[int, str]]:
    """Return a sort key that puts gpu2 before gpu10."""
    parts = re.split("([0-9]+)", name)
    return [(int(part), "") if index % 2 else (0, part) for index, part in enumerate(parts)]
