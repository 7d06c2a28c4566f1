"""What the keys and requests of the protocol on etcd's v2 API mean, for our handler and for PyTorch's."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.store import WRITES
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.handlers.events import ABSENT, CLOSED, FINAL, StoredRun
from rallypoint.testing.handlers.gate import AppliedWrite
from rallypoint.testing.handlers.known_defects import OF_ETCD
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.protocol import PYTORCH_RENDEZVOUS, HandlerProtocol, Importer, OnRound
from rallypoint.testing.handlers.servers import OwnEtcd
from rallypoint.testing.proxies.gate import is_renewal
from rallypoint.testing.proxies.proxy import Exchange
from rallypoint.testing.traces.files import Source
from rallypoint.testing.traces.record import History, Record

TTLS_S = {"setup_ttl": 5, "joinable_ttl": 5, "frozen_ttl": 5, "keep_alive_ttl": 1, "closed_ttl": 3}
LEASE_PREFIXES = ("rank_", "alive_", "waiter_")


def purpose_of(exchange: Exchange) -> str:
    """Name a write of the shared state by its purpose, and any other request by its method and the end of its key."""
    if exchange.method != "PUT" or not exchange.key.endswith("/active_version"):
        return f"{exchange.method} {exchange.key.rpartition('/')[2]}"
    if "prevValue" not in exchange.form:
        return "create"
    try:
        old, new = docs.parse(exchange.form["prevValue"]), docs.parse(exchange.form.get("value", ""))
    except BrokenDocumentError:
        return "write"
    if new.status == docs.CLOSED:
        return "close"
    if old.status == docs.JOINABLE:
        return "freeze" if new.participants == old.participants else "join"
    return {docs.SETUP: "publish", docs.FROZEN: "confirm"}.get(old.status, "announce")


def ends_long_poll(watch: Exchange, changed_key: str, index: int) -> bool:
    if float(watch.form.get("waitIndex", math.inf)) > index:
        return False
    if watch.key == changed_key or watch.key.startswith(changed_key + "/"):
        return True
    return watch.form.get("recursive") == "true" and changed_key.startswith(watch.key + "/")


class EtcdProtocol(HandlerProtocol):
    default_conf = TTLS_S
    known_defects = OF_ETCD
    is_etcd_rendezvous = True
    failure_replaces_outcome = False
    expiries = (FaultKind.EXPIRE_LEASE, FaultKind.STORE_EXPIRE_STATE, FaultKind.STORE_EXPIRE_RUN)
    state_losses = (FaultKind.STORE_EXPIRE_RUN,)
    server_type = OwnEtcd

    def __post_init__(self) -> None:
        super().__post_init__()
        self.conf["etcd_prefix"] = self.server.prefix
        self._root = f"{self.server.prefix}/run_{self.run_id}"
        self._state_key = f"{self._root}/rdzv/active_version"
        self._changes: list[tuple[str, int]] = []  # Both lists give each entry the index of its write in etcd.
        self._unanswered: list[tuple[AppliedWrite, int]] = []

    @classmethod
    def create_pytorch_handler(cls, parameters: RendezvousParameters, module: Importer, on_round: OnRound) -> Any:
        pytorch = module(f"{PYTORCH_RENDEZVOUS}.etcd_rendezvous")
        pytorch.CONST_ETCD_SETUP_TTL = int(parameters.get("setup_ttl"))
        pytorch.CONST_ETCD_JOINABLE_EPHEMERAL_TTL = int(parameters.get("joinable_ttl"))
        pytorch.CONST_ETCD_FROZEN_TTL = int(parameters.get("frozen_ttl"))
        pytorch.CONST_WORKER_KEEPALIVE_TTL = int(parameters.get("keep_alive_ttl"))
        parameters.config["last_call_timeout"] = math.ceil(float(parameters.get("last_call_timeout")))
        handler: Any = pytorch.create_rdzv_handler(parameters)
        set_up_store = handler._rdzv_impl.setup_kv_store
        handler._rdzv_impl.setup_kv_store = lambda number: on_round(number) or set_up_store(number)
        return handler

    def read_run(self) -> StoredRun:
        entry = self.server.get(self._state_key)
        if entry is None:
            return StoredRun(ABSENT)
        state = json.loads(entry.value)
        number = int(state.get("version", 0))
        if state["status"] != FINAL:
            return StoredRun(state["status"], number, text=entry.value)
        directory = self.server.get(f"{self._root}/rdzv/v_{number}")
        lost = set(state["keep_alives"]) - {child.key for child in (directory.children if directory else ())}
        size = len(state["participants"])
        return StoredRun(FINAL, number, size - len(lost), int(state["num_workers_waiting"]), entry.value, size)

    def is_ordered(self, node: HandlerNode, exchange: Exchange) -> bool:
        """Return True except for renewals, requests to a round's store, and those of PyTorch's constructor."""
        key = exchange.key
        is_setting_up = not node.is_ours and exchange.form.get("prevExist") == "false" and "/v_" not in key
        if is_setting_up and not key.endswith("/active_version"):
            return False
        return bool(key) and not is_renewal(exchange) and "/kv" not in key and not key.endswith("/extra_data")

    def note_write(self, node: HandlerNode, write: AppliedWrite) -> dict[str, Any]:
        exchange, index = write.exchange, int(re.findall(rb'"modifiedIndex": ?(\d+)', write.reply)[0])
        facts: dict[str, Any] = {"purpose": purpose_of(exchange)}
        is_lease = exchange.key.rpartition("/")[2].startswith(LEASE_PREFIXES)
        self._changes.append((exchange.key, index))
        if write.lost_at:
            self._unanswered.append((write, index))
        if exchange.key == self._state_key:
            if exchange.form.get("value") == exchange.form.get("prevValue"):
                return {"purpose": "refresh"}
            document = json.loads(exchange.form.get("value", "{}"))
            facts.update(document=document, round=int(document.get("version", 0)))
            facts["size"] = len(document["participants"]) if document.get("status") == FINAL else 0
        elif exchange.method == "PUT" and is_lease:
            facts.update({"revives_lease": exchange.key == node.lease} if write.is_late else {"lease": exchange.key})
        return facts

    def read_extra_data(self, round_number: int) -> Mapping[str, str]:
        entry = self.server.get(f"{self._root}/rdzv/v_{round_number}/extra_data")
        return {} if entry is None else dict(json.loads(entry.value))

    def is_waiting(self, node: HandlerNode, silent_s: float) -> bool:
        watch = node.turn.long_poll
        if watch is None:
            return False
        since = float(watch.form.get("waitIndex", math.inf))
        return not any(ends_long_poll(watch, key, index) for key, index in self._changes if index >= since)

    def has_lease(self, lease: str) -> bool:
        return self.server.get(lease) is not None

    def expire(self, kind: FaultKind, lease: str) -> bool:
        key = {FaultKind.STORE_EXPIRE_STATE: self._state_key, FaultKind.STORE_EXPIRE_RUN: self._root}.get(kind, lease)
        entry = self.server.get(key)
        if entry is None or entry.ttl is None or (key == self._state_key and self.read_run().status == CLOSED):
            return False
        self._changes.append((key, self.server.delete(key)))
        return True

    def complete_trace(self, source: Source) -> History:
        """Give etcd's index to each write whose reply was lost."""
        history = list(source.history)
        for write, index in self._unanswered:
            lost_at, form = (write.lost_at or {}).get(source.path, math.inf), write.exchange.form
            for position, (item, line) in enumerate(zip(history, source.lines, strict=True)):
                if line > lost_at and isinstance(item, Record) and item.reply is None:
                    request = [getattr(item.request, name, None) for name in ("key", "value", "prev")]
                    is_same = request == [write.exchange.key, form.get("value"), form.get("prevValue")]
                    if is_same and isinstance(item.request, WRITES):
                        history[position] = replace(item, index=index)
                        break
        return history
