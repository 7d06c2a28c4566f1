"""Deletes keys that are no longer needed, from any store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


def discard_keys(store: Any, keys: Sequence[str]) -> None:
    """Delete keys that nobody writes any more. On etcd's v2 API, that leaves no tombstones, unlike ``delete_key``."""
    if hasattr(store, "discard_many"):
        store.discard_many(keys)
    else:
        for key in keys:
            store.delete_key(key)
