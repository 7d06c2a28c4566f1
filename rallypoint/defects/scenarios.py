"""Collects all defects. Each is declared by the decorator of its scenario."""

from __future__ import annotations

from rallypoint.defects import agents, backends, c10d, dynamic, handlers, lifetimes, replies, servers, stores
from rallypoint.defects.record import AREAS, Defect

_ROWS = [
    row
    for module in (agents, backends, c10d, dynamic, handlers, lifetimes, replies, servers, stores)
    for row in vars(module).values()
    if isinstance(row, Defect)
]
DEFECTS = {row.id: row for row in sorted(_ROWS, key=lambda row: (AREAS.index(row.area), row.id))}
"""All defects by id."""
assert len(DEFECTS) == len(_ROWS), "two rows have one id"
