"""The requests of a participant that depend on what it has seen.

May live here: one function for each such request. Must not live here: when it is made (``worker.TABLE``).
"""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.document import FINAL, FROZEN, JOINABLE, Document
from rallypoint.model.etcd.participant import (
    READY,
    Worker,
    address_key,
    bounds,
    document_ttl,
    has_confirmed,
    is_leader,
    keep_alive_key,
    owned_keys,
    owner_name,
    seen_text,
    setup_text,
    watched_keys,
)
from rallypoint.model.etcd.rules import Rules, active_version_key, version_counter_key, version_directory
from rallypoint.model.etcd.store import Await, Cas, Create, Crowd, Delete, Get, Request


def get(rules: Rules, worker: Worker) -> Request:
    return Get(active_version_key(rules))


def bump(rules: Rules, worker: Worker) -> Request:
    assert worker.version is not None
    return Cas(version_counter_key(rules), seen_text(worker), str(worker.version))


def _first_document(rules: Rules, worker: Worker) -> Document:
    """Its creator is in a version from the start, and so leads it."""
    assert worker.version is not None
    return docs.join(docs.publish(worker.version, bounds(rules)), worker.id, rules.max_workers)


def publish(rules: Rules, worker: Worker) -> Request:
    document = _first_document(rules, worker)
    return Cas(active_version_key(rules), setup_text(worker), docs.render(document), document_ttl(rules, document))


def join(rules: Rules, worker: Worker) -> Request:
    document = docs.parse(seen_text(worker))
    for guest in worker.guests or (owner_name(worker),):
        document = docs.join(document, guest, rules.max_workers)
    return Cas(active_version_key(rules), seen_text(worker), docs.render(document), document_ttl(rules, document))


def freeze(rules: Rules, worker: Worker) -> Request:
    text = docs.render(docs.freeze(docs.parse(seen_text(worker))))
    return Cas(active_version_key(rules), seen_text(worker), text, rules.frozen_ttl)


def ready(rules: Rules, worker: Worker) -> Request:
    """Not a plain write: that would bring back a keep-alive that others have seen gone."""
    return Cas(keep_alive_key(rules, worker), worker.id, READY, rules.keep_alive_ttl)


def _keys_to_confirm(rules: Rules, worker: Worker) -> tuple[str, ...]:
    """The leader confirms for all that have said "ready" to it."""
    return owned_keys(rules, docs.parse(seen_text(worker)))


def _add_confirmations(document: Document, keys: tuple[str, ...]) -> Document:
    return docs.confirm(document, *keys, once=True)


def confirm(rules: Rules, worker: Worker) -> Request:
    confirmed = _add_confirmations(docs.parse(seen_text(worker)), _keys_to_confirm(rules, worker))
    if worker.address:
        confirmed = replace(confirmed, address=worker.address)
    ttl = None if confirmed.status == FINAL else rules.frozen_ttl
    return Cas(active_version_key(rules), seen_text(worker), docs.render(confirmed), ttl)


def announce(rules: Rules, worker: Worker) -> Request:
    return Cas(
        active_version_key(rules),
        seen_text(worker),
        docs.render(docs.announce(docs.parse(seen_text(worker)), worker.id)),
    )


def await_change(rules: Rules, worker: Worker) -> Request:
    document = docs.parse(seen_text(worker))
    watched = watched_keys(rules, worker, document)
    return Await(active_version_key(rules), seen_text(worker), watched, crowd=_awaited_peers(rules, worker, document))


def _awaited_peers(rules: Rules, worker: Worker, document: Document) -> Crowd | None:
    """Whom the leader waits for: somebody who asks to be let in, or all others to confirm."""
    if not is_leader(worker, document):
        return None
    prefix, owned = f"{version_directory(rules, document.version)}/alive_", len(document.owners or ())
    if document.status == JOINABLE:
        return Crowd(prefix, owned + 1, owned + rules.max_workers - docs.size(document))
    if document.status == FROZEN and not has_confirmed(rules, worker, document):
        return Crowd(prefix, owned - 1, owned - 1, READY)
    return None


def await_address(rules: Rules, worker: Worker) -> Request:
    watched = () if worker.seen is None else watched_keys(rules, worker, docs.parse(worker.seen))
    return Await(active_version_key(rules), worker.seen, watched, address_key(rules, worker))


def delete(rules: Rules, worker: Worker) -> Request:
    assert worker.lease is not None
    return Delete(worker.lease)


def close(rules: Rules, worker: Worker) -> Request:
    text = docs.render(docs.close(docs.parse(seen_text(worker)), worker.outcome))
    return Cas(active_version_key(rules), seen_text(worker), text, closed_ttl(rules))


def close_empty(rules: Rules, worker: Worker) -> Request:
    return Create(active_version_key(rules), docs.render(docs.close(None, worker.outcome)), closed_ttl(rules))


def closed_ttl(rules: Rules) -> float | None:
    """The mark runs out, so that the run's id can be used again."""
    return rules.closed_ttl
