"""Describes the protocol on etcd's v3 API: the steps of its model, its live runs, and its recorded runs."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from rallypoint.cli.shared.report import WAITING, Member, Report, member
from rallypoint.cli.shared.runs import PATIENCE, OnEtcd, Runs
from rallypoint.impl.core.identity import RoundMembers, decode_members
from rallypoint.impl.etcd3.client import lease_id, node_of
from rallypoint.impl.store.v3 import KeyValue3
from rallypoint.impl.transport.etcd3_http import NO_V3, Answer, Etcd3Http, Fields, Refusal, prefix_range, refusal_error
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_keys import joined_key
from rallypoint.model.errors import BrokenDocumentError, Unavailable
from rallypoint.model.etcd.document import ABSENT, CLOSED
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3 import store as etcd
from rallypoint.model.etcd3 import worker as machine
from rallypoint.model.etcd3.document import FINAL, Document
from rallypoint.model.etcd3.store import Await, Done, Node, Put, Revoke, Store, Txn, View
from rallypoint.model.etcd3.system import Config, State
from rallypoint.model.etcd3.worker import Rules, Worker
from rallypoint.model.text import is_number

if TYPE_CHECKING:
    from rallypoint.tla.tools.trace import Item

ROOT = "/rdzv3"  # The keys of the rendezvous, below a run's directory.
MET = "/met3"  # The records of each round's members.
MOST = 200  # The most leases whose remaining time is read. Each takes a request.


# --- descriptions -----------------------------------------------------------------------------------------------------


def request_text(request: etcd.Request | None) -> str:
    """Describe a request, and a transaction by what it writes if it succeeds. A step without a request gets ""."""
    if request is None:
        return ""
    if isinstance(request, etcd.Grant):
        return f"grant lease {request.lease} for {request.ttl:g} s"
    if isinstance(request, Revoke):
        return f"revoke lease {request.lease}"
    if isinstance(request, Await):
        return f"watch {request.prefix}"
    writes = (f"put {it.key} = {_value_text(it)}" if isinstance(it, Put) else f"delete {it.key}" for it in request.then)
    return "; ".join(writes)


def _value_text(it: Put | Node) -> str:
    return document_text(docs.parse(it.value)) if it.key.endswith("/run/version") else it.value or '""'


def reply_text(reply: etcd.Reply | None) -> str:
    """Describe a reply. A step without a reply gets ""."""
    if reply is None:
        return ""
    if isinstance(reply, etcd.NoLease):
        return "refused: the lease does not exist"
    if isinstance(reply, etcd.Compacted):
        return "compacted: look again"
    return "ok" if reply.held else "refused: compare failed"


def document_text(document: Document) -> str:
    parts = [f"{document.status}, leader {document.leader}"]
    if document.members:
        parts.append(f"members [{' '.join(document.members)}]")
    if document.waiting:
        parts.append(f"{document.waiting} waiting")
    return ", ".join(parts)


def run_text(rules: Rules, view: View) -> str:
    """Summarize the document, and say whether the run is closed."""
    found = machine.find_document(rules, view)
    text = "absent" if found is None else f"version {found[0].created} {document_text(found[1])}"
    return text + ", closed" * machine.is_closed(rules, view)


def is_theirs(config: Config, slot: int) -> bool:
    return False  # PyTorch has no handler for this API.


def state_text(rules: Rules, state: State) -> str:
    """Summarize the rendezvous document of a state."""
    return run_text(rules, state.store.keys.nodes)


def keys(state: State) -> list[tuple[str, str, bool]]:
    """List each key with a summary of its value, and whether it has a lease."""
    return [(node.key, _value_text(node), node.lease is not None) for node in state.store.keys.nodes]


# --- live runs --------------------------------------------------------------------------------------------------------


def live(access: Access, settings: Mapping[str, Any]) -> list[Runs]:
    return [Etcd3Runs(access, settings)]


class _JobLease(NamedTuple):
    """The lease of a job's keys. Only the job's nodes grant it."""

    number: int

    def choose(self, keys: int) -> int:
        return self.number

    def ensure(self, lease: int, deadline: float) -> None:
        raise Unavailable("the keys of the job have expired")


class Etcd3Runs(OnEtcd):
    """Reads the runs below the option ``etcd_prefix``."""

    ABSENT = NO_V3
    TIDY = "over the v3 API, all keys of a run have leases"
    http: Etcd3Http

    def __init__(self, access: Access, settings: Mapping[str, Any]) -> None:
        self.http, self.place = Etcd3Http(access, attempt_timeout=PATIENCE), settings["etcd_prefix"]
        self.first = joined_key(self.place, "run_")

    def job_keys(self, run_id: str, key: str) -> tuple[KeyValue3, tuple[str, ...]]:
        name = f"{self.keys_of(run_id)[0]}/job3"
        space = KeyValue3(self.http, name, _JobLease(lease_id(name)))
        return space, space.names(key.encode())

    def check(self, run_id: str | None) -> None:
        self.check_key(f"{self.keys_of(run_id)[0]}{ROOT}/" if run_id else self.first)

    def reports(self, *, leases: bool) -> dict[str, Report]:
        seen = _read_runs(self.http, (self.first,), self.first.count("/"), time.monotonic() + PATIENCE).items()
        return {self.id_of(key): report_of(key, self._with_leases(one) if leases else one) for key, one in seen}

    def report(self, run_id: str) -> Report | None:
        directory = self.keys_of(run_id)[0]
        places = f"{directory}{ROOT}/", f"{directory}{MET}/"
        seen = _read_runs(self.http, places, directory.count("/"), time.monotonic() + 2 * PATIENCE).get(directory)
        return None if seen is None else report_of(directory, self._with_leases(seen))

    def _with_leases(self, seen: Look3) -> Look3:
        deadline = time.monotonic() + 2 * PATIENCE
        leases: dict[str | None, tuple[int, int]] = {}
        for lease in list(dict.fromkeys(node.lease for node in seen.view if node.lease))[:MOST]:
            answer = _request(self.http, "/lease/timetolive", {"ID": int(lease, 16)}, deadline)
            if answer.ttl > 0:
                leases[lease] = answer.ttl, answer.granted
        return seen._replace(left={node.key: leases[node.lease] for node in seen.view if node.lease in leases})


def report_of(directory: str, seen: Look3) -> Report:
    rules = Rules(1, 1, root=directory + ROOT)
    key = machine.version_key(rules)
    text = next((one.value for one in seen.view if one.key == key), None)
    keys = tuple(node.key for node in seen.view)
    report = Report(directory, key, ABSENT, text or "", text, keys, seen.revision, met=seen.met)
    try:
        found = machine.find_document(rules, seen.view)
    except BrokenDocumentError as error:
        return replace(report, status="broken", doubts=(str(error),), broken=str(error))
    report = replace(report, document=run_text(rules, seen.view))
    if mark := machine.closed_marker(rules, seen.view):
        key = machine.closed_key(rules)
        return replace(report, status=CLOSED, key=key, left={key: seen.left.get(key, (0, 0))[0]}, outcome=mark.outcome)
    if found is None:
        return report
    node, document = found
    rules = replace(rules, min_workers=document.min, max_workers=document.max)
    members = tuple(_members(rules, seen, node, document))
    leader = Worker(members[0].who, "gather", seen=seen.view, version=node.created)
    return replace(
        report,
        written=node.modified,
        status=document.status,
        lowest=document.min,
        highest=document.max,
        version=node.created,
        confirmed=1 + sum(key.startswith(machine.confirmed_key(rules, "")) for key in keys),
        waiting=sum(one.role == WAITING for one in members),
        called=members[0].since,
        members=members,
        awaited="" if document.status == FINAL else machine.reason(rules, leader),
    )


def _members(rules: Rules, seen: Look3, version: Node, document: Document) -> Iterator[Member]:
    """Yield the members in rank order, and then the waiting nodes in order of arrival."""
    base = machine.worker_key(rules, "")
    present = sorted((node for node in seen.view if node.key.startswith(base)), key=lambda node: node.created)
    has_applied = {node.key.removeprefix(base): node.modified > version.created for node in present}
    applicants = [name for name in has_applied if has_applied[name] and name != document.leader]
    admitted = document.members or (document.leader, *applicants)
    title = "member" if document.status == FINAL else "participant"
    roles = [(name, f"{title} {rank}") for rank, name in enumerate(admitted)]
    for name, role in roles + [(name, WAITING) for name in applicants if name not in admitted]:
        left, granted = seen.left.get(base + name, (None, 0))
        yield member(name, role, alive=name in has_applied, left=left, ttl=granted)


# --- reading from etcd ------------------------------------------------------------------------------------------------


class Look3(NamedTuple):
    """The keys of one run (``view``), as they were at one revision of etcd.

    ``left`` has the remaining and the granted seconds of each key's lease. ``met`` has the number and the members of
    the last completed round.
    """

    view: View
    revision: int
    left: dict[str, tuple[int, int]]
    met: tuple[int, RoundMembers] | None


def _read_runs(http: Etcd3Http, prefixes: Iterable[str], depth: int, deadline: float) -> dict[str, Look3]:
    """Read the runs that have keys below these prefixes. ``depth`` is the number of slashes in a run's directory."""
    views: dict[str, list[Node]] = {}
    records: dict[str, list[Node]] = {}
    for prefix in prefixes:
        answer = _request(http, "/kv/range", prefix_range(prefix), deadline)
        for node in map(node_of, answer.found):
            directory, kind = _split_run_key(node.key, depth)
            if kind == ROOT:
                views.setdefault(directory, []).append(node)
            elif kind == MET:
                records.setdefault(directory, []).append(node)
    return {
        name: Look3(tuple(sorted(view)), answer.revision, {}, _last_members(records.get(name, ())))
        for name, view in views.items()
    }


