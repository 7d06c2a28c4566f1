"""One participant of a rendezvous on etcd v3 as a machine: which request it wants next, what a reply makes of it.

May live here: every decision of a participant. Must not live here: performing anything, clocks, faults. Driven as
``model/etcd/worker.py`` is: ``want`` and ``step``, one function per event, ``leases``, ``membership_status``,
``reason``.

Keys below ``rules.root``; each is held by the lease of who wrote it, so that the dead leave nothing behind:

    run/version       the document (``document.py``). Who creates it leads: it alone writes it, and is rank 0
    run/closed        the run is closed, for as long as its own lease lasts: how its job has ended, and in which version
    workers/<id>      a worker that wants to meet, with its bounds; ranks follow the create revisions
    confirmed/<id>    which list of members this worker has confirmed: the revision at which the document was frozen

Everybody watches ``run/`` and only the leader all keys, so N workers cause O(N) events. A worker decides by what is
there, never by what happened: a missed event, a repeated request or a lost lease leads to another look, no more.

Why no transaction compares the keys of the members: etcd takes 128 compares by default, and it would prove nothing. A
member that dies right before the document is final is no different from one that dies right after: the leader sees it,
and ends the version.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from rallypoint.model.etcd3 import requests
from rallypoint.model.etcd3.document import FINAL, FROZEN, JOINABLE
from rallypoint.model.etcd3.membership import (
    Lease,
    leases,
    may_finish,
    membership_status,
    should_abort_wait,
    upkeep,
    watched_prefix,
)
from rallypoint.model.etcd3.participant import (
    BETWEEN,
    CLOSING,
    ENDED,
    MEMBER,
    Worker,
    candidates,
    closed_marker,
    find_document,
    has_other_bounds,
    is_closed,
    keys_below,
    lost_members,
    other_candidates,
    round_number,
    seen_document,
    unconfirmed_members,
)
from rallypoint.model.etcd3.requests import CLOSING_LEASE_SUFFIX, closing_lease
from rallypoint.model.etcd3.rules import (
    SWITCHES,
    Rules,
    closed_key,
    confirmed_key,
    root_prefix,
    run_prefix,
    version_key,
    worker_key,
)
from rallypoint.model.etcd3.store import Await, Compacted, Done, Grant, NoLease, Reply, Request, View
from rallypoint.model.job import FAILED, SUCCEEDED
from rallypoint.model.text import count_nodes, describe_joined, describe_other_bounds

# What the drivers call, and the names of the files beside this one that they need.
__all__ = ["awaits_others", "deadline", "last_call_over", "others_stay", "reason", "reenter", "step", "want"]
__all__ += [
    "SWITCHES",
    "Rules",
    "closed_key",
    "confirmed_key",
    "root_prefix",
    "run_prefix",
    "version_key",
    "worker_key",
]
__all__ += [
    "BETWEEN",
    "CLOSING",
    "ENDED",
    "MEMBER",
    "Worker",
    "candidates",
    "closed_marker",
    "find_document",
    "is_closed",
    "round_number",
]
__all__ += [
    "CLOSING_LEASE_SUFFIX",
    "Lease",
    "leases",
    "membership_status",
    "owns_last_call",
    "should_abort_wait",
    "upkeep",
    "watched_prefix",
]


# --- decisions --------------------------------------------------------------------------------------------------


def _at(worker: Worker, pc: str, **fields: object) -> Worker:
    """The worker at ``pc`` with just the fields that matter there (and its lease and address)."""
    return Worker(worker.id, pc, lease=worker.lease, address=worker.address, **fields)  # type: ignore[arg-type]


def _revoke_lease_then(worker: Worker, then: str) -> Worker:
    """Give up the lease, so that nobody waits for a TTL, and go on at ``then``."""
    return _at(worker, then) if worker.lease is None else _at(worker, "leave", then=then)


def _dispatch(rules: Rules, worker: Worker, view: View) -> Worker:
    """Decide by what is below ``run/`` now."""
    if (closed := closed_marker(rules, view)) is not None:
        return replace(_revoke_lease_then(worker, "closed"), outcome=closed.outcome)
    found = find_document(rules, view)
    if found is None or worker.version not in (None, round_number(rules, found[0])):
        return _at(worker, "join")  # again, whatever has become of this worker's key
    node, now = found
    if now.leader == worker.id and now.status != FINAL:
        return _at(worker, "gather", version=round_number(rules, node))
    if now.status == FINAL and worker.id in now.members:
        rank = now.members.index(worker.id)
        met = _at(worker, MEMBER, version=round_number(rules, node), rank=rank, world=len(now.members))
        return replace(met, address=now.address)
    if has_other_bounds(rules, now):
        return _at(worker, "foreign", seen=view, version=round_number(rules, node))
    pc = "confirm" if now.status == FROZEN and worker.id in now.members else "wait"
    return _at(worker, pc, seen=view, version=round_number(rules, node))


def _decide_as_leader(rules: Rules, worker: Worker, view: View) -> Worker:
    """Decide by all that is there now, as the leader of a version in the making."""
    found = find_document(rules, view)
    if is_closed(rules, view) or found is None or found[1].leader != worker.id or found[1].status == FINAL:
        return _dispatch(rules, worker, keys_below(view, run_prefix(rules)))
    node, now = found
    pc = "gather"
    if now.status == JOINABLE and 1 + len(other_candidates(rules, view, worker.id)) >= rules.max_workers:
        pc = "freeze"
    elif now.status == FROZEN and lost_members(rules, view, now):
        pc = "thaw"
    elif now.status == FROZEN and not unconfirmed_members(rules, view, now, node.modified):
        pc = "finalise"
    return _at(worker, pc, seen=view, version=round_number(rules, node))


# --- one function per reply -------------------------------------------------------------------------------------


def _on_granted(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _at(replace(worker, lease=worker.id), "join")


def _on_joined(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    assert isinstance(reply, Done)
    return _dispatch(rules, worker, reply.view)


def _on_change(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    if isinstance(reply, Compacted):
        return replace(worker, seen=None)
    assert isinstance(reply, Done)
    return (_decide_as_leader if worker.pc in ("gather", "look") else _dispatch)(rules, worker, reply.view)


def _on_confirmed(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc="wait")


def _on_written(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Read again, because only the keys tell whether the write has taken effect."""
    return replace(worker, pc="look")


