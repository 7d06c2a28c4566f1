"""The requests that a node sends to etcd. ``worker.TABLE`` says in which state it sends each of them.

A transaction compares what its author has read. So one that is delayed or repeated cannot undo a later write.
"""

from __future__ import annotations

from rallypoint.model.core.run import FAILED
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3.document import Document
from rallypoint.model.etcd3.participant import (
    Worker,
    bounds_text,
    candidates,
    find_document,
    round_number,
    seen_document,
)
from rallypoint.model.etcd3.rules import (
    Rules,
    closed_key,
    confirmed_key,
    root_prefix,
    run_prefix,
    version_key,
    worker_key,
)
from rallypoint.model.etcd3.store import Await, Created, Grant, Modified, Node, Put, Request, Revoke, Txn

CLOSING_LEASE_SUFFIX = "/closed"


# --- parts of transactions ----------------------------------------------------------------------------------------


# TLA+: Vacant
def _no_document(rules: Rules) -> tuple[Created, ...]:
    """Return the condition that no round is open."""
    return (Created(version_key(rules), 0),)


# TLA+: Open
def _not_closed(rules: Rules) -> tuple[Created, ...]:
    """Return the condition that the run is not closed."""
    return (Created(closed_key(rules), 0),)


# TLA+: Unchanged, Rev
def unchanged(node: Node) -> tuple[Modified, ...]:
    """Return the condition that this key has not been written since it was read."""
    return (Modified(node.key, node.modified),)


# TLA+: DocumentLease
def _put_document(rules: Rules, worker: Worker, text: str) -> Put:
    """Write the document under the leader's lease, so that it expires if the leader is lost."""
    return Put(version_key(rules), text, worker.lease)


def rewrite(rules: Rules, worker: Worker, node: Node, after: Document) -> Request:
    """Replace the document that was read as ``node`` by ``after``, unless it has changed or the run is closed."""
    write = _put_document(rules, worker, docs.render(after))
    return Txn(compare=(*unchanged(node), *_not_closed(rules)), then=(write,))


# --- every node ---------------------------------------------------------------------------------------------------


def grant(rules: Rules, worker: Worker) -> Request:
    """Create the node's lease, which bears the node's id."""
    return Grant(worker.id, rules.keep_alive_ttl)


def join(rules: Rules, worker: Worker) -> Request:
    """Register, and open a round if there is none. The reply has the document, so that no read need follow."""
    register = Put(worker_key(rules, worker.id), bounds_text(rules.min_workers, rules.max_workers), worker.lease)
    new_round = docs.open_round(worker.id, rules.min_workers, rules.max_workers)
    return Txn(
        compare=(*_no_document(rules), *_not_closed(rules)),
        then=(register, _put_document(rules, worker, docs.render(new_round))),
        otherwise=(register,),
        read=run_prefix(rules),
    )


def await_run(rules: Rules, worker: Worker) -> Request:
    """Wait until the document or the closed marker changes."""
    return Await(run_prefix(rules), worker.seen)


def confirm(rules: Rules, worker: Worker) -> Request:
    """Confirm the list of members that the node has read. The revision of the document identifies that list."""
    entry = seen_document(rules, worker).entry
    confirmation = Put(confirmed_key(rules, worker.id), str(entry.modified), worker.lease)
    return Txn(compare=unchanged(entry), then=(confirmation,))


def leave(rules: Rules, worker: Worker) -> Request:
    """Revoke the node's lease, which deletes every key that the node has written."""
    assert worker.lease is not None
    return Revoke(worker.lease)


# --- the leader ---------------------------------------------------------------------------------------------------


def await_any_key(rules: Rules, worker: Worker) -> Request:
    """Wait until any key of the run changes, for example because a node has registered or confirmed."""
    return Await(root_prefix(rules), worker.seen)


def freeze(rules: Rules, worker: Worker) -> Request:
    """Propose the earliest candidates as members, as many as fit."""
    entry, document = seen_document(rules, worker)
    members = candidates(rules, worker.seen or (), worker.id)[: rules.max_workers]
    return rewrite(rules, worker, entry, docs.freeze(document, members))


def thaw(rules: Rules, worker: Worker) -> Request:
    """Make the round joinable again, because a proposed member is lost."""
    entry, document = seen_document(rules, worker)
    return rewrite(rules, worker, entry, docs.thaw(document))


def finalise(rules: Rules, worker: Worker) -> Request:
    """Make the round final, and publish the leader's address in the same write."""
    entry, document = seen_document(rules, worker)
    return rewrite(rules, worker, entry, docs.finalise(document, worker.address))


# --- closing the run ----------------------------------------------------------------------------------------------


def read_run(rules: Rules, worker: Worker) -> Request:
    """Read the document and the closed marker, without waiting for a change."""
    return Await(run_prefix(rules))


def closing_lease(worker: Worker) -> str:
    """Return the name of the lease that holds the closed marker."""
    return worker.id + CLOSING_LEASE_SUFFIX


def grant_closing_lease(rules: Rules, worker: Worker) -> Request:
    """Create the lease of the closed marker. Nobody renews it, so the run id is free again after ``closed_ttl``."""
    return Grant(closing_lease(worker), rules.closed_ttl)


# TLA+: MarkingUnseen
def _close_without_reading(rules: Rules, worker: Worker) -> Request:
    """Write an empty marker without any condition, as the nodes of some stored traces do."""
    return Txn(compare=(), then=(Put(closed_key(rules), "", closing_lease(worker)),))


# TLA+: Marking
def close(rules: Rules, worker: Worker) -> Request:
    """Write the closed marker with the job's outcome and the current round, unless the document has changed.

    A failure may replace an earlier marker. Any other outcome is written only if the run is still open.
    """
    if worker.seen is None:
        return _close_without_reading(rules, worker)
    found = find_document(rules, worker.seen)
    version = 0 if found is None else round_number(rules, found.entry)
    same_document = Modified(version_key(rules), 0 if found is None else found.entry.modified)
    marker = Put(closed_key(rules), f"{worker.outcome} {version}", closing_lease(worker))
    if worker.outcome == FAILED:
        return Txn(compare=(same_document,), then=(marker,))
    return Txn(compare=(same_document, Created(closed_key(rules), 0)), then=(marker,))
