"""The requests that our node sends to etcd. ``worker.TABLE`` says in which state it sends each of them.

Every change to the document is a compare-and-swap against the text that the node has read last.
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
    holding,
    is_leader,
    keep_alive_key,
    owned_keys,
    owner_name,
    seen_document,
    seen_text,
    setup_text,
    waiter_key,
    watched_keys,
)
from rallypoint.model.etcd.rules import Rules, active_version_key, version_counter_key, version_directory
from rallypoint.model.etcd.store import Await, Cad, Cas, Create, Crowd, Delete, Get, List, Put, Request


def swap_document(rules: Rules, worker: Worker, document: Document, ttl: float | None = None) -> Request:
    """Replace the document that the node has read last, unless it has changed since."""
    return Cas(active_version_key(rules), prev=seen_text(worker), value=docs.render(document), ttl=ttl)


def get(rules: Rules, worker: Worker) -> Request:
    """Read the document."""
    return Get(active_version_key(rules))


def await_document(rules: Rules, worker: Worker) -> Request:
    """Wait until the document changes or disappears."""
    return Await(active_version_key(rules), seen_text(worker))


# --- opening a round ----------------------------------------------------------------------------------------------


def create(rules: Rules, worker: Worker) -> Request:
    """Reserve the right to open the next round. Of all nodes that try, only one succeeds."""
    return Create(active_version_key(rules), setup_text(holding(worker, worker.serial)), rules.setup_ttl)


def read_counter(rules: Rules, worker: Worker) -> Request:
    """Read the number of the last round."""
    return Get(version_counter_key(rules))


def create_counter(rules: Rules, worker: Worker) -> Request:
    """Create the missing version counter, with the start value that the node has noted as its ``version``."""
    return Create(version_counter_key(rules), str(worker.version))


def bump(rules: Rules, worker: Worker) -> Request:
    """Claim the number of the new round, by raising the version counter to it."""
    assert worker.version is not None
    return Cas(version_counter_key(rules), prev=seen_text(worker), value=str(worker.version))


# TLA+: Opened
def _first_document(rules: Rules, worker: Worker) -> Document:
    """Return the document of a new round. Its creator has joined already, and is therefore its leader."""
    assert worker.version is not None
    return docs.join(docs.publish(worker.version, bounds(rules)), worker.id, rules.max_workers)


def publish(rules: Rules, worker: Worker) -> Request:
    """Replace the node's reservation by the document of the new round."""
    document = _first_document(rules, worker)
    ttl = document_ttl(rules, document)
    return Cas(active_version_key(rules), prev=setup_text(worker), value=docs.render(document), ttl=ttl)


# --- joining and confirming ---------------------------------------------------------------------------------------


# TLA+: Registration
def register(rules: Rules, worker: Worker) -> Request:
    """Create the node's keep-alive, which also asks the leader to admit the node.

    A plain write that etcd performs after its retry would erase the mark of ``ready``.
    """
    return Create(keep_alive_key(rules, worker), worker.id, rules.keep_alive_ttl)


# TLA+: Joined
def join(rules: Rules, worker: Worker) -> Request:
    """Give the next ranks to the nodes that this leader admits. In a round without a leader, a node admits itself."""
    document = seen_document(worker)
    for name in worker.guests or (owner_name(worker),):
        document = docs.join(document, name, rules.max_workers)
    return swap_document(rules, worker, document, document_ttl(rules, document))


def freeze(rules: Rules, worker: Worker) -> Request:
    """End the last call, so that no further node can join."""
    return swap_document(rules, worker, docs.freeze(seen_document(worker)), rules.frozen_ttl)


def ready(rules: Rules, worker: Worker) -> Request:
    """Tell the leader that this node has seen the round frozen.

    This is a compare-and-swap, because a plain write would recreate a keep-alive that others have already seen expire.
    """
    return Cas(keep_alive_key(rules, worker), prev=worker.id, value=READY, ttl=rules.keep_alive_ttl)


# TLA+: Vouched
def _keys_to_confirm(rules: Rules, worker: Worker) -> tuple[str, ...]:
    """Return the keep-alives that the leader confirms in one write: those of all our nodes, which are all ready."""
    return owned_keys(rules, seen_document(worker))


