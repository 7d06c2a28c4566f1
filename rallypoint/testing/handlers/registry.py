"""The backends whose bare handlers can be tested, by their names in torchrun."""

from __future__ import annotations

from collections.abc import Mapping

from rallypoint.testing.handlers.dynamic import DynamicOnEtcd, DynamicOnTcpStore
from rallypoint.testing.handlers.etcd import EtcdProtocol
from rallypoint.testing.handlers.etcd3 import Etcd3Protocol
from rallypoint.testing.handlers.protocol import HandlerProtocol

PROTOCOLS: Mapping[str, type[HandlerProtocol]] = {
    "rallypoint-etcd": EtcdProtocol,
    "rallypoint-etcd3": Etcd3Protocol,
    "rallypoint-c10d": DynamicOnTcpStore,
    "rallypoint-etcd-v2": DynamicOnEtcd,
}
