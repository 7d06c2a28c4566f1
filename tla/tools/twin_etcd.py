"""Translates manifest entries of the module Rendezvous for the model, and the model's states into TLA+ values."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import system
from rallypoint.model.etcd import worker as machine
from rallypoint.model.etcd.document import Document
from rallypoint.model.etcd.participant import READY
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import Request, Store
from rallypoint.model.etcd.system import Budget
from rallypoint.model.etcd.table import parse_optional
from rallypoint.model.etcd.variants import VARIANTS
from rallypoint.model.etcd.worker import Worker
from rallypoint.tla.tools import manifest, twin
from rallypoint.tla.tools.constants import Constants
from rallypoint.tla.tools.values import State, Value, canonical

MODULE = "Rendezvous"
MODULES = (MODULE, "RendezvousPyTorch", "RendezvousVariants")
"""The modules whose twin is ``rallypoint.model.etcd.system``."""
CONSTANTS = Constants(system.Config, Rules, Budget, reread="")


def model_config(config: manifest.Config) -> system.Config:
    """Return the model's configuration with the constants of a manifest entry of module Rendezvous."""
    constants = config.constants
    on = {name: name in constants["Rules"] for name in (*machine.HARDENING, "reread")}
    rules, budget = CONSTANTS.build(Rules, constants, **on), CONSTANTS.build(Budget, constants)
    return CONSTANTS.build(system.Config, constants, rules=rules, budget=budget)


def replaced(rules: Rules, *, mixed: bool = False) -> Mapping[str, str]:
    """Return the replacements from RendezvousVariants for these rules. With ``mixed``, nodes of PyTorch take part."""
    names = ["reread"] if rules.reread else [name for name in VARIANTS if not getattr(rules, name)]
    return manifest.replacements("manifest.toml", *["pytorch"] * (mixed or rules.reread), *names)


def _id(text: str) -> tuple[int, int]:
    slot, incarnation = text.split(".")
    return int(slot), int(incarnation)


def _key(key: str) -> tuple[str, int, int | tuple[int, int]]:
    _, directory, name = key.split("/")
    kind, owner = name.split("_")
    return kind, int(directory.removeprefix("v_")), int(owner) if kind == "rank" else _id(owner)


def _address(address: str | None) -> tuple[int, ...]:
    return _id(address.partition(":")[0]) if address else ()


def _document(document: Document | None) -> dict[str, object]:
    status = "absent" if document is None else document.status
    document = document or Document(docs.SETUP)  # Its other fields are empty.
    owners = dict(document.owners or ())
    return {
        "status": status,
        "version": document.version or 0,
        "size": docs.size(document),
        "bounds": list(document.bounds or ()),
        "owners": [_id(owners[rank]) if rank in owners else () for rank in document.participants or ()],
        "frozen": document.keep_alives is not None,
        "keeps": [_key(key) for key in document.keep_alives or ()],
        "waiting": -1 if document.num_workers_waiting is None else document.num_workers_waiting,
        "creator": [] if document.creator is None else _id(document.creator),
        "serial": document.serial or 0,
        "address": _address(document.address),
        "waiters": [_id(waiter) for waiter in document.waiters or ()],
        "outcome": document.outcome or "",
    }


def _seen(worker: Worker) -> dict[str, object]:
    """Return the document that the node remembers, or the version counter if it is about to increment that."""
    if worker.pc == "bump":
        return {**_document(None), "version": int(worker.seen or 0)}
    return _document(None if worker.seen is None else docs.parse(worker.seen))


@lru_cache(maxsize=1 << 14)
def _worker(worker: Worker) -> Value:
    lease = [] if worker.lease is None else _key(worker.lease)
    guests = [_id(guest) for guest in worker.guests]
    own = {"mixed": worker.mixed, "serial": worker.serial, "reserved": worker.reserved}
    names = {"id": _id(worker.id), "lease": lease, "guests": guests, "address": _address(worker.address)}
    return twin.worker(worker, seen=_seen(worker), **names, **own)


def _write(rules: Rules, request: Request) -> Value:
    """Return a write that is in flight."""
    prev, new = getattr(request, "prev", None), getattr(request, "value", None)
    version, _, name = request.key.removeprefix("/v_").partition("/")
    used: dict[str, object]
    if request.key == machine.active_version_key(rules):
        used = {"on": "doc", "prev": _document(parse_optional(prev)), "new": _document(parse_optional(new))}
    elif request.key == machine.version_counter_key(rules):
        used = {"on": "count", "m": int(prev or 0), "n": int(new or 0)}
    elif name in ("", "address"):
        used = {"on": name or "dir", "n": int(version)}
    else:
        used = {"on": "key", "key": _key(request.key)}
    unused = {"prev": _document(None), "new": _document(None), "m": 0, "n": 0, "key": ()}
    has_ttl = getattr(request, "ttl", None) is not None
    return canonical({"op": type(request).__name__.lower(), "ttl": has_ttl, **unused, **used})


@lru_cache(maxsize=1 << 14)
def _store(rules: Rules, store: Store) -> Value:
    active, count = store.get(machine.active_version_key(rules)), store.value(machine.version_counter_key(rules))
    names = [
        key
        for key, _ in store.nodes
        if key not in (machine.active_version_key(rules), machine.version_counter_key(rules))
    ]
    return canonical(
        {
            "doc": _document(system.document(rules, store)),
            "ttl": active is not None and active.ttl,
            "count": -1 if count is None else int(count),
            "floor": store.index,
            "late": {_write(rules, request) for request in store.late},
            "dirs": {int(name.removeprefix("/v_")) for name in names if name.count("/") == 1},
            "keys": {_key(name) for name in names if name.count("/") == 2 and "_" in name.rpartition("/")[2]},
            "ready": {_key(key) for key, node in store.nodes if node.value == READY},
            "addresses": {int(name.split("/")[1].removeprefix("v_")) for name in names if name.endswith("/address")},
        }
    )


def tla_state(config: system.Config, state: system.State) -> State:
    """Return a model state as TLC prints it, in canonical values."""
    return twin.variables(state, _worker, store=_store(config.rules, state.store))
