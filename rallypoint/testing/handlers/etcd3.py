"""What the keys and requests of the protocol on etcd's v3 API mean."""

from __future__ import annotations

import json
from typing import Any, ClassVar

from rallypoint.impl.etcd3.client import view_of
from rallypoint.impl.transport.etcd3_http import prefix_range
from rallypoint.model.etcd3 import worker as model
from rallypoint.model.etcd3.store import Await, View
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.handlers.events import ABSENT, CLOSED, StoredRun
from rallypoint.testing.handlers.gate import AppliedWrite
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.protocol import HandlerProtocol
from rallypoint.testing.handlers.servers import OwnEtcd3
from rallypoint.testing.proxies.proxy import Exchange, is_write


class Etcd3Protocol(HandlerProtocol):
    default_conf: ClassVar[dict[str, Any]] = {"keep_alive_ttl": 2, "closed_ttl": 5}  # etcd grants no lease below 2 s.
    answer_lag_s = 2.0  # A handler answers from what its watch has delivered.
    expiries = (FaultKind.EXPIRE_LEASE,)
    has_pytorch_handler = False
    server_type = OwnEtcd3
    only_rank_0_sees_losses = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self.conf["etcd_prefix"] = self.server.prefix
        self._rules = model.Rules(1, 1, root=f"{self.server.prefix}/run_{self.run_id}/rdzv3")

    def read_run(self) -> StoredRun:
        view = self._read(model.root_prefix(self._rules))
        if (closed := model.closed_marker(self._rules, view)) is not None:
            return StoredRun(CLOSED, int(closed.version), text=str(closed))
        if (found := model.find_document(self._rules, view)) is None:
            return StoredRun(ABSENT)
        entry, state = found
        live = {model.worker_key(self._rules, name) for name in state.members} & {each.key for each in view}
        return StoredRun(state.status, entry.created, len(live), state.waiting, entry.value, len(state.members))

    def is_ordered(self, node: HandlerNode, exchange: Exchange) -> bool:
        """Return True for writes, except those to a round's store. A node reads through a watch."""
        if exchange.path.endswith("/grant"):
            return _requested_ttl_s(exchange) in (self.ttl_s, self.closed_ttl_s)
        return is_write(exchange) and not node.call.startswith("gather") and not exchange.path.endswith("/put")

    def note_write(self, node: HandlerNode, write: AppliedWrite) -> dict[str, Any]:
        is_lease = _requested_ttl_s(write.exchange) == self.ttl_s
        lease = str(json.loads(write.exchange.body)["ID"]) if is_lease else ""
        return {"round": 0, **({"revives_lease": lease == node.lease} if write.is_late else {"lease": lease})}

    def is_waiting(self, node: HandlerNode, silent_s: float) -> bool:
        return isinstance(node.request, Await) and node.request.seen == self._read(node.request.prefix)

    def has_lease(self, lease: str) -> bool:
        """A lease without a key does not count, because a late grant can revive one, and nobody waits for it."""
        leases = {node.lease for node in self._read(model.root_prefix(self._rules))}
        return lease.isdecimal() and f"{int(lease):x}" in leases

    def expire(self, kind: FaultKind, lease: str) -> bool:
        if exists := self.has_lease(lease):
            self.server.call("/lease/revoke", {"ID": lease})
        return exists

    def _read(self, prefix: str) -> View:
        return view_of(self.server.call("/kv/range", prefix_range(prefix)).found)


def _requested_ttl_s(exchange: Exchange) -> int:
    return int(json.loads(exchange.body).get("TTL", 0))
