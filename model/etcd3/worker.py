"""One participant of a rendezvous on etcd v3 as a machine: which request it wants next, what a reply makes of it.

May live here: every decision of a participant. Must not live here: performing anything, clocks, faults. Driven as
``model/etcd/worker.py`` is: ``want`` and ``step``, one function per event, ``leases``, ``standing``, ``reason``.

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

from rallypoint.model.etcd3 import wants
from rallypoint.model.etcd3.document import FINAL, FROZEN, JOINABLE
from rallypoint.model.etcd3.participant import (
    BETWEEN,
    CLOSING,
    ENDED,
    MEMBER,
    Worker,
    candidates,
    document,
    is_closed,
    is_foreign,
    lost,
    mark,
    number,
    others,
    seen_document,
    unconfirmed,
    within,
)
from rallypoint.model.etcd3.rules import (
    SWITCHES,
    Rules,
    closed_key,
    confirmed_key,
    everything,
    run,
    version_key,
    worker_key,
)
from rallypoint.model.etcd3.standing import Lease, horizon, leases, may_finish, standing, upkeep, waits_in_vain
from rallypoint.model.etcd3.store import (
    Await,
    Compacted,
    Done,
    Grant,
    NoLease,
    Reply,
    Request,
    View,
)
from rallypoint.model.etcd3.wants import (
    CLOSED,
    closing_lease,
)
from rallypoint.model.job import FAILED, SUCCEEDED

# What the drivers call, and the names of the files beside this one that they need.
__all__ = ["awaits_others", "deadline", "last_call_over", "others_stay", "reason", "reenter", "step", "want"]
__all__ += ["SWITCHES", "Rules", "closed_key", "confirmed_key", "everything", "run", "version_key", "worker_key"]
__all__ += ["BETWEEN", "CLOSING", "ENDED", "MEMBER", "Worker", "candidates", "document", "is_closed", "mark", "number"]
__all__ += ["CLOSED", "Lease", "horizon", "leases", "owns_last_call", "standing", "upkeep", "waits_in_vain"]


# --- decisions --------------------------------------------------------------------------------------------------


def _at(worker: Worker, pc: str, **fields: object) -> Worker:
    """The worker at ``pc`` with just the fields that matter there (and its lease and address)."""
    return Worker(worker.id, pc, lease=worker.lease, address=worker.address, **fields)  # type: ignore[arg-type]


def _leave(worker: Worker, then: str) -> Worker:
    """Give up the lease, so that nobody waits for a TTL, and go on at ``then``."""
    return _at(worker, then) if worker.lease is None else _at(worker, "leave", then=then)


def _dispatch(rules: Rules, worker: Worker, view: View) -> Worker:
    """Decide by what is below ``run/`` now."""
    if (closed := mark(rules, view)) is not None:
        return replace(_leave(worker, "closed"), outcome=closed.outcome)
    found = document(rules, view)
    if found is None or worker.version not in (None, number(rules, found[0])):
        return _at(worker, "join")  # again, whatever has become of this worker's key
    node, now = found
    if now.leader == worker.id and now.status != FINAL:
        return _at(worker, "gather", version=number(rules, node))
    if now.status == FINAL and worker.id in now.members:
        rank = now.members.index(worker.id)
        met = _at(worker, MEMBER, version=number(rules, node), rank=rank, world=len(now.members))
        return replace(met, address=now.address)
    if is_foreign(rules, now):
        return _at(worker, "foreign", seen=view, version=number(rules, node))
    pc = "confirm" if now.status == FROZEN and worker.id in now.members else "wait"
    return _at(worker, pc, seen=view, version=number(rules, node))


def _lead(rules: Rules, worker: Worker, view: View) -> Worker:
    """Decide by all that is there now, as the leader of a version in the making."""
    found = document(rules, view)
    if is_closed(rules, view) or found is None or found[1].leader != worker.id or found[1].status == FINAL:
        return _dispatch(rules, worker, within(view, run(rules)))
    node, now = found
    pc = "gather"
    if now.status == JOINABLE and 1 + len(others(rules, view, worker.id)) >= rules.max_workers:
        pc = "freeze"
    elif now.status == FROZEN and lost(rules, view, now):
        pc = "thaw"
    elif now.status == FROZEN and not unconfirmed(rules, view, now, node.modified):
        pc = "finalise"
    return _at(worker, pc, seen=view, version=number(rules, node))


# --- one function per reply -------------------------------------------------------------------------------------


def _grant(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return _at(replace(worker, lease=worker.id), "join")


def _join(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    assert isinstance(reply, Done)
    return _dispatch(rules, worker, reply.view)


def _wait(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    if isinstance(reply, Compacted):
        return replace(worker, seen=None)
    assert isinstance(reply, Done)
    return (_lead if worker.pc in ("gather", "look") else _dispatch)(rules, worker, reply.view)


def _confirm(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc="wait")


def _written(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Whether it was carried out or refused, by itself or by its own repetition: what is there now tells."""
    return replace(worker, pc="look")


