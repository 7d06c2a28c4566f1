"""What the keys and requests of the dynamic rendezvous mean, on c10d's TCPStore and on etcd."""

from __future__ import annotations

import time
from abc import abstractmethod
from base64 import b64decode
from collections.abc import Callable, Mapping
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
from rallypoint.testing.cluster import FaultKind, HostKind, JobSpec, NodeKind
from rallypoint.testing.handlers.gate import AppliedWrite, NodeGate
from rallypoint.testing.handlers.monitor import ABSENT, CLOSED, FINAL, Circumstances, Monitor, Snapshot
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.protocol import PYTORCH_RENDEZVOUS, Clock, Importer, Protocol
from rallypoint.testing.handlers.servers import OwnEtcd, OwnTcpStore
from rallypoint.testing.proxies.proxy import Exchange, is_write
from rallypoint.testing.proxies.tcpstore import StoreProxy
from rallypoint.testing.schedule import Method
from rallypoint.testing.traces.record import Met

ROUNDS_PER_STATE = 1000  # Rounds count from 0 again when the state is lost, so each loss adds this offset.
STATE_TTL_S = 7200  # the manual's default of the option ``ttl``
CLOSE_TIMEOUT_S = 30  # and of ``close_timeout``
PYTORCH_POLL_S = 0.1  # in place of 1
PYTORCH_ADDRESS_TIMEOUT_S = 6  # in place of 60 or 300


class DynamicMonitor(Monitor):
    known_defects = (
        ("OnlyDocumented", "D-A", lambda facts: facts.address_is_stale and not facts.was_cut),
        ("Told", "D-A", lambda facts: facts.address_is_stale),  # A node that waits for a TCPStore sends no heartbeat.
        ("OneAddress", "D-B", lambda facts: not facts.state_was_lost),
        ("Told", "D-E", lambda facts: facts.state_was_lost),
        ("Told", "D-K", lambda facts: facts.concerns_dead_node),
    )

    def __init__(self, job: JobSpec, closed_ttl_s: float) -> None:
        super().__init__(job, closed_ttl_s)
        self._unrecorded_sizes: set[tuple[int, int]] = set()

    def note_complete_round(self, number: int, state: Document) -> None:
        """Note the round's size. PyTorch's node records none, so its round may shrink before anybody takes a rank."""
        self.stored_sizes.setdefault(number, len(state.participants))
        if not state.size:
            self._unrecorded_sizes.add((number, len(state.participants)))

    def circumstances(self, node: HandlerNode) -> Circumstances:
        current = [join for _, join in self.joins if join.version == self.snapshot.round]
        earlier = {join.address for _, join in self.joins if join not in current}
        is_stale = any(join.rank == 0 and join.address in earlier and len(current) < join.world for join in current)
        return super().circumstances(node)._replace(address_is_stale=is_stale)

    def check_join(self, node: HandlerNode, join: Met) -> None:
        """Check a join, and note the round as corrupted if a node of PyTorch has too small a world.

        PyTorch's node counts the participants anew, so it gets a smaller world if one has left meanwhile.
        """
        if (
            not node.is_ours
            and self.job.kind is NodeKind.HANDLER
            and join.world < self.stored_sizes.get(join.version, 0)
        ):
            self.corrupted_rounds.add(join.version)
        if node.is_ours and (join.version, join.world) in self._unrecorded_sizes and not self.joiners_of(join.version):
            self.stored_sizes[join.version] = join.world
        super().check_join(node, join)

    def expected_answer(self, node: HandlerNode, method: Method, snapshot: Snapshot) -> bool | None:
        """Return the expected answer, or None if either is right.

        A node that has seen its run closed answers accordingly while it is cut off.
        """
        if method is Method.COUNT_WAITING and node.kind is NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND:
            return None  # That handler misses a broken round until a node waits (D-K), whichever backend it has.
        return None if node.is_cut_off and self.closed_rounds else super().expected_answer(node, method, snapshot)


@lru_cache(256)
def _parse_state(text: str) -> Document:
    if not text or text == on_c10d.C10dRendezvousBackend._NULL_SENTINEL:
        return NOTHING
    return wire.document_of(wire.load_state(b64decode(text)))


