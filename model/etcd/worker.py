"""One of our participants as a machine: which request it wants next, and what a reply makes of it.

May live here: every decision of a participant. Must not live here: performing anything. The machine never sees a
clock: time arrives as the events ``last_call_over`` and ``deadline``; a lost reply arrives as the answer to the
repeated request. Three drivers run it: the explorer, hypothesis, and ``impl/core/driver.py`` on a real etcd.

``want(rules, worker)`` is the next request, ``step(rules, worker, reply)`` the worker after its reply; one function
per event gives the worker after it; ``leases(rules, worker)`` is what must be kept alive, ``reason(rules, worker)``
what it waits for, in words.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import requests
from rallypoint.model.etcd.document import CLOSED, FINAL, FROZEN, JOINABLE, SETUP, Document
from rallypoint.model.etcd.membership import Lease, count_waiting, has_room, held_key, leases, membership_status
from rallypoint.model.etcd.participant import (
    ENDED,
    MEMBER,
    Worker,
    address_key,
    bounds,
    has_confirmed,
    has_other_bounds,
    is_leader,
    is_mixed,
    keep_alive_key,
    owned_keys,
    owns_last_call,
    rank_in,
    seen_text,
    setup_text,
    start_address_exchange,
    waiter_key,
    watched_keys,
)
from rallypoint.model.etcd.rules import (
    HARDENING,
    Rules,
    active_version_key,
    upstream,
    version_counter_key,
    version_directory,
)
from rallypoint.model.etcd.store import (
    COMPARE_FAILED,
    Await,
    Cad,
    Create,
    Done,
    Failed,
    Get,
    List,
    Listing,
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
from rallypoint.model.job import FAILED, SUCCEEDED, MembershipStatus
from rallypoint.model.text import describe_other_bounds

# What the drivers call, and the names of the files beside this one that they need.
__all__ = ["awaits_others", "deadline", "last_call_over", "others_stay", "reason", "reenter", "step", "want"]
__all__ += [
    "ENDED",
    "HARDENING",
    "MEMBER",
    "Lease",
    "Rules",
    "Worker",
    "active_version_key",
    "upstream",
    "version_counter_key",
    "version_directory",
]
__all__ += ["address_key", "bounds", "keep_alive_key", "owns_last_call", "start_address_exchange", "waiter_key"]
__all__ += ["MembershipStatus", "count_waiting", "has_room", "held_key", "leases", "membership_status"]


# --- level-triggered: what to do about a document, whatever led here -------------------------------------------


def _release_lease(worker: Worker, pc: str, otherwise: str) -> Worker:
    """Who has a lease gives it up first, at ``pc``: nobody is to wait for its TTL."""
    return at(worker, otherwise if worker.lease is None else pc)


def _start_over(worker: Worker) -> Worker:
    """Back to the start."""
    return _release_lease(worker, "leave", "create")


def _closed(worker: Worker, outcome: str | None) -> Worker:
    """The run is closed; nobody is to see a lease of this worker any more."""
    return at(replace(worker, lease=None), "closed", outcome=outcome or "")


def _dispatch(rules: Rules, worker: Worker, text: str | None, missing: tuple[str, ...] = ()) -> Worker:
    """Decide by what the document says now."""
    if text is None:
        return _start_over(worker)
    document = docs.parse(text)
    if document.status == CLOSED:
        return _closed(worker, document.outcome)
    if document.status == SETUP:
        if document.creator == worker.id:
            return at(worker, "counter")
        return at(worker, "wait", seen=text)
    rank = rank_in(rules, worker, document)
    if rank is None:
        return _decide_as_outsider(rules, worker, text, document, missing)
    inside = replace(worker, seen=text, version=document.version, rank=rank)
    if document.status == FINAL:
        return _become_member(rules, inside, document)
    if missing:
        return at(worker, "destroy", seen=text, version=document.version)
    if document.status == FROZEN and not has_confirmed(rules, inside, document):
        pc = _next_confirm_state(worker, document)
    else:
        pc = "peers" if document.status == JOINABLE else "wait_final"
    return at(worker, pc, seen=text, version=document.version, rank=rank)


def _decide_as_outsider(
    rules: Rules, worker: Worker, text: str, document: Document, missing: tuple[str, ...]
) -> Worker:
    """The document is joinable, frozen or final, and this worker is not in it."""
    here = replace(worker, version=document.version)
    if worker.lease in missing:
        return _start_over(worker)  # nobody can see it any more that asks to be let in
    if worker.lease not in (None, (waiter_key if document.status == FINAL else keep_alive_key)(rules, here)):
        return _start_over(worker)
    if document.status == FINAL and not docs.is_fully_confirmed(document):
        return at(worker, "destroy", seen=text, version=document.version)
    foreign = has_other_bounds(rules, document)
    if document.status == FINAL or (foreign and docs.size(document)):
        return at(worker, "alive", seen=text, version=document.version)
    if document.status == JOINABLE and docs.size(document) < rules.max_workers and not foreign:
        return at(worker, _next_join_state(worker, document, missing), seen=text, version=document.version)
    return at(worker, "wait", seen=text)


def _next_join_state(worker: Worker, document: Document, missing: tuple[str, ...] = ()) -> str:
    """A worker's keep-alive asks the leader to let it in; where there is none, it joins by itself."""
    if worker.lease is None:
        return "register"
    if docs.leader(document) is None:
        return "join"
    return "destroy" if missing else "peers"


