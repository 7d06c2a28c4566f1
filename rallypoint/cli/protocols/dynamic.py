"""Describes PyTorch's dynamic rendezvous: the steps of its model, its live runs, and its recorded runs."""

from __future__ import annotations

import re
import time
from base64 import b64decode
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from rallypoint.cli.shared.report import WAITING, Member, Report, clock, span
from rallypoint.cli.shared.runs import CAN_GO, KEPT, PATIENCE, REMOVED, TCPSTORE, Found, OnEtcd, Runs
from rallypoint.impl.core.retry import OutOfTimeError
from rallypoint.impl.dynamic.trace import Told, view_of
from rallypoint.impl.etcd_options import OPTIONS
from rallypoint.impl.store.retries import HistoryLostError
from rallypoint.impl.store.v2 import KeyValue
from rallypoint.impl.transport.etcd_address import Access, bracketed
from rallypoint.impl.transport.etcd_http import NO_V2, Answer, EtcdHttp, Node
from rallypoint.model.dynamic import store as stores
from rallypoint.model.dynamic.document import NOTHING, Document, is_pytorch_node
from rallypoint.model.dynamic.system import Config, State
from rallypoint.model.dynamic.worker import Rules
from rallypoint.model.errors import Unavailable, UnusableError
from rallypoint.model.etcd.document import ABSENT, CLOSED, FINAL, JOINABLE

if TYPE_CHECKING:  # torch is imported only when such a run is read.
    from rallypoint.impl.transport.tcpstore import TcpStore
    from rallypoint.tla.tools.trace import Item

# PyTorch keeps the states and the stores of all runs in two directories of etcd. Within a store, the keys of a state
# and of a round begin with STATE.
STATES, STORES = "/torch/elastic/rendezvous", "/torch/elastic/store"
STATE = "torch.rendezvous."
ROUND = re.compile(rf"{re.escape(STATE)}(.+?)\.[0-9]+/", re.DOTALL)
JOB_KEY = STATE + "{}.0/job/{}"
NO_STATE = "Y2FuaW1hZGFt"  # PyTorch's c10d backend writes this value until there is a state.
LOST = 15  # With the default options of either handler, a node is lost after at most so many seconds of silence.

# --- descriptions -----------------------------------------------------------------------------------------------------


def request_text(request: stores.Request | None) -> str:
    """Describe a request. A step without a request gets ""."""
    if request is None:
        return ""
    if isinstance(request, stores.Await):
        return "read state" if request.seen is None else "watch state"
    if isinstance(request, stores.Swap):
        return f"swap state = {document_text(request.document)}"
    if isinstance(request, stores.Confirm):
        return f"confirm round {request.round} as rank {request.rank}"
    if isinstance(request, stores.Gather):
        return f"await ranks {_list_text(request.ranks)} of round {request.round}"
    if isinstance(request, stores.Publish):
        return f"set address of round {request.round} = {request.address}"
    return f"await address of round {request.round}"


def reply_text(reply: stores.Reply | None) -> str:
    """Describe a reply. A step without a reply gets ""."""
    if isinstance(reply, stores.View):
        return document_text(reply.document) + (f"; lost {_list_text(reply.lost)}" if reply.lost else "")
    if isinstance(reply, stores.Found):
        return f"not yet; {reply_text(reply.view)}" if reply.value is None else reply.value or "all have confirmed"
    return "" if reply is None else "ok"


def document_text(document: Document) -> str:
    """Summarize the shared state."""
    if document == NOTHING:
        return "absent"
    stage = "complete" if document.complete else "last call" if document.last_call else "forming"
    inside = [f"{rank}:{node}" if document.complete else node for node, rank in document.participants]
    lists = {"participants": inside, "waiting": document.waiting, "spares": document.spares}
    parts = [
        f"round {document.round} {stage}",
        *(f"{name} {_list_text(nodes)}" for name, nodes in lists.items() if nodes),
    ]
    if document.closed:
        parts.append(f"closed ({document.outcome})" if document.outcome else "closed")
    return ", ".join(parts)


