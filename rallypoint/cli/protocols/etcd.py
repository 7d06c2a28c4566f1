"""Describes the protocol on etcd's v2 API: the steps of its model, its live runs, and its recorded runs."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from rallypoint.cli.shared.report import Report, member
from rallypoint.cli.shared.runs import CAN_GO, KEPT, PATIENCE, REMOVED, Found, OnEtcd, Runs
from rallypoint.impl.core.identity import RoundMembers, decode_members, join_time_of, new_identity
from rallypoint.impl.store.v2 import KeyValue
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import NO_V2, Answer, EtcdHttp, Node
from rallypoint.impl.transport.etcd_keys import joined_key
from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import forecast as future
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.rules import Rules, active_version_key
from rallypoint.model.etcd.store import Store
from rallypoint.model.etcd.system import Config, State
from rallypoint.model.text import is_number
from rallypoint.spec.etcd_shape import doubts

if TYPE_CHECKING:
    from rallypoint.tla.tools.trace import Item

TRIES = 5  # A run is read again if its document has changed meanwhile, at most this often.
BACK = 3  # The number of rounds that are searched for the last members. An incomplete round has no record of them.


# --- descriptions -----------------------------------------------------------------------------------------------------


def request_text(request: etcd.Request | None) -> str:
    """Describe a request by its kind, its key and what it writes. A step without a request gets ""."""
    if request is None:
        return ""
    words = [type(request).__name__.lower(), request.key]
    value = getattr(request, "value", None)
    if isinstance(value, str):
        words.append(f"= {document_text(value)}")
    ttl = getattr(request, "ttl", None)
    if ttl is not None:
        words.append(f"for {ttl:g} s")
    return " ".join(words)


def reply_text(reply: etcd.Reply | None) -> str:
    """Describe a reply. A step without a reply gets ""."""
    if reply is None:
        return ""
    if isinstance(reply, etcd.Failed):
        return f"refused: {etcd.ERROR_NAMES.get(reply.code, reply.code)}"
    if isinstance(reply, etcd.Listing):
        return ", ".join(reply.keys) or "nothing"
    gone = f"; gone: {', '.join(reply.missing)}" if isinstance(reply, etcd.Snapshot) and reply.missing else ""
    return ("ok" if reply.value is None else document_text(reply.value)) + gone


def document_text(text: str | None) -> str:
    """Summarize a rendezvous document. Any other value is returned unchanged."""
    if text is None:
        return docs.ABSENT
    try:
        document = docs.parse(text)
    except BrokenDocumentError:
        return text
    parts: list[str] = [document.status]
    if document.version is not None:
        parts.append(f"version {document.version}")
    if document.serial:
        parts.append(f"serial {document.serial}")
    if document.participants is not None:
        owners = dict(document.owners or ())
        slots = [f"{rank}:{owners[rank]}" if rank in owners else str(rank) for rank in document.participants]
        parts.append(f"participants [{' '.join(slots)}]")
    if document.keep_alives:
        parts.append(f"confirmed [{' '.join(key.rpartition('/')[2] for key in document.keep_alives)}]")
    if document.num_workers_waiting:
        parts.append(f"{document.num_workers_waiting} waiting")
    return ", ".join(parts)


def is_theirs(config: Config, slot: int) -> bool:
    return config.rules.reread or slot in config.theirs


def state_text(rules: Rules, state: State) -> str:
    """Summarize the rendezvous document of a state."""
    return document_text(state.store.value(active_version_key(rules)))


def keys(state: State) -> list[tuple[str, str, bool]]:
    """List each key with a summary of its value, and whether it has a TTL."""
    return [(key, document_text(node.value or ""), node.ttl) for key, node in state.store.nodes]


# --- live runs --------------------------------------------------------------------------------------------------------


def live(access: Access, settings: Mapping[str, Any]) -> list[Runs]:
    return [EtcdRuns(access, settings)]


class EtcdRuns(OnEtcd):
    """Reads the runs below the option ``etcd_prefix``."""

    ABSENT = NO_V2
    http: EtcdHttp

    def __init__(self, access: Access, settings: Mapping[str, Any]) -> None:
        self.http, self.place = EtcdHttp(access, attempt_timeout=PATIENCE), settings["etcd_prefix"]
        self.first = joined_key(self.place, "run_")
        self._rules = Rules(1, 1, keep_alive_ttl=settings["keep_alive_ttl"])

    def job_keys(self, run_id: str, key: str) -> tuple[KeyValue, tuple[str, ...]]:
        space = KeyValue(self.http, f"{self.keys_of(run_id)[0]}/job")
        return space, space.names(key.encode())

    def check(self, run_id: str | None) -> None:
        self.check_key(self.keys_of(run_id)[0] if run_id else self.place)

    def reports(self, *, leases: bool) -> dict[str, Report]:
        read = at_once(self.http, self.place)
        return {self.id_of(key): report for key in self._directories(read) if (report := self._report(read, key))}

    def report(self, run_id: str) -> Report | None:
        return next(filter(None, (self._report(asking(self.http), key) for key in self.keys_of(run_id))), None)

    def collect(self, *, remove: bool) -> list[Found]:
        read = at_once(self.http, self.place)
        return [_collect_run(self.http, read, key, self.id_of(key), remove) for key in self._directories(read)]

    def _directories(self, read: Read) -> list[str]:
        found = read(self.place)
        return sorted(node.key for node in found.node.children if node.key.startswith(self.first)) if found else []

    def _report(self, read: Read, directory: str) -> Report | None:
        for _ in range(TRIES):
            if (run := read(directory)) is None:
                return None
            store, found = _read_run(read, directory, run)
            now = read(directory + "/rdzv/active_version")
            if (None if now is None else now.node.value) == found.text:
                break
        return judged(replace(self._rules, root=directory + "/rdzv"), store, found)


def judged(rules: Rules, store: Store, seen: Report) -> Report:
    """Add to a report what the model concludes from the keys.

    ``rules`` must have the run's root and TTLs. The bounds on the number of nodes come from the document, or are
    guessed.
    """
    if seen.broken:
        return seen
    document = None if seen.text is None else docs.parse(seen.text)
    rules = future.rules_for(rules, document, expires=seen.key in seen.left)
    found_doubts = doubts(rules, store)
    if not found_doubts:
        seen = replace(
            seen, awaited=future.describe_awaited(rules, store), prospects=partial(future.forecast, rules, store)
        )
    if document is None:
        return replace(seen, doubts=found_doubts)
    actors = future.actors(rules, store)
    owner = f"participant {rules.min_workers - 1}"
    return replace(
        seen,
        doubts=found_doubts,
        status=document.status,
        lowest=rules.min_workers,
        highest=rules.max_workers,
        version=document.version,
        confirmed=len(set(document.keep_alives or ())),
        waiting=document.num_workers_waiting or 0,
        called=next((join_time_of(one.name) for one in actors if one.role == owner), None),
        members=tuple(
            member(one.name, one.role, alive=one.alive, left=seen.left.get(one.key or ""), ttl=rules.keep_alive_ttl)
            for one in actors
        ),
        outcome=document.outcome or "",
    )


def _collect_run(http: EtcdHttp, read: Read, directory: str, name: str, remove: bool) -> Found:
    rules = Rules(1, 1, root=directory + "/rdzv")
    if (store := leases(read, directory)) is None:
        return Found(name, KEPT, "no run: a key is in its place")
    try:
        if why := future.why_in_use(rules, store):
            return Found(name, KEPT, why)
    except BrokenDocumentError as error:
        return Found(name, KEPT, f"another program has written there: {error}")
    if not remove:
        return Found(name, CAN_GO, "no node is alive")
    return _remove_run(http, directory, name, rules, store.value(active_version_key(rules)))


def _remove_run(http: EtcdHttp, directory: str, name: str, rules: Rules, text: str | None) -> Found:
    """Delete a run's directory, unless a node joins meanwhile.

    This first replaces the document, which keeps nodes from joining for ``setup_ttl`` seconds. It then checks again
    that no node is alive.
    """
    began, mine = time.monotonic(), docs.render(docs.setup(new_identity()))
    guard = {"prevExist": "false"} if text is None else {"prevValue": text}
    take = {"value": mine, "ttl": str(int(rules.setup_ttl)), **guard}
    if not isinstance(http.call("PUT", active_version_key(rules), take, began + PATIENCE), Answer):
        return Found(name, KEPT, "a node has just joined")
    store = leases(asking(http), directory)
    others = store is None or any(node.ttl for key, node in store.nodes if key != active_version_key(rules))
    if others or time.monotonic() > began + PATIENCE / 2:
        http.call("DELETE", active_version_key(rules), {"prevValue": mine}, time.monotonic() + PATIENCE)
        return Found(name, KEPT, "a node has just joined" if others else "etcd answers too slowly to be sure")
    http.call("DELETE", directory, {"recursive": "true"}, began + PATIENCE)
    return Found(name, REMOVED, "no node was alive")


# --- reading from etcd ------------------------------------------------------------------------------------------------


Read: TypeAlias = Callable[[str], Answer | None]
"""Returns a key with its children, or None if it does not exist. Raises EtcdUnavailable and UnusableError."""


def asking(http: EtcdHttp) -> Read:
    """Return a reader that makes a request for each key."""

    def read(key: str) -> Answer | None:
        answer = http.call("GET", key, {}, time.monotonic() + PATIENCE)
        return answer if isinstance(answer, Answer) else None

    return read


def at_once(http: EtcdHttp, prefix: str) -> Read:
    """Return a reader that answers from one recursive request for ``prefix``, so that many runs need no more requests.

    If the workers' stores make that reply too large, the reader makes a request for each key.
    """
    try:
        answer = http.call("GET", prefix, {"recursive": "true"}, time.monotonic() + PATIENCE)
    except EtcdUnavailable:
        return asking(http)
    known: dict[str, Node] = {}
    more = [answer.node] if isinstance(answer, Answer) else []
    while more:
        node = more.pop()
        known[node.key] = node
        more += node.children
    return lambda key: replace(answer, node=known[key]) if isinstance(answer, Answer) and key in known else None


def leases(read: Read, directory: str) -> Store | None:
    """Return a run's document and the leases of all its rounds, or None if a plain key is in its directory's place."""
    root = directory + "/rdzv"
    run, answer = read(directory), read(root)
    if any(found is not None and not found.node.is_dir for found in (run, answer)):
        return None
    nodes = list(answer.node.children) if answer is not None else []
    for node in [node for node in nodes if node.is_dir]:
        version = read(node.key)
        nodes += version.node.children if version is not None else ()
    known = sorted((node.key, etcd.Node(node.value, node.ttl is not None, node.modified)) for node in nodes)
    return Store(tuple(known))


def _read_run(read: Read, directory: str, run: Answer) -> tuple[Store, Report]:
    root, key = directory + "/rdzv", directory + "/rdzv/active_version"
    answer = read(root) if run.node.is_dir else None
    nodes = {node.key: node for node in answer.node.children} if answer is not None else {}
    numbers = sorted(int(name) for one in nodes if is_number(name := one.removeprefix(f"{root}/v_")))
    document, broken = nodes.get(key), ""
    text = None if document is None else document.value
    try:
        version = None if text is None else docs.parse(text).version
    except BrokenDocumentError as error:
        version, broken = None, str(error)
    if text is None and document is not None:
        broken = "a directory is in the document's place"
    for found in (answer, run):
        if found is not None and not found.node.is_dir:
            key, broken = found.node.key, f"a key is in the place of the directory {found.node.key}"
    members = None if version is None else read(f"{root}/v_{version}")
    if members is not None:
        nodes |= {node.key: node for node in members.node.children}
    known = sorted((name, etcd.Node(node.value, node.ttl is not None, node.modified)) for name, node in nodes.items())
    index = max(run.index, answer.index if answer else 0)
    return Store(tuple(known), index), Report(
        directory,
        key,
        "broken" if broken else docs.ABSENT,
        document_text(text),
        text,
        tuple(name for name, _ in known),
        index,
        written=document.modified if document else 0,
        left={name: node.ttl for name, node in nodes.items() if node.ttl is not None},
        directory_left=run.node.ttl,
        versions=len(numbers),
        met=_last_members(read, root, numbers),
        doubts=(broken,) if broken else None,
        broken=broken,
    )


def _last_members(read: Read, root: str, numbers: list[int]) -> tuple[int, RoundMembers] | None:
    for version in reversed(numbers[-BACK:]):
        answer = read(f"{root}/v_{version}/extra_data")
        if answer is not None and (met := decode_members(answer.node.value)):
            return version, met
    return None


# --- recorded runs ----------------------------------------------------------------------------------------------------


def recorded(rules: Rules, items: Iterable[Item]) -> Iterator[tuple[str, str, str]]:
    """Describe the request and the reply of each item, and the latest document that any reply has shown."""
    text = None
    for item in items:
        if item.request is not None and item.request.key == active_version_key(rules):
            if isinstance(item.reply, etcd.Done | etcd.Snapshot):
                text = item.reply.value
            elif item.reply == etcd.Failed(etcd.NOT_FOUND):
                text = None
        yield request_text(item.request), reply_text(item.reply), document_text(text)