def _split_run_key(key: str, depth: int) -> tuple[str, str]:
    """Return the run's directory, which has ``depth`` slashes, and the next segment of the key with its slash."""
    segments = key.split("/")
    directory, below = segments[: depth + 1], segments[depth + 1 :]
    return "/".join(directory), f"/{below[0]}" if below else ""


def _last_members(records: Iterable[Node]) -> tuple[int, RoundMembers] | None:
    rounds = [node for node in records if is_number(node.key.rpartition("/")[2])]
    if not rounds:
        return None
    last = max(rounds, key=lambda node: node.created)
    members = decode_members(last.value)
    return None if members is None else (int(last.key.rpartition("/")[2]), members)


def _request(http: Etcd3Http, path: str, fields: Fields, deadline: float) -> Answer:
    answer = http.call(path, fields, deadline)
    if isinstance(answer, Refusal):
        raise refusal_error(answer, http.endpoint)
    return answer


# --- recorded runs ----------------------------------------------------------------------------------------------------


def recorded(rules: Rules, items: Iterable[Item]) -> Iterator[tuple[str, str, str]]:
    """Describe the request and the reply of each item, and the latest document that any reply has shown."""
    store = Store()
    for item in items:
        store = _apply_item(store, item)
        changed = isinstance(item.request, Await) and isinstance(item.reply, Done)
        yield request_text(item.request), "changed" if changed else reply_text(item.reply), run_text(rules, store.nodes)


def _apply_item(store: Store, one: Item) -> Store:
    """Return etcd's keys after an item. An expired key disappears only when a later read covers it."""
    request, reply = one.request, one.reply
    if isinstance(request, Revoke):
        return etcd.expire(etcd.expire(store, request.lease), f"{lease_id(request.lease):x}")
    if not isinstance(reply, Done) or not isinstance(request, Txn | Await):
        return store
    if isinstance(request, Txn):
        writes = request.then if reply.held else request.otherwise
        leases = tuple(write.lease for write in writes if isinstance(write, Put) and write.lease is not None)
        store = etcd.apply(replace(store, leases=leases, revision=one.index - 1), Txn((), writes))[0]
    prefix = request.prefix if isinstance(request, Await) else request.read
    if prefix is None or one.index < store.revision:
        return store
    others = (node for node in store.nodes if not node.key.startswith(prefix))
    return replace(store, nodes=tuple(sorted((*others, *reply.view))), revision=one.index)