def _list_text(items: Iterable[object]) -> str:
    return f"[{' '.join(map(str, items))}]"


def is_theirs(config: Config, slot: int) -> bool:
    return slot in config.theirs


def state_text(rules: Rules, state: State) -> str:
    """Summarize the rendezvous document of a state."""
    store = state.store
    return document_text(store.document) + (f"; the store is {store.away}" if store.away else "")


def keys(state: State) -> list[tuple[str, str, bool]]:
    """List each key with a summary of its value, and whether it may expire, as a heartbeat does."""
    store = state.store
    found = [] if store.document == NOTHING else [("state", document_text(store.document), False)]
    for node in store.document.beating:
        found.append((f"heartbeat/{node}", "silent" if node in store.silent else "beating", True))
    for one in store.rounds:
        for name, value in one._asdict().items():
            if value and name != "number":
                text = _list_text(value) if isinstance(value, tuple) else str(value)
                found.append((f"round {one.number}/{name}", text, False))
    return found


# --- live runs --------------------------------------------------------------------------------------------------------


def live(access: Access, settings: Mapping[str, Any]) -> list[Runs]:
    """Return no reader that the options rule out: these runs have no ``etcd_prefix``, and a TCPStore has no logins.

    A TCPStore also has only one endpoint, and no TLS.
    """
    if settings["etcd_prefix"] != OPTIONS["etcd_prefix"].default:
        return []
    ttl = max(LOST, settings["keep_alive_ttl"])
    could_be_tcpstore = len(access.endpoints) == 1 and access.protocol == "http" and not access.username
    return [EtcdRuns(access, ttl), *([StoreRuns(*access.endpoints[0], ttl)] if could_be_tcpstore else [])]


class EtcdRuns(OnEtcd):
    """Reads the runs of ``etcd-v2`` and ``rallypoint-etcd-v2``."""

    ABSENT = NO_V2
    http: EtcdHttp
    place, first = STATES, STATES + "/"

    def __init__(self, access: Access, ttl: float) -> None:
        self.http, self._ttl = EtcdHttp(access, attempt_timeout=PATIENCE), ttl

    def job_keys(self, run_id: str, key: str) -> tuple[KeyValue, tuple[str, ...]]:
        space = KeyValue(self.http, STORES)
        return space, space.names(JOB_KEY.format(run_id, key).encode())

    def check(self, run_id: str | None) -> None:
        self.check_key(self.keys_of(run_id)[0] if run_id else STATES)

    def reports(self, *, leases: bool) -> dict[str, Report]:
        states, index = self._read_states(STATES)
        return {name: self._report(node, index) for name, node in states.items()}

    def report(self, run_id: str) -> Report | None:
        states, index = self._read_states(self.keys_of(run_id)[0])
        if not states and "/" in run_id:  # PyTorch's backend turns such an id into directories.
            states, index = self._read_states(STATES)
        return self._report(states[run_id], index) if run_id in states else None

    def collect(self, *, remove: bool) -> list[Found]:
        """Find the stores that have outlived their run's state, which expires whereas they do not.

        A key that was written after the states were read is kept, because it may belong to a new run.
        """
        store = KeyValue(self.http, STORES)
        try:
            keys = store.keys(self.deadline())
            states, index = self._read_states(STATES)
            rounds = {key: ROUND.match(key.decode(errors="replace")) for key in keys}
            over = {key: run[1] for key, run in rounds.items() if run and _is_over(run[1], states)}
            if remove and over:
                store.remove_older(over.__contains__, index, self.deadline() + PATIENCE + len(over) / 10)
        except (OutOfTimeError, HistoryLostError) as error:
            raise Unavailable(str(error)) from error
        kept = [
            Found(name, KEPT, f"its state stays for {span(node.ttl or 0)} or more") for name, node in states.items()
        ]
        verdict, left = REMOVED if remove else CAN_GO, Counter(over.values())
        return sorted(kept + [Found(name, verdict, f"{count} keys outlived its state") for name, count in left.items()])

    def _read_states(self, key: str) -> tuple[dict[str, Node], int]:
        """Return the states at and below a key by run id, and etcd's index from before they were read."""
        index = self.http.index
        answer = self.http.call("GET", key, {"recursive": "true"}, self.deadline())
        nodes = [answer.node] if isinstance(answer, Answer) else []
        for node in nodes:
            nodes.extend(node.children)
        return {self.id_of(node.key): node for node in nodes if not node.is_dir}, index

    def _report(self, node: Node, index: int) -> Report:
        report = replace(report_of(node.key, node.value or "", self._ttl), at=index, written=node.modified)
        if node.ttl is None:
            return report
        return replace(report, left={node.key: node.ttl}, own_then="" if report.status == CLOSED else report.own_then)


