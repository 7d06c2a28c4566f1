"""What the keys and requests of the dynamic rendezvous mean, on c10d's TCPStore and on etcd."""

from __future__ import annotations

from abc import abstractmethod
from base64 import b64decode
from datetime import timedelta
from functools import lru_cache
from typing import Any, ClassVar
from unittest import mock

from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous import c10d_rendezvous_backend as on_c10d

from rallypoint.impl.dynamic import wire
from rallypoint.impl.dynamic.host import TcpStoreBackend
from rallypoint.impl.dynamic.leader import HEARTBEAT_KEYS, RUN_KEYS, heartbeat_key
from rallypoint.impl.etcd_rendezvous_backend import STATE_PREFIX
from rallypoint.model.dynamic.document import NOTHING, Document
from rallypoint.model.dynamic.store import Await, Confirm, Find, Gather, Publish
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.handlers.events import ABSENT, CLOSED, FINAL, StoredRun
from rallypoint.testing.handlers.gate import AppliedWrite, NodeGate
from rallypoint.testing.handlers.known_defects import OF_DYNAMIC
from rallypoint.testing.handlers.margins import CLOSE_TIMEOUT_S, STATE_TTL_S
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.protocol import PYTORCH_RENDEZVOUS, HandlerProtocol, Importer, OnRound
from rallypoint.testing.handlers.servers import OwnEtcd, OwnTcpStore
from rallypoint.testing.proxies.proxy import Exchange, is_write
from rallypoint.testing.proxies.tcpstore import StoreProxy
from rallypoint.testing.schedule import Method

ROUNDS_PER_STATE = 1000  # Rounds count from 0 again when the state is lost, so each loss adds this offset.
PYTORCH_POLL_S = 0.1  # PyTorch polls once a second.
PYTORCH_ADDRESS_TIMEOUT_S = 6  # PyTorch waits for 60 s or 300 s.


@lru_cache(256)
def _parse_state(text: str) -> Document:
    if not text or text == on_c10d.C10dRendezvousBackend._NULL_SENTINEL:
        return NOTHING
    return wire.document_of(wire.load_state(b64decode(text)))


def create_dynamic_handler(
    backend: Any, store: Any, parameters: RendezvousParameters, module: Importer, on_round: OnRound
) -> Any:
    """Return PyTorch's dynamic handler on this backend. It polls faster, and reports the number of each round."""
    dynamic_rendezvous = module(f"{PYTORCH_RENDEZVOUS}.dynamic_rendezvous")
    dynamic_rendezvous._delay = lambda seconds: module("time").sleep(PYTORCH_POLL_S)
    # It inspects the stack for each of its events, which at this rate would keep a processor busy.
    dynamic_rendezvous.get_method_name = lambda depth=2: "unknown"
    parameters.config["last_call_timeout"] = max(1, int(float(parameters.get("last_call_timeout"))))  # It refuses 0.
    handler: Any = dynamic_rendezvous.create_handler(store, backend, parameters)
    handler._state_holder._cache_duration = PYTORCH_POLL_S
    get_store = handler._get_store
    handler._get_store = lambda: on_round(handler._state_holder.state.round) or get_store()
    return handler


