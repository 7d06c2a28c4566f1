"""The backends on which the state machine can run."""

from __future__ import annotations

from rallypoint.live.machine import dynamic, etcd, etcd3
from rallypoint.live.machine.backend import Backend


def backends() -> dict[str, type[Backend]]:
    """Return all backends, by their names in torchrun."""
    return {backend.name: backend for backend in (*etcd.BACKENDS, *etcd3.BACKENDS, *dynamic.BACKENDS)}
