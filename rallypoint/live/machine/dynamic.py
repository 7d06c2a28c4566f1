"""The dynamic rendezvous, on c10d's TCPStore and on etcd, as the machine needs it."""

from __future__ import annotations

import functools
import time
from abc import abstractmethod
from base64 import b64decode
from datetime import timedelta
from typing import Any, ClassVar
from unittest import mock

from torch.distributed.elastic.rendezvous import RendezvousParameters, dynamic_rendezvous
from torch.distributed.elastic.rendezvous import c10d_rendezvous_backend as on_c10d
from torch.distributed.elastic.rendezvous import etcd_rendezvous_backend as on_etcd

from rallypoint.impl.dynamic import wire
from rallypoint.impl.dynamic.host import TcpStoreBackend
from rallypoint.impl.dynamic.leader import HEARTBEAT_KEYS, RUN_KEYS, heartbeat_key
from rallypoint.impl.etcd_rendezvous_backend import STATE_PREFIX
from rallypoint.live.machine.backend import Backend
from rallypoint.live.machine.judge import ABSENT, CLOSED, FINAL, Judge, RunSnapshot
from rallypoint.live.machine.script import OURS, UPSTREAM
from rallypoint.live.machine.seat import AppliedWrite, NodeController, NodeGate
from rallypoint.live.machine.servers import LiveEtcd, LiveStore
from rallypoint.live.proxies.proxy import Exchange, is_write
from rallypoint.live.proxies.tcpstore import StoreProxy
from rallypoint.model.dynamic.document import NOTHING, Document
from rallypoint.model.dynamic.store import Await, Confirm, Find, Gather, Publish

LIFE = 1000  # rounds begin with 0 again when the state is lost: the judge adds so much to their numbers each time
POLL = 0.1  # seconds between two looks of PyTorch's handler, in the place of 1
ADDRESS = 6  # seconds for which it waits for the address of rank 0, in the place of 60 or 300


class DynamicJudge(Judge):
    rules = (
        ("OnlyDocumented", "D-A", lambda facts: facts.left_behind and not facts.cuts),
        ("Told", "D-A", lambda facts: facts.left_behind),  # who waits for a TCPStore sends no heartbeat
        ("OneAddress", "D-B", lambda facts: not facts.forgotten),
        ("Told", "D-E", lambda facts: facts.forgotten),
        ("Told", "D-K", lambda facts: facts.dead),
    )

    def find(self, judge: str, text: str, seat: NodeController | None, **facts: Any) -> None:
        now = [met for _, met in self._met if met.version == self.last.version]
        earlier = {met.address for _, met in self._met if met not in now}
        left_behind = any(met.rank == 0 and met.address in earlier and len(now) < met.world for met in now)
        super().find(judge, text, seat, left_behind=left_behind, **facts)

    def objection(self, seat: NodeController, call: str, sight: RunSnapshot) -> tuple[str, str] | None:
        """A node that has seen its run closed answers by that while it is cut off."""
        return None if seat.isolated and self.over else super().objection(seat, call, sight)


@functools.lru_cache(256)
def _document(text: str | None) -> Document:
    if not text or text == on_c10d.C10dRendezvousBackend._NULL_SENTINEL:
        return NOTHING
    return wire.document_of(wire.load_state(b64decode(text)))


