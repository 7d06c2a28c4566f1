"""The protocol over etcd's v2 API, ours and PyTorch's, as the machine needs it."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous import etcd_rendezvous as pytorch

from rallypoint.live.machine.backend import Backend
from rallypoint.live.machine.judge import ABSENT, CLOSED, FINAL, Judge, RunSnapshot
from rallypoint.live.machine.script import OURS, UPSTREAM
from rallypoint.live.machine.seat import AppliedWrite, NodeController
from rallypoint.live.machine.servers import LiveEtcd
from rallypoint.live.model_walks.coverage import Coverage
from rallypoint.live.proxies.gate import is_renewal
from rallypoint.live.proxies.proxy import Exchange
from rallypoint.live.traces.files import Source
from rallypoint.live.traces.record import History, Record
from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs

TTLS = {"setup_ttl": 5, "joinable_ttl": 5, "frozen_ttl": 5, "keep_alive_ttl": 1, "closed_ttl": 3}
LEASES = ("rank_", "alive_", "waiter_")  # how the names of keys begin that a live worker keeps


def step_of(exchange: Exchange) -> str:
    """What a write of the shared document is for; of any other request, its method and the last segment of its key."""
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


@dataclass
class EtcdJudge(Judge):
    """Also of each write: PyTorch's workers leave no trace for the model."""

    rules = (
        ("NoFatalRace", "L-L", lambda facts: "PUT version_counter" in facts.losses),
        ("NoFatalRace", "L-A", lambda facts: facts.forgotten),
        ("NoFatalRace", "L-O", lambda facts: facts.overtaken),
        ("FinalAllConfirmed", "L-K", lambda facts: "confirm" in facts.losses),
        ("JoinOnce", "L-J", lambda facts: bool({"join", "freeze"} & set(facts.losses))),
        ("JoinOnce", "L-X", lambda facts: facts.cuts > 0 or facts.restarts > 0),
        ("CountMatchesWaiters", "L-M", lambda facts: "announce" in facts.losses),
        ("CountMatchesWaiters", "L-C", lambda facts: facts.cuts > 0 or facts.restarts > 0),
        ("CountMatchesWaiters", "L-B", lambda facts: facts.dead),
        ("VersionNeverReused", "L-A", lambda facts: facts.forgotten),
        ("RankUnique", "L-A", lambda facts: facts.forgotten),
        ("Told", "L-A", lambda facts: facts.forgotten),
        ("Told", "R13", lambda facts: facts.dead),
        ("Told", "L-W", lambda facts: True),
        ("LeaseKept", "L-V", lambda facts: facts.restarts > 0),
        ("ClosingCloses", "L-D", lambda facts: facts.absent),
        ("ClosedExpires", "L-E", lambda facts: True),
        ("OnlyDocumented", "L-F", lambda facts: facts.cuts > 0 or facts.restarts > 0),
    )
    _creators: set[int] = field(default_factory=set)
    _is_published: bool = False
    _published: set[int] = field(default_factory=set)
    _joins: dict[tuple[int, int, int], int] = field(default_factory=dict)
    _announcers: dict[int, list[NodeController]] = field(default_factory=dict)

    def find(self, judge: str, text: str, seat: NodeController | None, **facts: Any) -> None:
        super().find(judge, text, seat, overtaken=seat is not None and bool(self._creators - {seat.number}), **facts)

    def wrote(self, seat: NodeController, exchange: Exchange, *, lost: bool) -> None:
        """A write took effect: who did it is to blame for what the document says next. ``lost``: it will not know."""
        step = step_of(exchange)
        if lost:
            seat.losses.append(step)
        if not exchange.key.endswith("/active_version") or exchange.form.get("value") == exchange.form.get("prevValue"):
            return
        self.writer = seat
        if step == "create":
            self._creators = {seat.number} if self._is_published else self._creators | {seat.number}
            self._is_published = False
        found = json.loads(exchange.form.get("value", "{}"))
        version = int(found.get("version", 0))
        if step == "publish":
            self._publish(seat, version)
        elif step == "join":
            self._join(seat, version, list(found.get("owners", {}).values()))
        elif step == "announce":
            self._announcers.setdefault(version, []).append(seat)

    def _publish(self, seat: NodeController, version: int) -> None:
        self._announcers.pop(version, None)
        self._is_published = True
        if version in self._published:
            self._spoil(seat, version)
            self.find("VersionNeverReused", f"node {seat.number} published version {version} again", seat)
        self._published.add(version)

    def _join(self, seat: NodeController, version: int, owners: list[str]) -> None:
        """Ours writes down whose each slot is, and the leader lets others in; PyTorch's takes one slot, for itself."""
        if seat.kind == OURS:
            if len(set(owners)) < len(owners):
                self.find("JoinOnce", f"node {seat.number} gave a node of version {version} two slots", seat)
            return
        key = (version, seat.number, seat.calls)
        self._joins[key] = self._joins.get(key, 0) + 1
        if self._joins[key] > 1:
            self._spoil(seat, version)
            self.find("JoinOnce", f"node {seat.number} joined version {version} {self._joins[key]} times", seat)

    def _spoil(self, seat: NodeController, version: int) -> None:
        if seat.kind == UPSTREAM:
            self.spoilt.add(version)

    def saw(self, sight: RunSnapshot, now: float) -> None:
        changed = sight.text != self.last.text
        super().saw(sight, now)
        if not changed or self.writer is None or sight.status != FINAL:
            return
        found = json.loads(sight.text)
        version, seat = int(found["version"]), self.writer
        confirmed, members = set(found["keep_alives"]), found["participants"]
        if len(confirmed) != len(members):
            self._spoil(seat, version)
            text = f"version {version} is final, {len(confirmed)} of {len(members)} participants have confirmed"
            self.find("FinalAllConfirmed", f"{text}; node {seat.number} made it so", seat)
        waiters = self._announcers.get(version, [])
        if int(found.get("num_workers_waiting", 0)) > len({one.number for one in waiters}) and seat.kind == UPSTREAM:
            count = found["num_workers_waiting"]
            text = f"version {version} counts {count} waiters, of which node {seat.number} is more than one"
            self.find("CountMatchesWaiters", text, seat)

    def waited(self, seats: list[NodeController], keeps: Callable[[str], bool]) -> None:
        """The dead count no more, and PyTorch's living members have their leases."""
        now = self.last
        waiters = self._announcers.get(now.version or 0, []) if now.status == FINAL else []
        gone = [seat for seat in waiters if not seat.alive]
        if gone and now.waiting > len({*waiters} - {*gone}) and not any(one.kind == OURS for one in waiters):
            text = f"node {gone[0].number}, which is dead, is still counted as waiting: {now.text}"
            self.find("CountMatchesWaiters", text, gone[0], dead=True)
        for seat in self.of(now.version):
            if seat.kind == UPSTREAM and seat.member and seat.reachable and not keeps(seat.lease):
                self.find("LeaseKept", f"node {seat.number} lives and gets to etcd, and {seat.lease} is gone", seat)
        super().waited(seats, keeps)


