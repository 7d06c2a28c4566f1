"""Checks from outside whether the keys of a run on etcd v2 could be a state of the model, for ``rallypoint status``.

Every rule here holds in all reachable states, also in rounds with PyTorch's nodes; a test checks that with the
explorer. So a violation means that another program has written the keys, that a defect of PyTorch's handler has struck,
or that keys were lost.
"""

from __future__ import annotations

from collections.abc import Iterator

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import worker as machine
from rallypoint.model.etcd.document import CLOSED, FINAL, FROZEN, JOINABLE, SETUP, Document
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import Store
from rallypoint.model.text import is_number


def doubts(rules: Rules, store: Store) -> tuple[str, ...]:
    """Return the reasons why the model cannot be in this state. There are none if it can, as far as the keys show.

    ``rules`` must have the run's root, minimum and maximum.
    """
    text = store.value(machine.active_version_key(rules))
    node = store.get(machine.active_version_key(rules))
    if node is not None and node.is_dir:
        return ("a directory is in the document's place",)
    try:
        document = None if text is None else docs.parse(text)
    except BrokenDocumentError as error:
        return (str(error),)
    found = list(_check_leases(rules, store))
    if document is not None:
        found += _check_round_number(rules, store, document)
        found += _check_document_ttl(rules, document, expires=node is not None and node.ttl)
        found += check_participants(rules, document)
    return tuple(found)


def _check_leases(rules: Rules, store: Store) -> Iterator[str]:
    """Every keep-alive must have a TTL."""
    for key, node in store.nodes:
        name = key.rpartition("/")[2]
        if name.startswith(("alive_", "waiter_", "rank_")) and not node.ttl and not node.is_dir:
            yield f"the lease {name} has no TTL: it never runs out"


def _check_round_number(rules: Rules, store: Store, document: Document) -> Iterator[str]:
    """The version counter must have reached the round's number, and the round must have a directory."""
    if document.version is None:
        return
    count = store.value(machine.version_counter_key(rules))
    if count is None or not is_number(count):
        yield f"version {document.version}, and the version counter is {'missing' if count is None else repr(count)}"
    elif int(count) < document.version:
        yield f"version {document.version} is above the version counter, {count}: the number may come back"
    if store.get(machine.version_directory(rules, document.version)) is None:
        yield f"the directory of version {document.version} is missing"


def _check_document_ttl(rules: Rules, document: Document, *, expires: bool) -> Iterator[str]:
    """The document must have a TTL exactly while the round depends on particular nodes."""
    has_minimum = docs.size(document) >= rules.min_workers
    if document.status in (SETUP, FROZEN) and not expires:
        yield f"{document.status} without a TTL: it stays if its nodes are lost"
    if document.status == FINAL and expires:
        yield "final with a TTL: it runs out under its members"
    if document.status == JOINABLE and expires != has_minimum:
        fault = "without" if has_minimum else "with"
        yield f"joinable {fault} a TTL, {docs.size(document)} of {rules.min_workers} are in"


def check_participants(rules: Rules, document: Document) -> Iterator[str]:
    """The participants, their confirmations and the waiting nodes must fit the status and each other."""
    size = docs.size(document)
    confirmed = document.keep_alives or ()
    if document.status in (FROZEN, FINAL) and not rules.min_workers <= size <= rules.max_workers:
        yield f"{size} nodes, and not {rules.min_workers} to {rules.max_workers} (WorldBounds)"
    if document.status == JOINABLE and size >= rules.max_workers:
        yield f"joinable although all {rules.max_workers} are in"
    if document.status == JOINABLE and document.keep_alives:
        yield "joinable, and somebody has confirmed"
    if document.status == FROZEN and docs.is_fully_confirmed(document):
        yield "frozen although everybody has confirmed"
    if document.status == FINAL and (not docs.is_fully_confirmed(document) or len(confirmed) != size):
        yield f"final although {len(set(confirmed))} of {size} have confirmed (FinalAllConfirmed, L-K)"
    directory = machine.version_directory(rules, document.version) + "/"
    if foreign_keys := [key for key in confirmed if not key.startswith(directory)]:
        yield f"a keep-alive of another version is listed: {foreign_keys[0]}"
    owners = document.owners or ()
    if len({owner for _, owner in owners}) < len(owners):
        yield "one node owns two slots (OneSlotEach, L-J)"
    if any(rank >= size for rank, _ in owners):
        yield "a slot has an owner, and is not taken"
    if document.status not in (FINAL, CLOSED) and (document.waiters or document.num_workers_waiting):
        yield f"{document.status}, and somebody waits to be let in"
    listed = len(document.waiters or ())
    counted = document.num_workers_waiting or 0
    if listed > counted:
        yield f"{listed} waiting nodes are listed, {counted} are counted"