def _is_over(run_id: str, states: Iterable[str]) -> bool:
    """Return whether it is certain that a run has no state.

    A state can be hidden: etcd lists no key that begins with _, and PyTorch's backend puts the state of an id with ``/
    ? # %`` under another key. Also, the store keys of the run "a.1/b" look like those of the run "a".
    """
    listed = re.fullmatch(r"[^_./?#%][^/?#%]*", run_id) is not None
    return listed and not any(name == run_id or (name.startswith(f"{run_id}.") and "/" in name) for name in states)


class StoreRuns(Runs):
    """Reads the runs of ``c10d`` and ``rallypoint-c10d``. It avoids torch's client, which writes when it connects."""

    SERVER = TCPSTORE
    TIDY = "a TCPStore ends with the agent that hosts it"
    place = "the TCPStore"

    def __init__(self, host: str, port: int, ttl: float) -> None:
        self._host, self._port, self._ttl = host, port, ttl
        self._store: TcpStore | None = None

    @property
    def endpoint(self) -> str:
        return f"{bracketed(self._host)}:{self._port}"

    def close(self) -> None:
        if self._store is not None:
            self._store.close()

    def check(self, run_id: str | None) -> None:
        with self._connection() as store:
            store.num_keys()

    def reports(self, *, leases: bool) -> dict[str, Report]:
        try:
            with self._connection() as store:
                keys = store.list_keys()
        except Unavailable:
            self.check(None)
            raise UnusableError("the store of an older torch lists no runs", self.endpoint, "give --run-id") from None
        names = [key.removeprefix(STATE) for key in keys if key.startswith(STATE) and not ROUND.match(key)]
        return {name: report for name in names if (report := self.report(name))}

    def read_job_key(self, run_id: str, key: str) -> bytes | None:
        with self._connection() as store:
            return store.read(JOB_KEY.format(run_id, key))

    def replace_job_record(self, run_id: str, before: bytes, after: bytes) -> bool:
        record, changed = JOB_KEY.format(run_id, "record"), JOB_KEY.format(run_id, "changed")
        with self._connection() as store:
            return store.compare_set(record, before, after, pulse=changed) == after

    def report(self, run_id: str) -> Report | None:
        with self._connection() as store:
            text = store.read(STATE + run_id)
        return None if text is None else report_of(STATE + run_id, text.decode(errors="replace"), self._ttl)

    def collect(self, *, remove: bool) -> list[Found]:
        try:
            return super().collect(remove=remove)
        except UnusableError:  # The store of an older torch cannot list its keys.
            return []

    @contextmanager
    def _connection(self) -> Iterator[TcpStore]:
        try:
            from torch.distributed import DistError

            from rallypoint.impl.transport.tcpstore import TcpStore
        except ImportError as error:
            raise Unavailable(str(_torch_missing_error(error))) from error
        self._store = self._store or TcpStore(self._host, self._port, timedelta(seconds=PATIENCE))
        try:
            yield self._store
        except DistError as error:
            raise Unavailable(str(error)) from error