class Etcd(Backend):
    name = "rallypoint-etcd"
    options = TTLS
    ttl = TTLS["keep_alive_ttl"]
    closed_ttl = TTLS["closed_ttl"]
    rare = ("wait", "restart", "clear_history", "reuse", "kill_leader", "expire directory")
    server_type = LiveEtcd
    judge_type = EtcdJudge
    judge: EtcdJudge

    def __init__(self, *run: Any) -> None:
        super().__init__(*run)
        self._root = f"{self.prefix}/run_{self.run_id}"
        self._active = f"{self._root}/rdzv/active_version"
        self._changes: list[tuple[str, int]] = []  # key and index
        self._lost: list[tuple[AppliedWrite, int]] = []

    @classmethod
    def theirs(cls, parameters: RendezvousParameters, on_version: Any) -> Any:
        """Its TTLs are constants of its module; its closed mark has none."""
        pytorch.CONST_ETCD_SETUP_TTL = TTLS["setup_ttl"]
        pytorch.CONST_ETCD_JOINABLE_EPHEMERAL_TTL = TTLS["joinable_ttl"]
        pytorch.CONST_ETCD_FROZEN_TTL = TTLS["frozen_ttl"]
        pytorch.CONST_WORKER_KEEPALIVE_TTL = TTLS["keep_alive_ttl"]
        handler: Any = pytorch.create_rdzv_handler(parameters)
        setup = handler._rdzv_impl.setup_kv_store
        handler._rdzv_impl.setup_kv_store = lambda version: on_version(version) or setup(version)
        return handler

    def handler_options(self) -> Mapping[str, Any]:
        return {**self.options, "etcd_prefix": self.prefix}

    def sight(self) -> RunSnapshot:
        node = self.server.node(self._active)
        if node is None:
            return RunSnapshot(ABSENT)
        found = json.loads(node.value)
        sight = RunSnapshot(found["status"], int(found.get("version", 0)), text=node.value)
        if sight.status != FINAL:
            return sight
        directory = self.server.node(f"{self._root}/rdzv/v_{sight.version}")
        lost = set(found["keep_alives"]) - {child.key for child in (directory.children if directory else ())}
        return sight._replace(kept=len(found["participants"]) - len(lost), waiting=int(found["num_workers_waiting"]))

    def matters(self, seat: NodeController, exchange: Exchange) -> bool:
        """No renewal, not the job's own store, not the directories and the counter of PyTorch's constructor."""
        key = exchange.key
        setting_up = seat.kind == UPSTREAM and exchange.form.get("prevExist") == "false" and "/v_" not in key
        if setting_up and not key.endswith("/active_version"):
            return False
        return bool(key) and not is_renewal(exchange) and "/kv" not in key and not key.endswith("/extra_data")

    def wrote(self, seat: NodeController, wrote: AppliedWrite) -> None:
        exchange, index = wrote.exchange, int(re.findall(rb'"modifiedIndex":(\d+)', wrote.reply)[0])
        self._changes.append((exchange.key, index))
        if exchange.method == "PUT" and exchange.key.rpartition("/")[2].startswith(LEASES):
            seat.lease = exchange.key
        if wrote.lost:
            self._lost.append((wrote, index))
        self.judge.wrote(seat, exchange, lost=wrote.lost is not None)

    def waits(self, seat: NodeController) -> bool:
        return seat.parked is not None and not any(concerns(seat.parked, *change) for change in self._changes)

    def keeps(self, lease: str) -> bool:
        return self.server.node(lease) is not None

    def expire(self, what: str) -> bool:
        key = {"document": self._active, "directory": self._root}.get(what, what)
        node = self.server.node(key)
        if node is None or node.ttl is None or (what == "document" and self.sight().status == CLOSED):
            return False
        if what == "directory":
            self.judge.forget()
        self._changes.append((key, self.server.call("DELETE", key, {"recursive": "true"}).index))
        return True

    def history(self, source: Source) -> History:
        """A write that etcd has carried out has its index, also if its reply was lost."""
        history = list(source.history)
        for wrote, index in self._lost:
            after, form = (wrote.lost or {}).get(source.path, math.inf), wrote.exchange.form
            for place, (item, line) in enumerate(zip(history, source.lines, strict=True)):
                if line > after and isinstance(item, Record) and item.reply is None:
                    asked = [getattr(item.request, name, None) for name in ("key", "value", "prev")]
                    if asked == [wrote.exchange.key, form.get("value"), form.get("prevValue")]:
                        history[place] = replace(item, index=index)
                        break
        return history

    def cover(self, coverage: Coverage, rules: Any, histories: Sequence[History]) -> None:
        coverage.add_histories(rules, histories)


def concerns(watch: Exchange, key: str, index: int) -> bool:
    """The change of the key ends this long poll."""
    if float(watch.form.get("waitIndex", math.inf)) > index:
        return False
    if watch.key == key or watch.key.startswith(key + "/"):
        return True
    return watch.form.get("recursive") == "true" and key.startswith(watch.key + "/")


BACKENDS = (Etcd,)