def _next_confirm_state(worker: Worker, document: Document) -> str:
    """All say that they have seen the version frozen, and the leader writes it down when all have."""
    if is_leader(worker, document):
        return "wait_final" if len(document.owners or ()) > 1 else "confirm"
    return "wait_final" if worker.pc == "wait_final" else "ready"


def _next_announce_state(worker: Worker) -> str:
    """Who waits has a lease, so that it counts no longer when it is gone."""
    return "queue" if worker.lease is None else "announce"


def _admit_or_confirm(rules: Rules, worker: Worker, crowd: tuple[str, ...]) -> Worker:
    """Those are there for whom the leader waited."""
    document = docs.parse(seen_text(worker))
    if document.status == FROZEN:
        return at(worker, "confirm", seen=worker.seen, version=worker.version, rank=worker.rank)
    room = rules.max_workers - docs.size(document)
    guests = tuple(key.rpartition("/alive_")[2] for key in crowd if key not in owned_keys(rules, document))[:room]
    return at(worker, "join", seen=worker.seen, version=worker.version, rank=worker.rank, guests=guests)


def _all_confirmed(rules: Rules, worker: Worker, document: Document) -> bool:
    return docs.is_fully_confirmed(document) and has_confirmed(rules, worker, document)


def _become_member(rules: Rules, worker: Worker, document: Document) -> Worker:
    """The document is final and this worker has a slot in it."""
    if not _all_confirmed(rules, worker, document):
        return at(worker, "destroy", seen=worker.seen, version=worker.version)
    mixed = is_mixed(document)
    member = at(worker, MEMBER, version=worker.version, rank=worker.rank, world=docs.size(document), mixed=mixed)
    if document.address:
        return replace(member, address=document.address)
    return start_address_exchange(member) if rules.bootstrap else member


# --- one function per reply -------------------------------------------------------------------------------------


def _missing_keys(reply: Reply) -> tuple[str, ...]:
    return reply.missing if isinstance(reply, Snapshot) else ()


def _on_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _dispatch(rules, worker, document_text(reply))


