"""Collects all defects. Each is declared by the decorator of its scenario."""

from __future__ import annotations

from rallypoint.defects import backends, dynamic, handlers, lifetimes, replies, servers, stores
from rallypoint.defects.record import AREAS, Defect
from rallypoint.layers import additions

_WITH_AGENTS = (*additions("defects", "etcd"), *additions("defects", "c10d"))
_ROWS = [
    row
    for module in (*_WITH_AGENTS, backends, dynamic, handlers, lifetimes, replies, servers, stores)
    for row in vars(module).values()
    if isinstance(row, Defect)
]
DEFECTS = {row.id: row for row in sorted(_ROWS, key=lambda row: (AREAS.index(row.area), row.id))}
"""All defects by id."""
assert len(DEFECTS) == len(_ROWS), "two rows have one id"
