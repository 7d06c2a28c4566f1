"""Which protocols a changed file of the live code takes part in."""

from __future__ import annotations

from collections.abc import Sequence

from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import MODELLED
from tools.review.changes import Change
from tools.review.impact import Impact

_ON_ETCD = ("etcd", "etcd3", "dynamic", "register", "store")
_PROTOCOLS = {
    "impl/etcd/": ("etcd",),
    "impl/etcd3/": ("etcd3",),
    "impl/dynamic": ("dynamic", "job"),
    "impl/etcd_rendezvous_backend.py": ("dynamic", "register"),
    "impl/transport/tcpstore.py": ("dynamic", "job"),
    "impl/transport/tcpstore_server.py": ("dynamic", "job"),
    "impl/transport/": _ON_ETCD,
    "impl/store/": _ON_ETCD,
    "impl/etcd_server.py": (),
    "impl/etcd_": _ON_ETCD,
    "impl/agent/": ("job",),
    "impl/server/": (),
    "impl/training/": (),
    "impl/": (*_ON_ETCD, "job"),
    "model/calls/machine.py": (*_ON_ETCD, "job"),
    "model/agent/job/": ("job",),
    "model/agent/workers/": ("job",),
}
"""The first beginning that fits a file counts, so a new folder of ``impl/`` concerns all protocols."""


def live_protocols(changes: Sequence[Change], impacts: Sequence[Impact]) -> list[Protocol]:
    """Return the protocols whose real nodes may behave differently, through their model or through a driver."""
    names = {impact.protocol.name for impact in impacts if any(it.file.startswith("model/") for it in impact.python)}
    for change in changes:
        names.update(next((found for start, found in _PROTOCOLS.items() if change.file.startswith(start)), ()))
    return [protocol for protocol in MODELLED if protocol.name in names]
