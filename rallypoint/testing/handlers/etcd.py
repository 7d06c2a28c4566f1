"""What the keys and requests of the protocol on etcd's v2 API mean, for our handler and for PyTorch's."""

from __future__ import annotations

import json
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.store import WRITES
from rallypoint.testing.cluster import FaultKind, JobSpec
from rallypoint.testing.handlers.gate import AppliedWrite
from rallypoint.testing.handlers.monitor import ABSENT, CLOSED, FINAL, Circumstances, Monitor, Snapshot
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.protocol import PYTORCH_RENDEZVOUS, Clock, Importer, Protocol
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


class EtcdMonitor(Monitor):
    """Checks each write, too, because PyTorch's nodes leave no trace for the model."""

    known_defects = (
        ("NoFatalRace", "L-L", lambda facts: "PUT version_counter" in facts.lost_replies),
        ("NoFatalRace", "L-A", lambda facts: facts.state_was_lost),
        ("NoFatalRace", "L-O", lambda facts: facts.was_overtaken),
        ("FinalAllConfirmed", "L-K", lambda facts: "confirm" in facts.lost_replies),
        ("JoinOnce", "L-J", lambda facts: bool({"join", "freeze"} & set(facts.lost_replies))),
        ("JoinOnce", "L-X", lambda facts: facts.was_cut or facts.store_restarted),
        ("CountMatchesWaiters", "L-B", lambda facts: facts.concerns_dead_node),
        ("CountMatchesWaiters", "L-M", lambda facts: "announce" in facts.lost_replies),
        ("CountMatchesWaiters", "L-C", lambda facts: facts.was_cut or facts.store_restarted),
        ("VersionNeverReused", "L-A", lambda facts: facts.state_was_lost),
        ("RankUnique", "L-A", lambda facts: facts.state_was_lost),
        ("Told", "L-A", lambda facts: facts.state_was_lost),
        ("Told", "R13", lambda facts: facts.concerns_dead_node),
        ("Told", "L-W", lambda facts: True),
        ("LeaseKept", "L-V", lambda facts: facts.store_restarted),
        ("ToldForNothing", "L-V", lambda facts: facts.round_broke_after_cut),
        ("ClosingCloses", "L-D", lambda facts: facts.state_is_absent),
        ("ClosedExpires", "L-E", lambda facts: True),
        ("OnlyDocumented", "L-F", lambda facts: facts.was_cut or facts.store_restarted),
    )

    def __init__(self, job: JobSpec, closed_ttl_s: float) -> None:
        super().__init__(job, closed_ttl_s)
        self._creators: set[HandlerNode] = set()
        self._is_published = False
        self._published_rounds: set[int] = set()
        self._joins_per_call: Counter[tuple[int, HandlerNode, int]] = Counter()
        self._waiters: dict[int | None, list[HandlerNode]] = {}

    def circumstances(self, node: HandlerNode) -> Circumstances:
        return super().circumstances(node)._replace(was_overtaken=bool(self._creators - {node}))

    def check_write(self, node: HandlerNode, exchange: Exchange, *, is_reply_lost: bool) -> None:
        purpose = purpose_of(exchange)
        if is_reply_lost:
            node.lost_replies.append(purpose)
        if not exchange.key.endswith("/active_version") or exchange.form.get("value") == exchange.form.get("prevValue"):
            return
        self.last_writer = node
        state = json.loads(exchange.form.get("value", "{}"))
        number = int(state.get("version", 0))
        if purpose == "create":
            self._creators = {node} if self._is_published else self._creators | {node}
            self._is_published = False
        elif purpose == "publish":
            is_new = number not in self._published_rounds
            problem = f"expected a new number for each round, but node {node.name} has published round {number} again"
            self._expect_of_write("VersionNeverReused", is_new, problem, node, number)
            self._waiters.pop(number, None)
            self._published_rounds.add(number)
            self._is_published = True
        elif purpose == "join" and node.is_ours:  # Our leader admits others, and records whose each place is.
            is_unique = len(set(state.get("owners", {}).values())) == len(state.get("owners", {}))
            problem = f"expected one place for each node in round {number}, but node {node.name} has given a node two"
            self._expect_of_write("JoinOnce", is_unique, problem, node, number)
        elif purpose == "join":
            self._joins_per_call[number, node, node.calls] += 1
            count = self._joins_per_call[number, node, node.calls]
            problem = f"expected node {node.name} to join round {number} once, but it has joined {count} times"
            self._expect_of_write("JoinOnce", count == 1, problem, node, number)
        elif purpose == "announce":
            self._waiters.setdefault(number, []).append(node)

    def _expect_of_write(self, invariant: str, holds: bool, problem: str, node: HandlerNode, number: int) -> None:
        if not holds and not node.is_ours:
            self.corrupted_rounds.add(number)
        self.expect(invariant, holds, problem, node)

    def check_snapshot(self, snapshot: Snapshot, now: float) -> None:
        has_changed = snapshot.text != self.snapshot.text
        super().check_snapshot(snapshot, now)
        if not has_changed or self.last_writer is None or snapshot.status != FINAL:
            return
        state, node = json.loads(snapshot.text), self.last_writer
        number, confirmed, size = int(state["version"]), len(set(state["keep_alives"])), len(state["participants"])
        problem = f"expected round {number} to be final only when its {size} participants have confirmed,"
        problem += f" but node {node.name} has made it final after {confirmed}"
        self._expect_of_write("FinalAllConfirmed", confirmed == size, problem, node, number)
        if not node.is_ours:
            problem = f"expected round {number} to count node {node.name} as waiting once, but it counts it again"
            waiters = set(self._waiters.get(number, ()))
            self.expect("CountMatchesWaiters", snapshot.waiting <= len(waiters), problem, node)

    def check_leases(self, nodes: Sequence[HandlerNode], has_lease: Callable[[str], bool]) -> None:
        snapshot = self.snapshot
        waiters = self._waiters.get(snapshot.round, []) if snapshot.status == FINAL else []
        dead = [node for node in waiters if not node.is_alive]
        if dead and not any(node.is_ours for node in waiters):
            holds = snapshot.waiting <= len(set(waiters) - set(dead))
            problem = f"expected the dead node {dead[0].name} not to count as waiting, but the run is {snapshot}"
            self.expect("CountMatchesWaiters", holds, problem, dead[0], concerns_dead_node=True)
        for node in self.joiners_of(snapshot.round):
            if not node.is_ours and node.member and node.can_reach_store and not node.was_away:
                problem = f"expected node {node.name} to keep its lease while it reaches etcd, but {node.lease} is gone"
                self.expect("LeaseKept", has_lease(node.lease), problem, node)
        super().check_leases(nodes, has_lease)


