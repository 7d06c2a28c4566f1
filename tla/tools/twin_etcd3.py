"""Translates manifest entries of the module Rendezvous3 for the model, and the model's states into TLA+ values."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache, partial
from typing import Any

from rallypoint.model.etcd3 import worker as machine
from rallypoint.model.etcd3.document import Document
from rallypoint.model.etcd3.store import Created, Delete, Grant, Node, Put, Request, Revoke, Store, Txn, View
from rallypoint.model.etcd3.system import Budget, Config, State
from rallypoint.model.etcd3.worker import SWITCHES, Rules, Worker
from rallypoint.tla.tools import manifest, twin
from rallypoint.tla.tools import values as tla
from rallypoint.tla.tools.constants import Constants
from rallypoint.tla.tools.values import Value, canonical

MODULE = "Rendezvous3"
MODULES = (MODULE, "Rendezvous3Variants")
"""The modules whose twin is ``rallypoint.model.etcd3.system``."""
CONSTANTS = Constants(Config, Rules, Budget)

NO_DOCUMENT = {
    "status": "absent",
    "created": 0,
    "modified": 0,
    "leader": (),
    "members": (),
    "address": (),
    "waiting": 0,
}


def model_config(config: manifest.Config) -> Config:
    """Return the model's configuration with the constants of a manifest entry of module Rendezvous3."""
    constants = config.constants
    rules = CONSTANTS.build(Rules, constants, **{name: name in constants["Rules"] for name in SWITCHES})
    return CONSTANTS.build(Config, constants, rules=rules, budget=CONSTANTS.build(Budget, constants))


def replaced(rules: Rules) -> Mapping[str, str]:
    """Return the replacements from Rendezvous3Variants for nodes with these rules."""
    return manifest.replacements("manifest_etcd3.toml", *(name for name in SWITCHES if not getattr(rules, name)))


UNSEEN = {"doc": {**NO_DOCUMENT, "status": "unseen"}, "workers": (), "asked": set(), "confirmed": set()}
"""The view of a node that has not read the keys yet."""
UNTOLD = "untold"
"""The outcome of a run that an empty marker has closed."""


def _id(name: str | None) -> tuple[int, ...]:
    """Translate a node's id or a lease's name into a tuple. The lease of a closed marker gets a third element."""
    if name is None:
        return ()
    slot, incarnation = name.removesuffix(machine.CLOSING_LEASE_SUFFIX).split(".")
    return (int(slot), int(incarnation), *((0,) if name.endswith(machine.CLOSING_LEASE_SUFFIX) else ()))


def _address(address: str) -> tuple[int, ...]:
    return _id(address.partition(":")[0] or None)


def _document(node: Node | None, document: Document | None) -> dict[str, object]:
    if document is None:
        return NO_DOCUMENT
    return {
        "status": document.status,
        "created": node.created if node else 0,
        "modified": node.modified if node else 0,
        "leader": _id(document.leader),
        "members": [_id(name) for name in document.members],
        "address": _address(document.address),
        "waiting": document.waiting,
    }


def _view(rules: Rules, view: View) -> dict[str, object]:
    """Translate etcd's keys into the specification's view: the document, and who registered, asked and confirmed."""
    workers, confirmed = machine.worker_key(rules, ""), machine.confirmed_key(rules, "")
    registered = sorted((node for node in view if node.key.startswith(workers)), key=lambda node: node.created)
    version, document = machine.find_document(rules, view) or (None, None)
    return {
        "doc": _document(version, document),
        "workers": [_id(node.key[len(workers) :]) for node in registered],
        "asked": {_id(node.key[len(workers) :]) for node in registered if version and node.modified > version.created},
        "confirmed": {
            (_id(node.key[len(confirmed) :]), int(node.value)) for node in view if node.key.startswith(confirmed)
        },
    }


@lru_cache(maxsize=1 << 14)
def _worker(rules: Rules, worker: Worker) -> Value:
    seen = UNSEEN if worker.seen is None else _view(rules, worker.seen)
    names = {"id": _id(worker.id), "lease": _id(worker.lease), "address": _address(worker.address)}
    return twin.worker(worker, seen=seen, then=worker.then, **names)


def closed_mark(rules: Rules, view: View) -> tuple[Any, ...]:
    """Return the job's outcome and the version from the closed marker, or () if there is no marker."""
    mark = machine.closed_marker(rules, view)
    if mark is None:
        return ()
    return (mark.outcome, int(mark.version)) if mark.version else (UNTOLD, -1)


@lru_cache(maxsize=1 << 14)
def _request(rules: Rules, request: Request) -> Value:
    """Translate a pending request. The specification identifies it by its first write and the compared revision."""
    named = {"rev": 0, "doc": NO_DOCUMENT, "outcome": UNTOLD}
    if isinstance(request, Grant | Revoke):
        return canonical({**named, "what": type(request).__name__.lower(), "by": _id(request.lease)})
    assert isinstance(request, Txn)
    rev = next((it.revision for it in request.compare if not isinstance(it, Created)), 0)
    first, last = request.then[0], request.then[-1]
    if isinstance(first, Delete):
        return canonical({**named, "what": "drop", "by": (), "rev": rev})
    assert isinstance(last, Put)
    written = machine.find_document(rules, (Node(last.key, last.value, 0, 0),))
    document = _document(None, written[1]) if written else NO_DOCUMENT
    kinds = {machine.version_key(rules): "write", machine.closed_key(rules): "close"}
    what = "join" if len(request.then) > 1 else kinds.get(first.key, "confirm")
    rev = int(first.value) if what == "confirm" else rev
    by = _id(first.lease)[:2]
    outcome = closed_mark(rules, (Node(first.key, first.value, 0, 0),))[:1] or (UNTOLD,)
    return canonical({"what": what, "by": by, "rev": rev, "doc": document, "outcome": outcome[0]})


@lru_cache(maxsize=1 << 14)
def _store(rules: Rules, keys: Store) -> Value:
    closed = keys.get(machine.closed_key(rules))
    store = {
        "rev": keys.revision,
        "closed": (_id(closed.lease), *closed_mark(rules, keys.nodes)) if closed else (),
        "leases": set(map(_id, keys.leases)),
        **_view(rules, keys.nodes),
    }
    return canonical(store)


def tla_state(config: Config, state: State) -> tla.State:
    """Return a model state as TLC prints it, in canonical values."""
    rules = config.rules
    late = frozenset(_request(rules, request) for request in state.store.late)
    return twin.variables(state, partial(_worker, rules), store=_store(rules, state.store.keys), late=late)
