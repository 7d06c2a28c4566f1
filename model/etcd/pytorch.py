"""PyTorch 2.13's etcd rendezvous as a machine of its own, defects included: it speaks the same document as ours.

Its worker reads the document again before each compare-and-swap and after each write, goes on only if the document is
the one that it expects, and starts over when a request fails. Its functions bear the names of those in
``worker.py``, which says what each is for. Twin of ``tla/RendezvousPyTorch.tla``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.document import CLOSED, FINAL, FROZEN, JOINABLE, Document
from rallypoint.model.etcd.membership import Lease
from rallypoint.model.etcd.participant import (
    ENDED,
    MEMBER,
    Worker,
    address_key,
    document_ttl,
    owns_last_call,
    seen_text,
    start_address_exchange,
)
from rallypoint.model.etcd.rules import Rules, active_version_key, version_counter_key, version_directory
from rallypoint.model.etcd.store import (
    NOT_FOUND,
    Await,
    Cad,
    Cas,
    Create,
    Done,
    Failed,
    Get,
    List,
    Listing,
    Mkdir,
    Put,
    Reply,
    Request,
    Snapshot,
)
from rallypoint.model.etcd.table import (
    Row,
    at,
    counter_value,
    describe_progress,
    document_text,
    is_expected,
    parse_optional,
)
from rallypoint.model.job import MembershipStatus
from rallypoint.model.text import count_nodes


def _start_over(worker: Worker) -> Worker:
    """It stops to renew its keep-alive, and everybody waits until that has run out (L-P)."""
    return Worker(worker.id, "create")


def _closed(worker: Worker) -> Worker:
    return Worker(worker.id, "closed")


def _keep_rank(worker: Worker, pc: str, seen: str | None = None) -> Worker:
    """It remembers its place: the document does not tell whose it is."""
    return at(worker, pc, seen=seen, version=worker.version, rank=worker.rank)


def _after_refusal(worker: Worker, reply: Reply, phase: str) -> Worker:
    """It reads again, also after its own success whose reply was lost (L-J, L-K, L-M)."""
    return _start_over(worker) if reply == Failed(NOT_FOUND) else _keep_rank(worker, phase)


# --- requests ------------------------------------------------------------------------------------------------------


def _get(rules: Rules, worker: Worker) -> Request:
    return Get(active_version_key(rules))


def _swap(rules: Rules, worker: Worker, document: Document, ttl: float | None = None) -> Request:
    return Cas(active_version_key(rules), seen_text(worker), docs.render(document), ttl)


def _want_publish(rules: Rules, worker: Worker) -> Request:
    assert worker.version is not None
    return Cas(
        active_version_key(rules), docs.render(docs.setup(None)), docs.render(docs.publish(worker.version, None))
    )


def _want_join(rules: Rules, worker: Worker) -> Request:
    joined = docs.join(docs.parse(seen_text(worker)), None, rules.max_workers)
    return _swap(rules, worker, joined, document_ttl(rules, joined))


def _want_confirm(rules: Rules, worker: Worker) -> Request:
    confirmed = docs.confirm(docs.parse(seen_text(worker)), keep_alive_key(rules, worker), once=False)
    return _swap(rules, worker, confirmed, None if confirmed.status == FINAL else rules.frozen_ttl)


def watched_keys(rules: Rules, worker: Worker, document: Document) -> tuple[str, ...]:
    """Only who waits behind a final version looks at keep-alives: who dies before that keeps its place (L-N)."""
    return tuple(sorted(set(document.keep_alives or ()))) if document.status == FINAL else ()


def _want_change(rules: Rules, worker: Worker) -> Request:
    return Await(active_version_key(rules), worker.seen, watched_keys(rules, worker, docs.parse(seen_text(worker))))


# --- one function per reply ----------------------------------------------------------------------------------------


def _on_init(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return at(worker, "create")


def _on_create(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return at(worker, "counter" if isinstance(reply, Done) else "read")


def _on_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    text = document_text(reply)
    document = parse_optional(text)
    if document is None:
        return _start_over(worker)
    if document.status == CLOSED:
        return _closed(worker)
    if document.status == FINAL:
        return at(worker, "announce_read", version=document.version)
    if document.status == JOINABLE and docs.size(document) < rules.max_workers:
        return at(worker, "join_read", version=document.version)
    return at(worker, "wait", seen=text)


def _on_wait(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _start_over(worker)


def _on_counter(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Only the constructor makes the counter: nobody does once it is lost (L-A)."""
    if isinstance(reply, Failed):
        return at(worker, "fatal")
    number = counter_value(reply)
    return at(worker, "bump", seen=str(number), version=number + 1)


