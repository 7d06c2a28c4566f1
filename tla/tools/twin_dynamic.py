"""Translates manifest entries of the modules Dynamic* for the model, and the model's states into TLA+ values."""

from __future__ import annotations

from functools import lru_cache

from rallypoint.model.dynamic.document import PYTORCH_SUFFIX, Document
from rallypoint.model.dynamic.rules import Rules
from rallypoint.model.dynamic.store import Round, Store, View
from rallypoint.model.dynamic.system import Budget, Config, State
from rallypoint.model.dynamic.variants import without
from rallypoint.model.dynamic.worker import Worker
from rallypoint.tla.tools import manifest, twin
from rallypoint.tla.tools import values as tla
from rallypoint.tla.tools.constants import Constants
from rallypoint.tla.tools.values import Value, canonical

CONSTANTS = Constants(Config, Rules, Budget, batches="")

UNSEEN = View(Document(round=-1))
"""The view of a node that has not read the state yet."""


def model_config(config: manifest.Config) -> Config:
    """Return the model's configuration with the constants of a manifest entry."""
    constants = config.constants
    rules, budget = CONSTANTS.build(without(*config.without), constants), CONSTANTS.build(Budget, constants)
    return CONSTANTS.build(Config, constants, rules=rules, budget=budget, batches=config.specification == "BatchSpec")


def _id(name: str) -> tuple[int, ...]:
    return tuple(map(int, name.removesuffix(PYTORCH_SUFFIX).split(".")))


def _address(address: str) -> tuple[object, ...]:
    node, _, number = address.partition("@")
    return (_id(node), int(number)) if address else ()


def _document(document: Document) -> dict[str, object]:
    nodes = {name: set(map(_id, getattr(document, name))) for name in ("waiting", "spares", "beating")}
    return {**document._asdict(), **nodes, "participants": {(_id(node), rank) for node, rank in document.participants}}


def _view(view: View | None) -> dict[str, object]:
    document, lost = view or UNSEEN
    return {"document": _document(document), "lost": set(map(_id, lost))}


def _round(one: Round) -> Value:
    ranks = {name: set(getattr(one, name)) for name in ("confirmed", "here", "done")}
    return canonical({**one._asdict(), **ranks, "address": _address(one.address)})


@lru_cache(maxsize=1 << 14)
def _store(store: Store) -> Value:
    rounds, silent = set(map(_round, store.rounds)), set(map(_id, store.silent))
    return canonical({"document": _document(store.document), "rounds": rounds, "silent": silent, "away": store.away})


@lru_cache(maxsize=1 << 14)
def _worker(worker: Worker) -> Value:
    return twin.worker(
        worker,
        id=_id(worker.id),
        seen=_view(worker.seen),
        version=-1 if worker.version is None else worker.version,
        roster=list(map(_id, worker.roster)),
        expected=set(map(_id, worker.expected)),
        address=_address(worker.address),
        then=worker.then,
    )


def tla_state(config: Config, state: State) -> tla.State:
    """Return a model state as TLC prints it, in canonical values."""
    return twin.variables(state, _worker, store=_store(state.store))