def _on_swap(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Whether a compare-and-swap was carried out or refused: its reply tells what is there now."""
    if isinstance(reply, Failed) and reply.code == COMPARE_FAILED:
        return _dispatch(rules, worker, reply.value)
    return _on_read(rules, worker, reply)


def _on_wake(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    if isinstance(reply, Snapshot) and reply.crowd:
        return _admit_or_confirm(rules, worker, reply.crowd)
    return _dispatch(rules, worker, document_text(reply), _missing_keys(reply))


def _on_create(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return at(worker, "counter" if isinstance(reply, Done) else "read")


def _on_counter(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Somebody may have made the counter anew, from 0: numbers that were used before that are below its index."""
    if isinstance(reply, Failed):
        return at(worker, "recount", version=reply.index)
    number = counter_value(reply)
    assert isinstance(reply, Done)
    return at(worker, "bump", seen=str(number), version=max(number, reply.index) + 1)


def _on_recount(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return at(worker, "counter")


def _on_bump(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _after_numbering(worker) if isinstance(reply, Done) else _after_lost_race(worker)


def _after_numbering(worker: Worker) -> Worker:
    """The creator is the first participant: it has its keep-alive before the version is open."""
    return at(worker, "register", version=worker.version)


def _after_lost_race(worker: Worker) -> Worker:
    """A lost race is nobody's fault: look again."""
    return at(worker, "read")


def _on_register(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    leased = replace(worker, lease=keep_alive_key(rules, worker))
    pc = "publish" if worker.seen is None else _next_join_state(leased, docs.parse(worker.seen))
    return at(leased, pc, seen=worker.seen, version=worker.version)


def _on_join(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """It need not remember its place: the document names the owner of each, also after a lost reply."""
    return _on_swap(rules, worker, reply)


def _on_ready(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Also if the keep-alive is gone: that voids the version, which all see who wait."""
    return at(worker, "wait_final", seen=worker.seen, version=worker.version, rank=worker.rank)


def _on_confirm(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Nor that it has confirmed: the document lists its keep-alive."""
    return _on_swap(rules, worker, reply)


def _on_alive(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    keys = reply.keys if isinstance(reply, Listing) else ()
    document = docs.parse(seen_text(worker))
    if any(key not in keys for key in watched_keys(rules, worker, document)):
        return at(worker, "destroy", seen=worker.seen, version=worker.version)
    if has_other_bounds(rules, document):
        return at(worker, "foreign", seen=worker.seen, version=worker.version)
    if worker.id in (document.waiters or ()):
        return at(worker, "monitor", seen=worker.seen, version=worker.version)
    return at(worker, _next_announce_state(worker), seen=worker.seen, version=worker.version)


def _on_monitor(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """A waiting worker looks at the version that it waits behind."""
    text = document_text(reply)
    if is_expected(worker, parse_optional(text), FINAL):
        return at(worker, "destroy" if _missing_keys(reply) else "alive", seen=text, version=worker.version)
    return _dispatch(rules, worker, text)


def _on_foreign(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Workers with other bounds are in the way: until one of them is gone, or all have outlived a TTL."""
    if _missing_keys(reply):
        return at(worker, "destroy", seen=document_text(reply), version=worker.version)
    return _on_read(rules, worker, reply)


def _on_queue(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return at(replace(worker, lease=waiter_key(rules, worker)), "announce", seen=worker.seen, version=worker.version)


def _on_announce(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    if isinstance(reply, Done):
        return at(worker, "monitor", seen=reply.value, version=worker.version)
    return _on_swap(rules, worker, reply)


def _on_destroy(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _start_over(worker) if isinstance(reply, Done) else _on_swap(rules, worker, reply)


def _on_leave(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return at(replace(worker, lease=None), "read")


def _on_withdraw(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return at(replace(worker, lease=None), "timed_out")


def _on_publish_address(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc=MEMBER)


def _on_await_address(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    assert isinstance(reply, Snapshot)
    if reply.found:
        return replace(worker, pc=MEMBER, seen=None)
    document = parse_optional(reply.value)
    if document is not None and document.status == CLOSED:
        return _closed(worker, document.outcome)
    if is_expected(worker, document, FINAL) and not reply.missing:
        return replace(worker, seen=reply.value)
    return reenter(rules, worker, worker.id)


def _nothing_to_close(worker: Worker) -> Worker:
    """A run can be closed before it has a document."""
    return replace(worker, pc="close_create")


def _on_close_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    text = document_text(reply)
    if text is None:
        return _nothing_to_close(worker)
    document = docs.parse(text)
    if document.status == CLOSED:
        return _closed(worker, document.outcome)
    if worker.version is not None and document.status == FINAL and document.version != worker.version:
        return at(replace(worker, lease=None), "overruled")
    return replace(worker, pc="close", seen=text)


def _on_close(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _closed(worker, worker.outcome) if isinstance(reply, Done) else replace(worker, pc="close_read", seen=None)


# --- the table -----------------------------------------------------------------------------------------------------


TABLE: dict[str, Row] = {
    "create": Row(
        "Create",
        lambda r, w: Create(active_version_key(r), setup_text(w), r.setup_ttl),
        _on_create,
        "trying to open a new round",
    ),
    "read": Row("Read", requests.get, _on_read, "reading the current round"),
    "wait": Row(
        "Wait",
        lambda r, w: Await(active_version_key(r), seen_text(w)),
        _on_read,
        "waiting until the new round can be joined",
    ),
    "counter": Row("ReadCounter", lambda r, w: Get(version_counter_key(r)), _on_counter, "reading the version counter"),
    "recount": Row(
        "Recount",
        lambda r, w: Create(version_counter_key(r), str(w.version)),
        _on_recount,
        "making the version counter, above every number that was ever used",
    ),
    "bump": Row("Bump", requests.bump, _on_bump, "taking the next version number"),
    "publish": Row("Publish", requests.publish, _on_swap, "opening the round"),
    "register": Row(
        "Register",
        lambda r, w: Put(keep_alive_key(r, w), w.id, r.keep_alive_ttl),
        _on_register,
        "leasing a keep-alive before joining",
    ),
    "join": Row("Join", requests.join, _on_join, "joining"),
    "peers": Row("AwaitPeers", requests.await_change, _on_wake, "waiting for nodes"),
    "freeze": Row("Freeze", requests.freeze, _on_swap, "ending the last call"),
    "ready": Row("Ready", requests.ready, _on_ready, "acknowledging the frozen round"),
    "confirm": Row("Confirm", requests.confirm, _on_confirm, "confirming"),
    "wait_final": Row("AwaitFinal", requests.await_change, _on_wake, "waiting for confirmations"),
    "queue": Row(
        "Queue", lambda r, w: Put(waiter_key(r, w), w.id, r.keep_alive_ttl), _on_queue, "leasing a place in the queue"
    ),
    "announce": Row("Announce", requests.announce, _on_announce, "asking the running round to admit this node"),
    "alive": Row(
        "CheckAlive",
        lambda r, w: List(version_directory(r, w.version)),
        _on_alive,
        "checking that all members are alive",
    ),
    "monitor": Row("Monitor", requests.await_change, _on_monitor, "waiting for the running round to end"),
    "foreign": Row(
        "AwaitOthers", requests.await_change, _on_foreign, "checking whether nodes with another --nnodes are alive"
    ),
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
        "AwaitAddress", requests.await_address, _on_await_address, "waiting for the address of rank 0"
    ),
    "leave": Row("Leave", requests.delete, _on_leave, "giving up the old lease"),
    "withdraw": Row("Withdraw", requests.delete, _on_withdraw, "giving up after the timeout"),
    "close_read": Row("CloseRead", requests.get, _on_close_read, "reading the run to close it"),
    "close": Row("Close", requests.close, _on_close, "closing the run"),
    "close_create": Row("CloseCreate", requests.close_empty, _on_close, "closing an empty run"),
}
"""The worker's table: state of the machine -> request, reaction, description."""


def table(rules: Rules) -> Mapping[str, Row]:
    return TABLE


def want(rules: Rules, worker: Worker) -> Request:
    """Return the node's next request. The machine must not have ended."""
    return table(rules)[worker.pc].want(rules, worker)


def step(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Return the node's state after the reply to ``want``."""
    return table(rules)[worker.pc].react(rules, worker, reply)


# --- events -----------------------------------------------------------------------------------------------------


def last_call_over(worker: Worker) -> Worker:
    """End the last call. This is only for a node that ``owns_last_call``."""
    return at(worker, "freeze", seen=worker.seen, version=worker.version, rank=worker.rank)


def awaits_others(worker: Worker) -> bool:
    """Workers with other bounds are in the way; they may be dead until each of their leases has outlived a TTL."""
    return worker.pc == "foreign"


def others_stay(rules: Rules, worker: Worker) -> Worker:
    """Give up, because the nodes that ``awaits_others`` waits for have outlived a TTL."""
    return at(worker, "mismatch", seen=worker.seen, version=worker.version)


def deadline(rules: Rules, worker: Worker) -> Worker:
    """Handle the timeout of the rendezvous: withdraw and give up, at once if withdrawing times out, too."""
    return (
        Worker(worker.id, "timed_out") if worker.pc == "withdraw" else _release_lease(worker, "withdraw", "timed_out")
    )


def fresh(rules: Rules, new_id: str) -> Worker:
    """Return the state of a node that has done nothing yet."""
    return Worker(new_id, "read")


def reenter(rules: Rules, worker: Worker, new_id: str) -> Worker:
    """Return the state in which a node starts to join the next round.

    In a mixed version it only stops to renew its keep-alive: until that has run out, PyTorch's members can count it
    among the waiting; once it is gone, nothing ever tells them (L-W).
    """
    again = replace(worker, id=new_id, lease=None if worker.mixed else worker.lease)
    return at(again, "read") if again.lease is None else _start_over(again)


def lacks_address(worker: Worker) -> bool:
    """It is about to confirm as rank 0, and has not been told an address for the workers' store."""
    return worker.pc == "confirm" and worker.rank == 0 and not worker.address


def addressed(worker: Worker, address: str) -> Worker:
    """Give rank 0 the address ("host:port") of the workers' store, which it then publishes."""
    return replace(worker, address=address)


def publishes_in_store(worker: Worker) -> bool:
    """It is rank 0 of a version with members of PyTorch's, which look for its address there, not in the document."""
    return worker.mixed and worker.rank == 0


def outcomes(rules: Rules, worker: Worker) -> tuple[str, ...]:
    """Return the outcomes with which this node may close the run. Only a member has any."""
    return (SUCCEEDED, FAILED) if worker.pc == MEMBER else ()


def start_closing(worker: Worker, outcome: str = "") -> Worker:
    """Start to close the run. An ``outcome`` counts only if the job does not go on without this member."""
    return at(worker, "close_read", version=worker.version if outcome else None, outcome=outcome)


def notice(rules: Rules, worker: Worker, text: str | None) -> Worker:
    """Update a member that has read the state. Once it has seen the run closed, only a failed job calls it back."""
    document = parse_optional(text)
    if worker.pc != MEMBER or document is None or document.outcome == FAILED:
        return worker
    return at(worker, "closed", version=worker.version) if is_expected(worker, document, CLOSED) else worker


def should_abort_wait(worker: Worker, text: str | None) -> bool:
    """Return whether this member waits for peers that will not come, because its round is over."""
    document = parse_optional(text)
    if document is None or document.status not in (FINAL, CLOSED):
        return False
    return document.outcome == FAILED or document.version != worker.version


def cut_off(rules: Rules, worker: Worker) -> Worker:
    """Etcd could not be reached for a while, and some request has failed: it is repeated, and so is a renewal."""
    return worker


def crash(worker: Worker) -> Worker:
    return Worker(worker.id, "crashed")


def _describe_mismatch(rules: Rules, document: Document) -> str:
    return describe_other_bounds(document.bounds or (0, 0), (rules.min_workers, rules.max_workers))


def reason(rules: Rules, worker: Worker) -> str:
    """Say what the node waits for, for logs, errors and status pages."""
    if worker.pc in ("foreign", "mismatch"):
        return _describe_mismatch(rules, docs.parse(seen_text(worker)))
    if worker.pc == "wait" and (document := parse_optional(worker.seen)) and has_other_bounds(rules, document):
        return _describe_mismatch(rules, document)
    return describe_progress(rules, worker, table(rules))