class DynamicProtocol(HandlerProtocol):
    key_prefix: ClassVar[str]
    pytorch_backend: ClassVar[str]
    default_conf: ClassVar[dict[str, Any]] = {"keep_alive_interval": 1, "keep_alive_max_attempt": 3}
    default_heartbeat: ClassVar[dict[str, str]] = {"keep_alive_interval": "3", "keep_alive_max_attempt": "3"}
    answer_lag_s = closing_lag_s = 2.0  # A handler answers from what it has read a second ago.
    needs_own_network = True
    known_defects = OF_DYNAMIC

    def __post_init__(self) -> None:
        super().__post_init__()
        self._state_key = self.key_prefix + self.run_id
        self._round_offset = 0
        self._offset_at_last_write: dict[HandlerNode, int] = {}
        self._last_heartbeats: dict[str, float] = {}
        self._last_round_writes: dict[HandlerNode, Any] = {}

    @property
    def ttl_s(self) -> float:
        return float(self.conf["keep_alive_interval"]) * int(self.conf["keep_alive_max_attempt"])

    @property
    def closing_limit_s(self) -> float:
        return float(self.conf.get("close_timeout", CLOSE_TIMEOUT_S))

    def forget_rounds(self) -> None:
        self._round_offset += ROUNDS_PER_STATE
        self._last_round_writes.clear()

    @classmethod
    def create_pytorch_handler(cls, parameters: RendezvousParameters, module: Importer, on_round: OnRound) -> Any:
        backend, store = module(f"{PYTORCH_RENDEZVOUS}.{cls.pytorch_backend}").create_backend(parameters)
        store.set_timeout(timedelta(seconds=PYTORCH_ADDRESS_TIMEOUT_S))
        return create_dynamic_handler(backend, store, parameters, module, on_round)

    @abstractmethod
    def _read_state(self) -> Document: ...

    def read_run(self) -> StoredRun:
        state = self._read_state()
        if state == NOTHING:
            return StoredRun(ABSENT)
        status = CLOSED if state.closed else FINAL if state.complete else "joinable"
        waiting = len(state.waiting) if len(state.participants) < self.job.max_nodes else 0
        number = self._round_offset + state.round
        return StoredRun(status, number, len(state.participants), waiting, str(state), state.size)

    def is_ordered(self, node: HandlerNode, exchange: Exchange) -> bool:
        """Return True for writes, except heartbeats and those of a group. A node reads all the time."""
        if not is_write(exchange) or exchange.key.startswith((HEARTBEAT_KEYS, RUN_KEYS)):
            return False
        if exchange.key != self._state_key:
            return node.call == Method.JOIN
        before = _parse_state(exchange.form["prevValue"]) if "prevValue" in exchange.form else self._read_state()
        return _parse_state(exchange.form["value"]) != before

    def note_write(self, node: HandlerNode, write: AppliedWrite) -> dict[str, Any]:
        key, form = write.exchange.key, write.exchange.form
        if key == self._state_key:
            self._offset_at_last_write[node], state = self._round_offset, _parse_state(form["value"])
            names = [name for name in state.beating if node.identity in ("", name) and node.join]
            lease = max((name for name in names if wire.node_of(name).pid == node.host.pid), default="")
            self._last_heartbeats[lease or node.lease] = self.clock()
            size = (state.size or len(state.participants)) if state.complete else 0  # PyTorch's node records no size.
            number = self._round_offset + state.round
            return {"lease": lease, "revives_lease": write.is_late, "round": number, "size": size}
        if key.startswith((HEARTBEAT_KEYS, RUN_KEYS)):
            if node.lease and key == heartbeat_key(node.lease) and "value" in form:
                self._last_heartbeats[node.lease] = self.clock()
        elif isinstance(node.request, Confirm | Publish) and not write.is_late:
            self._last_round_writes[node] = node.request
        return {}

    def is_waiting(self, node: HandlerNode, silent_s: float) -> bool:
        if not node.is_ours:  # It does not report its requests.
            return silent_s > 3 * PYTORCH_POLL_S
        request = node.request
        written = [write for writer, write in self._last_round_writes.items() if write != writer.request]
        match request:
            case Gather() if all(Confirm(request.round, rank) in written for rank in request.ranks):
                return False
            case Find() if any(isinstance(write, Publish) and write.round == request.round for write in written):
                return False
            case Await() | Gather() | Find():
                return request.seen is not None and request.seen.document == self._read_state()
        return False

    def has_lease(self, lease: str) -> bool:
        """Return whether the node is in the state, and has a recent heartbeat.

        A silent node stays in the state until another node writes.
        """
        return lease in self._read_state().beating and self.clock() - self._last_heartbeats[lease] < self.ttl_s

    def unique_round(self, node: HandlerNode, number: int) -> int:
        return self._offset_at_last_write.get(node, self._round_offset) + number

    def can_gather(self, node: HandlerNode) -> bool:
        return node.member is not None and node.member.round >= self._round_offset


class TcpStoreGate(NodeGate, StoreProxy):
    """The gate of one node in front of a TCPStore."""


class DynamicOnTcpStore(DynamicProtocol):
    key_prefix = "torch.rendezvous."
    pytorch_backend = "c10d_rendezvous_backend"
    default_conf: ClassVar[dict[str, Any]] = {**DynamicProtocol.default_conf, "is_host": False}
    state_losses = (FaultKind.STORE_RESTART,)
    server_type = OwnTcpStore
    gate_type = TcpStoreGate

    @classmethod
    def create_handler(cls, parameters: RendezvousParameters, module: Importer) -> Any:
        """Create a handler that does not wait for the previous job.

        This store outlives its jobs, so a node that finds its run closed need not wait for the next store.
        """
        with mock.patch.object(TcpStoreBackend, "wait_for_previous_job"):
            return super().create_handler(parameters, module)

    def _read_state(self) -> Document:
        return _parse_state((self.server.client.read(self._state_key) or b"").decode())

    def can_gather(self, node: HandlerNode) -> bool:
        """Return whether the node's workers can gather. PyTorch's client never connects again."""
        return super().can_gather(node) and (node.is_ours or not node.cuts)


class DynamicOnEtcd(DynamicProtocol):
    key_prefix = STATE_PREFIX + "/"
    pytorch_backend = "etcd_rendezvous_backend"
    expiries = state_losses = (FaultKind.STORE_EXPIRE_STATE,)
    stretches_ttl = True
    closing_lag_s = 1.0
    server_type = OwnEtcd

    @property
    def closed_for_s(self) -> float:
        return float(self.conf.get("ttl", STATE_TTL_S))

    def _read_state(self) -> Document:
        entry = self.server.get(self._state_key)
        return NOTHING if entry is None else _parse_state(entry.value)

    def expire(self, kind: FaultKind, lease: str) -> bool:
        if exists := self.server.get(self._state_key) is not None:
            self.server.delete(self._state_key)
        return exists