# TLA+: ConfirmedBy
def _add_confirmations(document: Document, keys: tuple[str, ...]) -> Document:
    return docs.confirm(document, *keys, once=True)


def confirm(rules: Rules, worker: Worker) -> Request:
    """Write the confirmations of our nodes, and the address of rank 0. The last confirmation makes the round final."""
    confirmed = _add_confirmations(seen_document(worker), _keys_to_confirm(rules, worker))
    if worker.address:
        confirmed = replace(confirmed, address=worker.address)
    ttl = None if confirmed.status == FINAL else rules.frozen_ttl
    return swap_document(rules, worker, confirmed, ttl)


def await_change(rules: Rules, worker: Worker) -> Request:
    """Wait until the document changes, a watched keep-alive is gone, or the leader has something to write."""
    document = seen_document(worker)
    return Await(
        active_version_key(rules),
        seen_text(worker),
        alive=watched_keys(rules, worker, document),
        crowd=_awaited_peers(rules, worker, document),
    )


# TLA+: Gathered
def _awaited_peers(rules: Rules, worker: Worker, document: Document) -> Crowd | None:
    """Return the keep-alives that a leader waits for: one of a new node, or "ready" in those of all our other nodes."""
    if not is_leader(worker, document):
        return None
    prefix = f"{version_directory(rules, document.version)}/alive_"
    admitted = len(document.owners or ())
    if document.status == JOINABLE:
        vacancies = rules.max_workers - docs.size(document)
        return Crowd(prefix, least=admitted + 1, most=admitted + vacancies)
    if document.status == FROZEN and not has_confirmed(rules, worker, document):
        followers = admitted - 1
        return Crowd(prefix, least=followers, most=followers, value=READY)
    return None


def publish_address(rules: Rules, worker: Worker) -> Request:
    """Publish the address of rank 0. The model needs only the fact that it is there, so the value is empty."""
    return Put(address_key(rules, worker), "")


# TLA+: Addressed
def await_address(rules: Rules, worker: Worker) -> Request:
    """Wait for the address of rank 0, but also watch the round, because rank 0 may be lost before it publishes one."""
    watched = () if worker.seen is None else watched_keys(rules, worker, seen_document(worker))
    return Await(active_version_key(rules), worker.seen, alive=watched, until=address_key(rules, worker))


# --- waiting behind a final round ---------------------------------------------------------------------------------


def list_keys(rules: Rules, worker: Worker) -> Request:
    """List the keys of the round, to see whose keep-alives are still there."""
    return List(version_directory(rules, worker.version))


def queue(rules: Rules, worker: Worker) -> Request:
    """Write the key that shows the members that this waiting node is alive."""
    return Put(waiter_key(rules, worker), worker.id, rules.keep_alive_ttl)


def announce(rules: Rules, worker: Worker) -> Request:
    """Add the node to the waiting nodes in the document, so that the members admit it to their next round."""
    return swap_document(rules, worker, docs.announce(seen_document(worker), worker.id))


def destroy(rules: Rules, worker: Worker) -> Request:
    """Delete the document of a round that has lost a node, unless the document has changed since it was read."""
    return Cad(active_version_key(rules), prev=seen_text(worker))


# --- leaving and closing ------------------------------------------------------------------------------------------


def delete(rules: Rules, worker: Worker) -> Request:
    """Delete the key that the node has kept alive."""
    assert worker.lease is not None
    return Delete(worker.lease)


def close(rules: Rules, worker: Worker) -> Request:
    """Mark the document as closed, with the job's outcome."""
    return swap_document(rules, worker, docs.close(seen_document(worker), worker.outcome), closed_ttl(rules))


def close_empty(rules: Rules, worker: Worker) -> Request:
    """Close a run that has no document, by creating a closed one."""
    return Create(active_version_key(rules), docs.render(docs.close(None, worker.outcome)), closed_ttl(rules))


def closed_ttl(rules: Rules) -> float | None:
    """Return the TTL of a closed document. It expires so that the run id can be used again."""
    return rules.closed_ttl