def _torch_missing_error(error: ImportError) -> UnusableError:
    return UnusableError("runs of c10d and etcd-v2 are read with torch", str(error), "pip install 'torch>=2.7'")


def report_of(key: str, text: str, ttl: float) -> Report:
    """Return the report of a serialized state.

    Living nodes remove lost ones themselves, and their clocks may differ. So this counts the nodes as lost only if no
    heartbeat at all is younger than ``ttl`` seconds.
    """
    try:
        from torch.distributed.elastic.rendezvous import RendezvousStateError

        from rallypoint.impl.dynamic.shared_state import SharedState
        from rallypoint.impl.etcd_rendezvous_backend import without_mark
    except ImportError as error:
        raise _torch_missing_error(error) from error
    try:
        state = SharedState(None if text == NO_STATE else b64decode(without_mark(text), validate=True))
        ages = {name: time.time() - beat.timestamp() for name, beat in state.heartbeats.items()}
        ends = f", at {clock(int(deadline.timestamp()))}" if (deadline := state.parsed.deadline) else ""
    except (RendezvousStateError, ValueError, OverflowError) as error:
        return Report(key, key, "broken", text, text, doubts=(str(error),), broken=str(error))
    now = state.document
    low, high = now.bounds or (0, 0)
    alive = any(age < ttl for age in ages.values())
    roles = {node: f"member {rank}" if now.complete else "participant" for node, rank in now.participants}
    roles |= dict.fromkeys((*now.waiting, *now.spares), WAITING)
    members = []
    for node, role in roles.items():
        age = max(0, int(ages.get(node, ttl)))
        ttl_left, renewed_ago = (max(0, int(ttl - age)), age) if alive else (None, None)
        members.append(Member(node, role, alive, None, ttl_left, renewed_ago))
    size, shown = len(now.participants), document_text(now)
    expected = (now.size or max((rank + 1 for _, rank in now.participants), default=0)) if now.complete else low
    lacking = max(0, expected - size)
    return Report(
        key,
        key,
        CLOSED if now.closed else FINAL if now.complete else JOINABLE if size else ABSENT,
        shown,
        shown,
        versions=now.round + now.complete,
        lowest=low,
        highest=high,
        version=now.round,
        waiting=len(now.waiting),
        members=tuple(members),
        nameless=lacking if now.complete or now.round else 0,
        outcome=now.outcome,
        awaited=f"{lacking} more to join" if lacking and size and not now.complete and not now.closed else "",
        own_then=_describe_next(now, ends, alive=alive),
    )


def _describe_next(now: Document, ends: str, *, alive: bool) -> str:
    """Say what happens next, if that differs from the other protocols. ``ends`` says when the last call ends."""
    if now.closed:
        return "the id is free again when the store has ended"
    if not now.participants:
        return ""
    if not alive:
        return "nothing: no heartbeat is recent by the clock of this machine"
    if now.last_call:
        return f"the round starts with the most nodes that --nnodes allows, or after the last call{ends}"
    if not now.complete:
        return "the nodes wait for more, and time out after join_timeout"
    if any(is_pytorch_node(node) for node, _ in now.participants):
        return "nodes with PyTorch's handler start a new round if a node joins, but not if one is lost"
    return ""


# --- recorded runs ----------------------------------------------------------------------------------------------------


def recorded(rules: Rules, items: Iterable[Item]) -> Iterator[tuple[str, str, str]]:
    """Describe the request and the reply of each item, and the latest document that any reply has shown."""
    view = stores.View(NOTHING)
    for item in items:
        view = view_of(item.reply) or view
        if isinstance(item.reply, Told):
            yield "how many nodes wait?", str(item.reply.waiting), document_text(view.document)
        else:
            yield request_text(item.request), reply_text(item.reply), document_text(view.document)