class Dynamic(Backend):
    """``key``: of the state, but for the run id. ``pytorch``: the module of PyTorch's own backend."""

    key: ClassVar[str]
    pytorch: ClassVar[Any]
    ttl = 3
    options: ClassVar[dict[str, Any]] = {"keep_alive_interval": 1, "keep_alive_max_attempt": ttl}
    lag = 2.0  # a handler answers by what it has read a second ago
    fails_later = True
    listens = True
    judge_type = DynamicJudge

    def __init__(self, *run: Any) -> None:
        super().__init__(*run)
        self._key = self.key + self.run_id
        self._life = 0
        self._beats: dict[str, float] = {}  # by node, when it has written last
        self._lives: dict[NodeController, int] = {}  # in which each has written last
        self._written: dict[NodeController, Any] = {}  # what each has written last to the store of a round

    @classmethod
    def theirs(cls, parameters: RendezvousParameters, on_version: Any) -> Any:
        dynamic_rendezvous._delay = lambda seconds: time.sleep(POLL)  # type: ignore[attr-defined]
        backend, store = cls.pytorch.create_backend(parameters)
        store.set_timeout(timedelta(seconds=ADDRESS))
        parameters.config["last_call_timeout"] = max(1, parameters.config["last_call_timeout"])  # it refuses 0
        handler: Any = dynamic_rendezvous.create_handler(store, backend, parameters)
        handler._state_holder._cache_duration = POLL
        get_store = handler._get_store
        handler._get_store = lambda: on_version(handler._state_holder.state.round) or get_store()
        return handler

    @abstractmethod
    def _text(self) -> str | None:
        """The state as the server holds it."""

    def sight(self) -> RunSnapshot:
        now = _document(self._text())
        if now == NOTHING:
            return RunSnapshot(ABSENT)
        status = CLOSED if now.closed else FINAL if now.complete else "joinable"
        waiting = len(now.waiting) if len(now.participants) < self.judge.max_workers else 0
        return RunSnapshot(status, self._life + now.round, len(now.participants), waiting, str(now))

    def matters(self, seat: NodeController, exchange: Exchange) -> bool:
        """Its writes, but neither heartbeats nor those of the job. It reads all the time."""
        if not is_write(exchange) or exchange.key.startswith((HEARTBEAT_KEYS, RUN_KEYS)):
            return False
        if exchange.key != self._key:
            return seat.call == "meet"
        form = exchange.form
        return _document(form["value"]) != _document(form["prevValue"] if "prevValue" in form else self._text())

    def wrote(self, seat: NodeController, wrote: AppliedWrite) -> None:
        if wrote.exchange.key == self._key:
            self.judge.writer, self._lives[seat] = seat, self._life
            names = _document(wrote.exchange.form["value"]).beating
            seat.lease = max((name for name in names if wire.node_of(name).pid == seat.pid), default=seat.lease)
            self._beats[seat.lease] = time.monotonic()
        elif wrote.exchange.key.startswith((HEARTBEAT_KEYS, RUN_KEYS)):
            if seat.lease and wrote.exchange.key == heartbeat_key(seat.lease) and "value" in wrote.exchange.form:
                self._beats[seat.lease] = time.monotonic()
        elif isinstance(seat.request, Confirm | Publish):
            self._written[seat] = seat.request

    def waits(self, seat: NodeController) -> bool:
        if seat.kind == UPSTREAM:  # it does not say
            return time.monotonic() - seat.stirred > 3 * POLL
        request = seat.request
        done = [one for writer, one in self._written.items() if one != writer.request]
        match request:
            case Gather() if all(Confirm(request.round, rank) in done for rank in request.ranks):
                return False
            case Find() if any(isinstance(one, Publish) and one.round == request.round for one in done):
                return False
            case Await() | Gather() | Find():
                return request.seen is not None and request.seen.document == _document(self._text())
        return False

    def keeps(self, lease: str) -> bool:
        """A silent node stays in the state until somebody else writes."""
        return lease in _document(self._text()).beating and time.monotonic() - self._beats[lease] < self.ttl

    def version(self, seat: NodeController, number: int) -> int:
        return self._lives.get(seat, self._life) + number

    def can_prove(self, seat: NodeController) -> bool:
        return seat.member is not None and seat.member.version >= self._life

    def _forgotten(self) -> None:
        self._life += LIFE
        self._written.clear()
        self.judge.forget()


class TcpStoreGate(NodeGate, StoreProxy):
    """The gate of one node in front of a TCPStore."""


class DynamicOnTcpStore(Dynamic):
    name = "rallypoint-c10d"
    key = "torch.rendezvous."
    pytorch: ClassVar[Any] = on_c10d
    options: ClassVar[dict[str, Any]] = {**Dynamic.options, "is_host": False}
    rare = ("wait", "restart", "restart")
    uncounted = ("kinds of steps", "reuses", "cleared")
    server_type = LiveStore
    door_type = TcpStoreGate

    @classmethod
    def ours(cls, parameters: RendezvousParameters) -> Any:
        """This store outlasts its jobs, so who finds a run closed need not wait for the next store."""
        with mock.patch.object(TcpStoreBackend, "wait_for_previous_job"):
            return super().ours(parameters)

    def _text(self) -> str | None:
        return str((self.server.client.read(self._key) or b"").decode())

    def can_prove(self, seat: NodeController) -> bool:
        """PyTorch's client never connects again."""
        return super().can_prove(seat) and (seat.kind == OURS or not seat.cuts)

    def restarted(self) -> None:
        super().restarted()
        self._forgotten()


class DynamicOnEtcd(Dynamic):
    name = "rallypoint-etcd-v2"
    key = STATE_PREFIX + "/"
    pytorch: ClassVar[Any] = on_etcd
    rare = ("wait", "restart", "clear_history", "kill_leader")
    uncounted = ("kinds of steps", "reuses")
    server_type = LiveEtcd

    def _text(self) -> str | None:
        node = self.server.node(self._key)
        return None if node is None else str(node.value)

    def expire(self, what: str) -> bool:
        if there := what == "document" and self._text() is not None:
            self.server.call("DELETE", self._key, {})
            self._forgotten()
        return there


BACKENDS = (DynamicOnTcpStore, DynamicOnEtcd)
