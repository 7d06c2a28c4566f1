"""The requests of a participant that depend on what it has seen. When each is made is in ``worker.TABLE``."""

from __future__ import annotations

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
    run_prefix,
    version_key,
    worker_key,
)
from rallypoint.model.etcd3.store import (
    Created,
    Modified,
    Node,
    Put,
    Request,
    Revoke,
    Txn,
)
from rallypoint.model.job import FAILED


def join(rules: Rules, worker: Worker) -> Request:
    """Register, and open a version if there is none; with the answer comes all that a follower needs."""
    mine = Put(worker_key(rules, worker.id), bounds_text(rules.min_workers, rules.max_workers), worker.lease)
    text = docs.render(docs.open_round(worker.id, rules.min_workers, rules.max_workers))
    return Txn(
        (*_no_document(rules), *_not_closed(rules)),
        (mine, _put_document(rules, worker, text)),
        (mine,),
        run_prefix(rules),
    )


def _no_document(rules: Rules) -> tuple[Created, ...]:
    return (Created(version_key(rules), 0),)


def _not_closed(rules: Rules) -> tuple[Created, ...]:
    """The run is not closed."""
    return (Created(closed_key(rules), 0),)


def unchanged(node: Node) -> tuple[Modified, ...]:
    """Nobody has written the document since it was seen: a request that arrives late does nothing."""
    return (Modified(node.key, node.modified),)


def _put_document(rules: Rules, worker: Worker, text: str) -> Put:
    """The document goes when its leader does."""
    return Put(version_key(rules), text, worker.lease)


def rewrite(rules: Rules, worker: Worker, node: Node, after: Document) -> Request:
    return Txn((*unchanged(node), *_not_closed(rules)), (_put_document(rules, worker, docs.render(after)),))


def confirm(rules: Rules, worker: Worker) -> Request:
    node, _ = seen_document(rules, worker)
    mine = Put(confirmed_key(rules, worker.id), str(node.modified), worker.lease)
    return Txn(unchanged(node), (mine,))


def freeze(rules: Rules, worker: Worker) -> Request:
    node, now = seen_document(rules, worker)
    members = candidates(rules, worker.seen or (), worker.id)[: rules.max_workers]
    return rewrite(rules, worker, node, docs.freeze(now, members))


def thaw(rules: Rules, worker: Worker) -> Request:
    node, now = seen_document(rules, worker)
    return rewrite(rules, worker, node, docs.thaw(now))


def finalise(rules: Rules, worker: Worker) -> Request:
    node, now = seen_document(rules, worker)
    return rewrite(rules, worker, node, docs.finalise(now, worker.address))


def leave(rules: Rules, worker: Worker) -> Request:
    assert worker.lease is not None
    return Revoke(worker.lease)


CLOSING_LEASE_SUFFIX = "/closed"


def closing_lease(worker: Worker) -> str:
    """The lease of the closed mark: nobody renews it."""
    return worker.id + CLOSING_LEASE_SUFFIX


def _close_without_reading(rules: Rules, worker: Worker) -> Request:
    """Workers of older releases do not look before they close."""
    return Txn((), (Put(closed_key(rules), "", closing_lease(worker)),))


def close(rules: Rules, worker: Worker) -> Request:
    """The mark says which version is closed, and how its job has ended."""
    if worker.seen is None:
        return _close_without_reading(rules, worker)
    found = find_document(rules, worker.seen)
    version, modified = (0, 0) if found is None else (round_number(rules, found[0]), found[0].modified)
    first = () if worker.outcome == FAILED else (Created(closed_key(rules), 0),)
    mark = Put(closed_key(rules), f"{worker.outcome} {version}", closing_lease(worker))
    return Txn((Modified(version_key(rules), modified), *first), (mark,))