def _left(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc=worker.then, then="", lease=None)


def _close_read(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """A run is closed once, but for a failure. A member has no say in a job that goes on without it."""
    assert isinstance(reply, Done)
    closed, found = mark(rules, reply.view), document(rules, reply.view)
    if closed is not None and (worker.outcome != FAILED or closed.outcome == FAILED):
        return replace(_leave(worker, "closed"), outcome=closed.outcome)
    if worker.outcome and found and found[1].status == FINAL and number(rules, found[0]) != worker.version:
        return _leave(worker, "overruled")
    return replace(worker, pc="close_grant", seen=found[:1] if found else ())


def _close_grant(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    return replace(worker, pc="close")


def _close(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    assert isinstance(reply, Done)
    if reply.held:
        return replace(_leave(worker, "closed"), outcome=worker.outcome)
    return replace(worker, pc="close_read", seen=None)


# --- the table --------------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """One line of the worker's table: its action's name, its next request, what it does with the reply, and why."""

    action: str
    want: Callable[[Rules, Worker], Request]
    react: Callable[[Rules, Worker, Reply], Worker]
    about: str


TABLE: dict[str, Row] = {
    "grant": Row("Grant", lambda r, w: Grant(w.id, r.keep_alive_ttl), _grant, "getting a lease"),
    "join": Row("Join", wants.join, _join, "asking to take part"),
    "wait": Row("Wait", lambda r, w: Await(run(r), w.seen), _wait, "waiting for the leader"),
    "foreign": Row("AwaitOthers", lambda r, w: Await(run(r), w.seen), _wait, "waiting whether the leader is alive"),
    "confirm": Row("Confirm", wants.confirm, _confirm, "confirming"),
    "gather": Row("Gather", lambda r, w: Await(everything(r), w.seen), _wait, "waiting for workers"),
    "look": Row("Look", lambda r, w: Await(everything(r), w.seen), _wait, "looking what has become of it"),
    "freeze": Row("Freeze", wants.freeze, _written, "naming the members"),
    "thaw": Row("Thaw", wants.thaw, _written, "looking for another member"),
    "finalise": Row("Finalise", wants.finalise, _written, "telling the members that all have confirmed"),
    "leave": Row("Leave", wants.leave, _left, "giving up the lease"),
    "close_read": Row("CloseRead", lambda r, w: Await(run(r)), _close_read, "looking at the version to close it"),
    "close_grant": Row(
        "CloseGrant", lambda r, w: Grant(closing_lease(w), r.closed_ttl), _close_grant, "closing the run"
    ),
    "close": Row("Close", wants.close, _close, "closing the run"),
}
"""The worker's table: state of the machine -> request, reaction, description."""


def want(rules: Rules, worker: Worker) -> Request:
    """The next request. The worker must not have ended."""
    return TABLE[worker.pc].want(rules, worker)


def step(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """The worker after the reply to ``want``."""
    if isinstance(reply, NoLease):
        return replace(worker, pc="close_grant") if worker.pc == "close" else Worker(worker.id, address=worker.address)
    return TABLE[worker.pc].react(rules, worker, reply)


# --- events -----------------------------------------------------------------------------------------------------


def fresh(new_id: str) -> Worker:
    """A worker that has done nothing yet."""
    return Worker(new_id)


def addressed(worker: Worker, address: str) -> Worker:
    """The leader has an address ("host:port") for the workers' store; to be said before it finalises."""
    return replace(worker, address=address)


def owns_last_call(rules: Rules, worker: Worker) -> bool:
    """The leader waits out the last call once min workers are in."""
    if worker.pc != "gather" or worker.seen is None or is_closed(rules, worker.seen):
        return False
    _, now = seen_document(rules, worker)
    return now.status == JOINABLE and 1 + len(others(rules, worker.seen, worker.id)) >= rules.min_workers


def last_call_over(worker: Worker) -> Worker:
    """The last call's time is up (only for its owner)."""
    return replace(worker, pc="freeze")


def awaits_others(worker: Worker) -> bool:
    """A leader with other bounds is in the way; it may be dead until its lease has outlived a TTL."""
    return worker.pc == "foreign"


def others_stay(rules: Rules, worker: Worker) -> Worker:
    """It is alive (only for who waits for that)."""
    return replace(_leave(worker, "mismatch"), seen=worker.seen, version=worker.version)


def lease_lost(rules: Rules, worker: Worker) -> Worker:
    """Etcd says that the lease is gone: start over. A member is told by its ``standing``."""
    if worker.pc in (*ENDED, *BETWEEN):
        return worker
    return Worker(worker.id, address=worker.address)


def deadline(rules: Rules, worker: Worker) -> Worker:
    """The time for the whole rendezvous is up: leave no trace, then give up (at once if that takes too long, too)."""
    return _leave(replace(worker, lease=None) if worker.pc == "leave" else worker, "timed_out")


def reenter(rules: Rules, worker: Worker, new_id: str) -> Worker:
    """A member starts over (its agent called next_rendezvous again), under a new id."""
    return _leave(replace(worker, id=new_id, address=""), "grant")


def outcomes(rules: Rules, worker: Worker) -> tuple[str, ...]:
    """As what it may end the job when its attempt is over. Only a member decides: who gives up closes nothing."""
    return (SUCCEEDED, FAILED) if worker.pc == MEMBER else ()


def start_closing(worker: Worker, outcome: str = "") -> Worker:
    """With an ``outcome`` a member decides about its job."""
    return _at(worker, "close_read", version=worker.version if outcome else None, outcome=outcome)


def notice(rules: Rules, worker: Worker, view: View) -> Worker:
    """A member has looked at what is below ``run/``. Once it has seen its version closed, nothing calls it back to meet
    again, also when the closed mark has run out."""
    if worker.pc == MEMBER and may_finish(worker, mark(rules, view)):
        return _at(worker, "closed", version=worker.version)
    return worker


def crash(worker: Worker) -> Worker:
    return Worker(worker.id, "crashed")


def reason(rules: Rules, worker: Worker) -> str:
    """What the worker waits for, for logs, errors and status pages."""
    found = None if worker.seen is None else document(rules, worker.seen)
    if worker.pc in ("foreign", "mismatch") and found:
        return (
            f"version {worker.version} is for {found[1].min} to {found[1].max} workers, this one asks for "
            f"{rules.min_workers} to {rules.max_workers}"
        )
    if worker.pc in ENDED:
        return worker.pc
    about = TABLE[worker.pc].about
    if found is None or worker.seen is None or worker.pc not in ("gather", "wait"):
        return about
    node, now = found
    if now.status == FINAL:
        return f"waiting until the {len(now.members)} members of version {node.created} let this worker in"
    if worker.pc == "wait":
        return f"{about} {now.leader}: version {node.created} is {now.status}"
    if now.status == FROZEN:
        late = unconfirmed(rules, worker.seen, now, node.modified)
        return f"waiting for {', '.join(late[:3])}{' and others' * (len(late) > 3)} to confirm"
    count = 1 + len(others(rules, worker.seen, worker.id))
    return f"{about}: {count} of {rules.min_workers} to {rules.max_workers} are in"