def _on_left(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc=worker.then, then="", lease=None)


def _on_close_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """A run is closed once, but for a failure. A member has no say in a job that goes on without it."""
    assert isinstance(reply, Done)
    closed, found = closed_marker(rules, reply.view), find_document(rules, reply.view)
    if closed is not None and (worker.outcome != FAILED or closed.outcome == FAILED):
        return replace(_revoke_lease_then(worker, "closed"), outcome=closed.outcome)
    if worker.outcome and found and found[1].status == FINAL and round_number(rules, found[0]) != worker.version:
        return _revoke_lease_then(worker, "overruled")
    return replace(worker, pc="close_grant", seen=found[:1] if found else ())


def _on_close_grant(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc="close")


def _on_close(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    assert isinstance(reply, Done)
    if reply.held:
        return replace(_revoke_lease_then(worker, "closed"), outcome=worker.outcome)
    return replace(worker, pc="close_read", seen=None)


# --- the table --------------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """One line of the worker's table: its action's name, its next request, what it does with the reply, and why."""

    action: str
    want: Callable[[Rules, Worker], Request]
    react: Callable[[Rules, Worker, Reply], Worker]
    about: str


TABLE: dict[str, Row] = {
    "grant": Row("Grant", lambda r, w: Grant(w.id, r.keep_alive_ttl), _on_granted, "getting a lease"),
    "join": Row("Join", requests.join, _on_joined, "asking to join"),
    "wait": Row("Wait", lambda r, w: Await(run_prefix(r), w.seen), _on_change, "waiting for the leader"),
    "foreign": Row(
        "AwaitOthers", lambda r, w: Await(run_prefix(r), w.seen), _on_change, "checking whether the leader is alive"
    ),
    "confirm": Row("Confirm", requests.confirm, _on_confirmed, "confirming"),
    "gather": Row("Gather", lambda r, w: Await(root_prefix(r), w.seen), _on_change, "waiting for nodes"),
    "look": Row("Look", lambda r, w: Await(root_prefix(r), w.seen), _on_change, "reading the state of the round"),
    "freeze": Row("Freeze", requests.freeze, _on_written, "naming the members"),
    "thaw": Row("Thaw", requests.thaw, _on_written, "looking for another member"),
    "finalise": Row("Finalise", requests.finalise, _on_written, "telling the members that all have confirmed"),
    "leave": Row("Leave", requests.leave, _on_left, "giving up the lease"),
    "close_read": Row("CloseRead", lambda r, w: Await(run_prefix(r)), _on_close_read, "reading the run to close it"),
    "close_grant": Row(
        "CloseGrant", lambda r, w: Grant(closing_lease(w), r.closed_ttl), _on_close_grant, "closing the run"
    ),
    "close": Row("Close", requests.close, _on_close, "closing the run"),
}
"""The worker's table: state of the machine -> request, reaction, description."""


def want(rules: Rules, worker: Worker) -> Request:
    """Return the node's next request. The machine must not have ended."""
    return TABLE[worker.pc].want(rules, worker)


def step(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Return the node's state after the reply to ``want``."""
    if isinstance(reply, NoLease):
        return replace(worker, pc="close_grant") if worker.pc == "close" else Worker(worker.id, address=worker.address)
    return TABLE[worker.pc].react(rules, worker, reply)


# --- events -----------------------------------------------------------------------------------------------------


def fresh(new_id: str) -> Worker:
    """Return the state of a node that has done nothing yet."""
    return Worker(new_id)


def addressed(worker: Worker, address: str) -> Worker:
    """Give rank 0 the address ("host:port") of the workers' store, which it then publishes."""
    return replace(worker, address=address)


def owns_last_call(rules: Rules, worker: Worker) -> bool:
    """The leader waits out the last call once min workers are in."""
    if worker.pc != "gather" or worker.seen is None or is_closed(rules, worker.seen):
        return False
    _, now = seen_document(rules, worker)
    return now.status == JOINABLE and 1 + len(other_candidates(rules, worker.seen, worker.id)) >= rules.min_workers


def last_call_over(worker: Worker) -> Worker:
    """End the last call. This is only for a node that ``owns_last_call``."""
    return replace(worker, pc="freeze")


def awaits_others(worker: Worker) -> bool:
    """A leader with other bounds is in the way; it may be dead until its lease has outlived a TTL."""
    return worker.pc == "foreign"


def others_stay(rules: Rules, worker: Worker) -> Worker:
    """Give up, because the nodes that ``awaits_others`` waits for have outlived a TTL."""
    return replace(_revoke_lease_then(worker, "mismatch"), seen=worker.seen, version=worker.version)


def lease_lost(rules: Rules, worker: Worker) -> Worker:
    """Etcd says that the lease is gone: start over. A member is told by its ``membership_status``."""
    if worker.pc in (*ENDED, *BETWEEN):
        return worker
    return Worker(worker.id, address=worker.address)


def deadline(rules: Rules, worker: Worker) -> Worker:
    """Handle the timeout of the rendezvous: withdraw and give up, at once if withdrawing times out, too."""
    return _revoke_lease_then(replace(worker, lease=None) if worker.pc == "leave" else worker, "timed_out")


def reenter(rules: Rules, worker: Worker, new_id: str) -> Worker:
    """Return the state in which a node starts to join the next round."""
    return _revoke_lease_then(replace(worker, id=new_id, address=""), "grant")


def outcomes(rules: Rules, worker: Worker) -> tuple[str, ...]:
    """Return the outcomes with which this node may close the run. Only a member has any."""
    return (SUCCEEDED, FAILED) if worker.pc == MEMBER else ()


def start_closing(worker: Worker, outcome: str = "") -> Worker:
    """Start to close the run. An ``outcome`` counts only if the job does not go on without this member."""
    return _at(worker, "close_read", version=worker.version if outcome else None, outcome=outcome)


def notice(rules: Rules, worker: Worker, view: View) -> Worker:
    """Update a member that has read the state. Once it has seen the run closed, only a failed job calls it back."""
    if worker.pc == MEMBER and may_finish(worker, closed_marker(rules, view)):
        return _at(worker, "closed", version=worker.version)
    return worker


def crash(worker: Worker) -> Worker:
    return Worker(worker.id, "crashed")


def reason(rules: Rules, worker: Worker) -> str:
    """Say what the node waits for, for logs, errors and status pages."""
    found = None if worker.seen is None else find_document(rules, worker.seen)
    if worker.pc in ("foreign", "mismatch") and found:
        return describe_other_bounds((found[1].min, found[1].max), (rules.min_workers, rules.max_workers))
    if worker.pc in ENDED:
        return worker.pc
    about = TABLE[worker.pc].about
    if found is None or worker.seen is None or worker.pc not in ("gather", "wait"):
        return about
    node, now = found
    if now.status == FINAL:
        return f"waiting until the running round of {count_nodes(len(now.members))} admits this node"
    if worker.pc == "wait":
        return f"{about} {now.leader}: the round is {now.status}"
    if now.status == FROZEN:
        late = unconfirmed_members(rules, worker.seen, now, node.modified)
        return f"waiting for {', '.join(late[:3])}{' and others' * (len(late) > 3)} to confirm"
    count = 1 + len(other_candidates(rules, worker.seen, worker.id))
    return f"{about}: {describe_joined(count, rules.min_workers, rules.max_workers)}"
