"""The list of what a job's workers import, from which ``preload=true`` learns.

An entry is a module with its location, or ``$NAME`` for a variable that the worker has changed at that point.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

LEARN_INTERVAL_S = 0.5
"""How often the agent looks for new imports of its worker."""
SHARE_INTERVAL_S = 1.0
"""How often a node that has had no worker yet asks the store for the list."""
MAX_LIST_BYTES = 1 << 21
MAX_ENTRIES = 20_000


def extend_imports(known: Mapping[str, str], text: bytes) -> dict[str, str]:
    """Add the valid entries of a text that anybody may have written. Known entries keep their order."""
    entries = dict(known)
    for line in text[:MAX_LIST_BYTES].decode(errors="replace").split("\n")[:-1]:
        name, _, location = line.partition(" ")
        is_valid = name.startswith("$") or all(map(str.isidentifier, name.split(".")))
        if is_valid and (name in entries or len(entries) < MAX_ENTRIES):
            entries[name] = location
    return entries


def format_imports(entries: Mapping[str, str]) -> bytes:
    return "".join(f"{name} {location}\n" for name, location in entries.items()).encode()


def describe_refusals(refusals: Mapping[str, str], told: Collection[str]) -> str:
    """Return one line about the modules that cannot be preloaded, or "" if the user knows of them all."""
    names = [name for name in refusals if name not in told]
    if not names:
        return ""
    more = f" and {len(names) - 1} more" if len(names) > 1 else ""
    return f"preload leaves out {names[0]} ({refusals[names[0]]}){more}"
