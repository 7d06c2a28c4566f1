"""The backends whose bare handlers can be tested, by their names in torchrun."""

from __future__ import annotations

from collections.abc import Mapping

from rallypoint.testing.handlers.dynamic import DynamicOnEtcd, DynamicOnTcpStore
from rallypoint.testing.handlers.etcd import Etcd
from rallypoint.testing.handlers.etcd3 import Etcd3
from rallypoint.testing.handlers.protocol import Protocol

PROTOCOLS: Mapping[str, type[Protocol]] = {
    "rallypoint-etcd": Etcd,
    "rallypoint-etcd3": Etcd3,
    "rallypoint-c10d": DynamicOnTcpStore,
    "rallypoint-etcd-v2": DynamicOnEtcd,
}