def _on_bump(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """A lost race is fatal, and so is a lost reply (L-L, L-O)."""
    return at(worker, "mkdir", version=worker.version) if isinstance(reply, Done) else at(worker, "fatal")


def _on_mkdir(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _start_over(worker) if isinstance(reply, Failed) else at(worker, "publish", version=worker.version)


def _on_publish(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _start_over(worker) if isinstance(reply, Failed) else at(worker, "join_read", version=worker.version)


def _on_join_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    text = document_text(reply)
    document = parse_optional(text)
    if document is None or not is_expected(worker, document, JOINABLE) or docs.size(document) >= rules.max_workers:
        return _start_over(worker)
    return at(worker, "join", seen=text, version=worker.version)


def _on_join(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    if isinstance(reply, Done):
        return _keep_rank(replace(worker, rank=docs.size(docs.parse(seen_text(worker)))), "peers_read")
    return _after_refusal(worker, reply, "join_read")


def _on_peers(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    text = document_text(reply)
    document = parse_optional(text)
    if is_expected(worker, document, JOINABLE):
        return _keep_rank(worker, "peers", text)
    return _keep_rank(worker, "confirm_read") if is_expected(worker, document, FROZEN) else _start_over(worker)


def _on_freeze(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _keep_rank(worker, "peers_read") if isinstance(reply, Done) else _after_refusal(worker, reply, "peers_read")


def _on_confirm_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    text = document_text(reply)
    return (
        _keep_rank(worker, "keep_alive", text)
        if is_expected(worker, parse_optional(text), FROZEN)
        else _start_over(worker)
    )


def _on_keep_alive(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _keep_rank(worker, "confirm", worker.seen)


def _on_confirm(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    if isinstance(reply, Done):
        return _keep_rank(replace(worker, lease=keep_alive_key(rules, worker)), "final_read")
    return _after_refusal(worker, reply, "confirm_read")


def _on_wait_final(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    text = document_text(reply)
    document = parse_optional(text)
    if document is not None and is_expected(worker, document, FINAL):
        member = at(worker, MEMBER, version=worker.version, rank=worker.rank, world=docs.size(document))
        return start_address_exchange(member) if rules.bootstrap else member
    return _keep_rank(worker, "wait_final", text) if is_expected(worker, document, FROZEN) else _start_over(worker)


def _on_announce_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    text = document_text(reply)
    if not is_expected(worker, parse_optional(text), FINAL):
        return _start_over(worker)
    return at(worker, "announce", seen=text, version=worker.version)


def _on_announce(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """The document only counts who waits: nobody can tell whether the worker is still there (L-B, L-C)."""
    if isinstance(reply, Done):
        return at(worker, "monitor_read", version=worker.version)
    return _after_refusal(worker, reply, "announce_read")


def _on_alive(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    if not isinstance(reply, Listing):
        return _start_over(worker)
    lost = set(docs.parse(seen_text(worker)).keep_alives or ()) - set(reply.keys)
    return at(worker, "destroy" if lost else "monitor", seen=worker.seen, version=worker.version)


def _on_monitor(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    text = document_text(reply)
    if not is_expected(worker, parse_optional(text), FINAL):
        return _start_over(worker)
    lost = isinstance(reply, Snapshot) and reply.missing
    return at(worker, "destroy" if lost else "alive", seen=text, version=worker.version)


def _on_destroy(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _start_over(worker)


def _on_publish_address(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc=MEMBER)


def _on_await_address(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return worker if document_text(reply) is None else replace(worker, pc=MEMBER)


def _on_close_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """A run that has no document yet cannot be closed (L-D)."""
    text = document_text(reply)
    if text is None:
        return replace(worker, pc="fatal")
    return _closed(worker) if docs.parse(text).status == CLOSED else replace(worker, pc="close", seen=text)


def _on_close(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _closed(worker) if isinstance(reply, Done) else replace(worker, pc="close_read", seen=None)


TABLE: dict[str, Row] = {
    "init": Row(
        "InitCounter", lambda r, w: Create(version_counter_key(r), "0"), _on_init, "making the version counter"
    ),
    "create": Row(
        "Create",
        lambda r, w: Create(active_version_key(r), docs.render(docs.setup(None)), r.setup_ttl),
        _on_create,
        "trying to open a new round",
    ),
    "read": Row("Read", _get, _on_read, "reading the current round"),
    "wait": Row(
        "Wait",
        lambda r, w: Await(active_version_key(r), seen_text(w)),
        _on_wait,
        "waiting until the new round can be joined",
    ),
    "counter": Row("ReadCounter", lambda r, w: Get(version_counter_key(r)), _on_counter, "reading the version counter"),
    "bump": Row(
        "Bump",
        lambda r, w: Cas(version_counter_key(r), seen_text(w), str(w.version)),
        _on_bump,
        "taking the next version number",
    ),
    "mkdir": Row(
        "MakeDirectory",
        lambda r, w: Mkdir(version_directory(r, w.version)),
        _on_mkdir,
        "making the version's directory",
    ),
    "publish": Row("Publish", _want_publish, _on_publish, "opening the round"),
    "join_read": Row("JoinRead", _get, _on_join_read, "reading before joining"),
    "join": Row("Join", _want_join, _on_join, "joining"),
    "peers_read": Row("PeersRead", _get, _on_peers, "looking for peers"),
    "peers": Row("AwaitPeers", _want_change, _on_peers, "waiting for nodes"),
    "freeze": Row(
        "Freeze",
        lambda r, w: _swap(r, w, docs.freeze(docs.parse(seen_text(w))), r.frozen_ttl),
        _on_freeze,
        "ending the last call",
    ),
    "confirm_read": Row("ConfirmRead", _get, _on_confirm_read, "reading before confirming"),
    "keep_alive": Row(
        "KeepAlive",
        lambda r, w: Put(keep_alive_key(r, w), "", r.keep_alive_ttl),
        _on_keep_alive,
        "leasing a keep-alive before confirming",
    ),
    "confirm": Row("Confirm", _want_confirm, _on_confirm, "confirming"),
    "final_read": Row("FinalRead", _get, _on_wait_final, "looking for the final state"),
    "wait_final": Row("AwaitFinal", _want_change, _on_wait_final, "waiting for confirmations"),
    "announce_read": Row("AnnounceRead", _get, _on_announce_read, "reading before announcing"),
    "announce": Row(
        "Announce",
        lambda r, w: _swap(r, w, docs.announce(docs.parse(seen_text(w)), None)),
        _on_announce,
        "asking the running round to admit this node",
    ),
    "monitor_read": Row("MonitorRead", _get, _on_monitor, "looking at the running version"),
    "alive": Row(
        "CheckAlive",
        lambda r, w: List(version_directory(r, w.version)),
        _on_alive,
        "checking that all members are alive",
    ),
    "monitor": Row("Monitor", _want_change, _on_monitor, "waiting for the running round to end"),
    "destroy": Row(
        "Destroy",
        lambda r, w: Cad(active_version_key(r), seen_text(w)),
        _on_destroy,
        "removing a round that has lost a node",
    ),
    "publish_address": Row(
        "PublishAddress",
        lambda r, w: Put(address_key(r, w), ""),
        _on_publish_address,
        "publishing the address of rank 0",
    ),
    "await_address": Row(
        "AwaitAddress",
        lambda r, w: Await(address_key(r, w), None),
        _on_await_address,
        "waiting for the address of rank 0",
    ),
    "close_read": Row("CloseRead", _get, _on_close_read, "reading the run to close it"),
    "close": Row("Close", lambda r, w: _swap(r, w, docs.close(docs.parse(seen_text(w)))), _on_close, "closing the run"),
}


# --- the machine ---------------------------------------------------------------------------------------------------


def table(rules: Rules) -> Mapping[str, Row]:
    return TABLE


def want(rules: Rules, worker: Worker) -> Request:
    return TABLE[worker.pc].want(rules, worker)


def step(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return TABLE[worker.pc].react(rules, worker, reply)


def reason(rules: Rules, worker: Worker) -> str:
    return describe_progress(rules, worker, TABLE)


def fresh(rules: Rules, new_id: str) -> Worker:
    return Worker(new_id, "init")


def reenter(rules: Rules, worker: Worker, new_id: str) -> Worker:
    return Worker(new_id, "create")


def deadline(rules: Rules, worker: Worker) -> Worker:
    """Who waits for an address that nobody will publish dies of its store's timeout (L-S)."""
    return replace(worker, pc="fatal") if worker.pc == "await_address" else Worker(worker.id, "timed_out")


def cut_off(rules: Rules, worker: Worker) -> Worker:
    """A waiting worker is counted again (L-C), and a member stops to renew its keep-alive (L-V)."""
    return replace(worker, lease=None) if worker.pc in ENDED else _start_over(worker)


def notice(rules: Rules, worker: Worker, text: str | None) -> Worker:
    return worker


def keep_alive_key(rules: Rules, worker: Worker) -> str:
    return f"{version_directory(rules, worker.version)}/rank_{worker.rank}"


def bounds(rules: Rules) -> None:
    """It tells none, and looks for no others: nobody may ever end the last call (L-Q, L-R)."""


def outcomes(rules: Rules, worker: Worker) -> tuple[str, ...]:
    """Who has given up ends the job of all others, too, and does not say as what (R112)."""
    return ("",) if worker.pc in ("timed_out", "mismatch", "fatal") else ()


def has_room(rules: Rules, document: Document) -> bool:
    return True


def held_key(rules: Rules, worker: Worker) -> str | None:
    """It renews its keep-alive once it has confirmed; one that was written just now lives for its TTL, too."""
    return keep_alive_key(rules, worker) if worker.pc == "confirm" else worker.lease


def leases(rules: Rules, worker: Worker) -> tuple[Lease, ...]:
    own = () if worker.lease is None else (Lease(worker.lease, rules.keep_alive_ttl),)
    return (
        (*own, Lease(active_version_key(rules), rules.joinable_ttl, worker.seen))
        if owns_last_call(rules, worker)
        else own
    )


def membership_status(rules: Rules, worker: Worker, text: str | None, keys: tuple[str, ...]) -> MembershipStatus:
    """It counts who waits behind whatever version is current, room or not, and is told nothing else (L-W, R63)."""
    document = parse_optional(text)
    if worker.pc == "closed" or document is None or document.status != FINAL:
        return MembershipStatus(0, False, "")
    count = count_waiting(rules, document, keys)
    return MembershipStatus(count, False, f"{count_nodes(count)} waiting to join" if count else "")


def count_waiting(rules: Rules, document: Document, keys: tuple[str, ...]) -> int:
    return document.num_workers_waiting or 0
