"""Builds and checks the names of etcd's keys."""

from __future__ import annotations

MAX_SEGMENT_BYTES = 1000  # bytes in one segment of a key


def checked_key(key: str) -> str:
    """The key ("" and "/": the root), if it is one that reaches etcd as it is. Raises ValueError otherwise."""
    first, *parts = key.split("/")
    if first or (key != "/" and not {"", ".", ".."}.isdisjoint(parts)):
        raise ValueError(f"not a usable etcd key: {key!r}")
    return key


def key_segment(name: str) -> str:
    """One segment of a key for an arbitrary non-empty name, different for different names.

    Names without ``/ ? # %`` stand for themselves, as upstream writes them; in others these characters become ``%XX``
    (defects B-E, B-G). Raises ValueError for "", for text that has no UTF-8 form, and for a segment of more than
    ``MAX_SEGMENT_BYTES`` bytes.
    """
    if not name:
        raise ValueError("a name must not be empty")
    escaped = "/?#%." if set(name) == {"."} else "/?#%"
    segment = "".join(f"%{ord(letter):02X}" if letter in escaped else letter for letter in name)
    size = len(segment.encode())
    if size > MAX_SEGMENT_BYTES:
        raise ValueError(
            f"{name[:40]!r}... is too long a name: {size} bytes in an etcd key, at most {MAX_SEGMENT_BYTES}"
        )
    return segment


def joined_key(*parts: str) -> str:
    """An absolute key from parts that may have any number of slashes at their ends (defects L-H, S-A)."""
    return "/" + "/".join(filter(None, "/".join(parts).split("/")))
