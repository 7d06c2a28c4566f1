"""The protocol over etcd's v3 API, as the machine needs it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, ClassVar

from rallypoint.impl.etcd3.client import prefix_range, view_of
from rallypoint.live.machine.backend import Backend
from rallypoint.live.machine.judge import ABSENT, CLOSED, Judge, RunSnapshot
from rallypoint.live.machine.script import OURS
from rallypoint.live.machine.seat import AppliedWrite, NodeController
from rallypoint.live.machine.servers import LiveEtcd3
from rallypoint.live.proxies.proxy import Exchange, is_write
from rallypoint.model.etcd3 import worker as machine
from rallypoint.model.etcd3.store import Await, View


class Etcd3Judge(Judge):
    def objection(self, seat: NodeController, call: str, sight: RunSnapshot) -> tuple[str, str] | None:
        """Only rank 0 sees that a member is lost. The others learn it when the version ends."""
        if seat.member and seat.member.rank and not seat.value:
            sight = sight._replace(kept=seat.member.world)
        return super().objection(seat, call, sight)


class Etcd3(Backend):
    name = "rallypoint-etcd3"
    ttl = 2  # etcd grants no shorter lease
    closed_ttl = 5
    options: ClassVar[dict[str, Any]] = {"keep_alive_ttl": ttl, "closed_ttl": closed_ttl}
    lag = 2.0  # a handler answers by what its watch has told
    rare = ("wait", "restart", "clear_history", "reuse", "kill_leader")
    uncounted = ("kinds of steps",)
    kinds = (OURS,)
    server_type = LiveEtcd3
    judge_type = Etcd3Judge

    def handler_options(self) -> Mapping[str, Any]:
        return {**self.options, "etcd_prefix": self.prefix}

    def sight(self) -> RunSnapshot:
        rules = machine.Rules(1, 1, root=f"{self.prefix}/run_{self.run_id}/rdzv3")
        view = self._view(machine.root_prefix(rules))
        if (closed := machine.closed_marker(rules, view)) is not None:
            return RunSnapshot(CLOSED, int(closed.version), text=str(closed))
        if (found := machine.find_document(rules, view)) is None:
            return RunSnapshot(ABSENT)
        node, document = found
        kept = {machine.worker_key(rules, name) for name in document.members} & {one.key for one in view}
        return RunSnapshot(document.status, node.created, len(kept), document.waiting, node.value)

    def matters(self, seat: NodeController, exchange: Exchange) -> bool:
        """Its writes, but not those to the job's own store. Its reads come by a watch."""
        if exchange.path.endswith("/grant"):
            return self._granted(exchange) in (self.ttl, self.closed_ttl)
        return is_write(exchange) and not seat.call.startswith("prove") and not exchange.path.endswith("/put")

    def wrote(self, seat: NodeController, wrote: AppliedWrite) -> None:
        self.judge.writer = seat
        if self._granted(wrote.exchange) == self.ttl:
            seat.lease = str(json.loads(wrote.exchange.body)["ID"])

    def waits(self, seat: NodeController) -> bool:
        return isinstance(seat.request, Await) and seat.request.seen == self._view(seat.request.prefix)

    def keeps(self, lease: str) -> bool:
        return lease.isdecimal() and self.server.call("/lease/timetolive", {"ID": lease}).granted > 0

    def expire(self, what: str) -> bool:
        """Every key goes with a worker's lease, and in no other way."""
        if kept := self.keeps(what):
            self.server.call("/lease/revoke", {"ID": what})
        return kept

    def _view(self, prefix: str) -> View:
        return view_of(self.server.call("/kv/range", prefix_range(prefix)).found)

    def _granted(self, exchange: Exchange) -> int:
        return int(json.loads(exchange.body).get("TTL", 0))


BACKENDS = (Etcd3,)