class Etcd(Protocol):
    default_conf = TTLS_S
    has_extra_data = True
    failure_replaces_outcome = False
    expiries = (FaultKind.EXPIRE_LEASE, FaultKind.STORE_EXPIRE_STATE, FaultKind.STORE_EXPIRE_RUN)
    server_type = OwnEtcd
    monitor_type = EtcdMonitor
    monitor: EtcdMonitor

    def __init__(self, server: Any, run_id: str, job: JobSpec, clock: Clock = time.monotonic) -> None:
        super().__init__(server, run_id, job, clock)
        self.conf["etcd_prefix"] = server.prefix
        self._root = f"{server.prefix}/run_{run_id}"
        self._state_key = f"{self._root}/rdzv/active_version"
        self._changes: list[tuple[str, int]] = []  # Each key and each unanswered write is listed with etcd's index.
        self._unanswered: list[tuple[AppliedWrite, int]] = []
        self._state_written_at = 0.0

    @classmethod
    def create_pytorch_handler(
        cls, parameters: RendezvousParameters, module: Importer, on_round: Callable[[Any], Any]
    ) -> Any:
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

    def read_snapshot(self) -> Snapshot:
        entry = self.server.get(self._state_key)
        if entry is None:
            return Snapshot(ABSENT)
        state = json.loads(entry.value)
        number = int(state.get("version", 0))
        if state["status"] != FINAL:
            return Snapshot(state["status"], number, text=entry.value)
        directory = self.server.get(f"{self._root}/rdzv/v_{number}")
        lost = set(state["keep_alives"]) - {child.key for child in (directory.children if directory else ())}
        size = len(state["participants"])
        return Snapshot(FINAL, number, size - len(lost), int(state["num_workers_waiting"]), entry.value, size)

    def is_ordered(self, node: HandlerNode, exchange: Exchange) -> bool:
        """Return True except for renewals, requests to a round's store, and those of PyTorch's constructor."""
        key = exchange.key
        is_setting_up = not node.is_ours and exchange.form.get("prevExist") == "false" and "/v_" not in key
        if is_setting_up and not key.endswith("/active_version"):
            return False
        return bool(key) and not is_renewal(exchange) and "/kv" not in key and not key.endswith("/extra_data")

    def note_write(self, node: HandlerNode, write: AppliedWrite) -> None:
        exchange, index = write.exchange, int(re.findall(rb'"modifiedIndex": ?(\d+)', write.reply)[0])
        self._changes.append((exchange.key, index))
        if exchange.key == self._state_key:
            self._state_written_at = self._clock()
        is_lease = exchange.key.rpartition("/")[2].startswith(LEASE_PREFIXES)
        if exchange.method == "PUT" and is_lease and not write.is_late:
            node.lease = exchange.key
        if write.lost_at:
            self._unanswered.append((write, index))
        self.monitor.check_write(node, exchange, is_reply_lost=write.lost_at is not None)

    def forming_round_expiry(self) -> tuple[float, float] | None:
        snapshot = self.read_snapshot()
        state = json.loads(snapshot.text or "{}")
        is_in_last_call = len(state.get("participants", ())) >= self.monitor.job.min_nodes
        if snapshot.status in (docs.SETUP, docs.FROZEN) or (snapshot.status == docs.JOINABLE and is_in_last_call):
            return self._state_written_at, float(self.conf[f"{snapshot.status}_ttl"])
        return None

    def read_extra_data(self, round_number: int) -> Mapping[str, str]:
        entry = self.server.get(f"{self._root}/rdzv/v_{round_number}/extra_data")
        return {} if entry is None else dict(json.loads(entry.value))

    def names_absent_nodes(self) -> bool:
        return self.forming_round_expiry() is not None

    def is_waiting(self, node: HandlerNode) -> bool:
        watch = node.long_poll
        if watch is None:
            return False
        since = float(watch.form.get("waitIndex", math.inf))
        return not any(ends_long_poll(watch, key, index) for key, index in self._changes if index >= since)

    def has_lease(self, lease: str) -> bool:
        return self.server.get(lease) is not None

    def expire(self, kind: FaultKind, lease: str) -> bool:
        key = {FaultKind.STORE_EXPIRE_STATE: self._state_key, FaultKind.STORE_EXPIRE_RUN: self._root}.get(kind, lease)
        entry = self.server.get(key)
        if entry is None or entry.ttl is None or (key == self._state_key and self.read_snapshot().status == CLOSED):
            return False
        if key == self._root:
            self.monitor.note_lost_state()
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