def create_dynamic_handler(
    backend: Any, store: Any, parameters: RendezvousParameters, module: Importer, on_round: Callable[[Any], Any]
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


class Dynamic(Protocol):
    key_prefix: ClassVar[str]
    pytorch_backend: ClassVar[str]
    default_conf: ClassVar[dict[str, Any]] = {"keep_alive_interval": 1, "keep_alive_max_attempt": 3}
    default_heartbeat: ClassVar[dict[str, str]] = {"keep_alive_interval": "3", "keep_alive_max_attempt": "3"}
    standby_times_out = False
    operations_beyond_deadline = 2  # These are a heartbeat that is under way, and the call's own operation.
    heartbeats_race = True
    poll_interval_s = 1.0
    answer_lag_s = closing_lag_s = 2.0  # A handler answers from what it has read a second ago.
    pytorch_fails_on_rejoin = True
    needs_own_network = True
    monitor_type = DynamicMonitor
    monitor: DynamicMonitor

    def __init__(self, server: Any, run_id: str, job: JobSpec, clock: Clock = time.monotonic) -> None:
        super().__init__(server, run_id, job, clock)
        self._state_key = self.key_prefix + run_id
        self._round_offset = 0
        self._offset_at_last_write: dict[HandlerNode, int] = {}
        self._last_heartbeats: dict[str, float] = {}
        self._last_round_writes: dict[HandlerNode, Any] = {}

    @property
    def ttl_s(self) -> float:
        return float(self.conf["keep_alive_interval"]) * int(self.conf["keep_alive_max_attempt"])

    def closing_limit_s(self, options: Mapping[str, str]) -> float:
        return float(options.get("close_timeout", CLOSE_TIMEOUT_S))

    def names_absent_nodes(self) -> bool:
        return bool(self._read_state().beating)

    def takes_others_for_absent(self) -> bool:
        return self.monitor.job.hosts is HostKind.SKEWED_CLOCKS

    def note_expired_run(self) -> None:
        self._note_lost_state()

    @classmethod
    def create_pytorch_handler(
        cls, parameters: RendezvousParameters, module: Importer, on_round: Callable[[Any], Any]
    ) -> Any:
        backend, store = module(f"{PYTORCH_RENDEZVOUS}.{cls.pytorch_backend}").create_backend(parameters)
        store.set_timeout(timedelta(seconds=PYTORCH_ADDRESS_TIMEOUT_S))
        return create_dynamic_handler(backend, store, parameters, module, on_round)

    @abstractmethod
    def _read_state(self) -> Document: ...

    def read_snapshot(self) -> Snapshot:
        state = self._read_state()
        if state == NOTHING:
            return Snapshot(ABSENT)
        status = CLOSED if state.closed else FINAL if state.complete else "joinable"
        waiting = len(state.waiting) if len(state.participants) < self.monitor.job.max_nodes else 0
        number = self._round_offset + state.round
        return Snapshot(status, number, len(state.participants), waiting, str(state), state.size)

    def is_ordered(self, node: HandlerNode, exchange: Exchange) -> bool:
        """Return True for writes, except heartbeats and those of a group. A node reads all the time."""
        if not is_write(exchange) or exchange.key.startswith((HEARTBEAT_KEYS, RUN_KEYS)):
            return False
        if exchange.key != self._state_key:
            return node.call == Method.JOIN
        before = _parse_state(exchange.form["prevValue"]) if "prevValue" in exchange.form else self._read_state()
        return _parse_state(exchange.form["value"]) != before

    def note_write(self, node: HandlerNode, write: AppliedWrite) -> None:
        key, form = write.exchange.key, write.exchange.form
        if key == self._state_key:
            self.monitor.last_writer, self._offset_at_last_write[node] = node, self._round_offset
            state = _parse_state(form["value"])
            if state.complete:
                self.monitor.note_complete_round(self._round_offset + state.round, state)
            names = [name for name in state.beating if node.identity in ("", name) and node.join_began_at is not None]
            node.lease = max((name for name in names if wire.node_of(name).pid == node.pid), default=node.lease)
            self._last_heartbeats[node.lease] = self._clock()
        elif key.startswith((HEARTBEAT_KEYS, RUN_KEYS)):
            if node.lease and key == heartbeat_key(node.lease) and "value" in form:
                self._last_heartbeats[node.lease] = self._clock()
        elif isinstance(node.request, Confirm | Publish) and not write.is_late:
            self._last_round_writes[node] = node.request

    def is_waiting(self, node: HandlerNode) -> bool:
        if not node.is_ours:  # It does not report its requests.
            return self._clock() - node.released_at > 3 * PYTORCH_POLL_S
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
        return lease in self._read_state().beating and self._clock() - self._last_heartbeats[lease] < self.ttl_s

    def unique_round(self, node: HandlerNode, number: int) -> int:
        return self._offset_at_last_write.get(node, self._round_offset) + number

    def can_gather(self, node: HandlerNode) -> bool:
        return node.member is not None and node.member.version >= self._round_offset

    def _note_lost_state(self) -> None:
        self._round_offset += ROUNDS_PER_STATE
        self._last_round_writes.clear()
        self.monitor.note_lost_state()


class TcpStoreGate(NodeGate, StoreProxy):
    """The gate of one node in front of a TCPStore."""


class DynamicOnTcpStore(Dynamic):
    key_prefix = "torch.rendezvous."
    pytorch_backend = "c10d_rendezvous_backend"
    default_conf: ClassVar[dict[str, Any]] = {**Dynamic.default_conf, "is_host": False}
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

    def note_restart(self) -> None:
        super().note_restart()
        self._note_lost_state()


class DynamicOnEtcd(Dynamic):
    key_prefix = STATE_PREFIX + "/"
    pytorch_backend = "etcd_rendezvous_backend"
    expiries = (FaultKind.STORE_EXPIRE_STATE,)
    stretches_ttl = True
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
            self._note_lost_state()
        return exists
