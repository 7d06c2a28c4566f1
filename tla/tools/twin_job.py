"""Translates a manifest entry of the module Job into the model's configuration, and the model's states into TLA+."""

from __future__ import annotations

from dataclasses import asdict
from functools import lru_cache

from rallypoint.model.job.ranks import Offer
from rallypoint.model.job.record import Record
from rallypoint.model.job.system import Assignment, Budget, Config, History, State, Store, Worker
from rallypoint.model.job.variants import without
from rallypoint.tla.tools import manifest, twin
from rallypoint.tla.tools import values as tla
from rallypoint.tla.tools.values import Value, canonical, function


def model_config(config: manifest.Config) -> Config:
    """Return the model's configuration with the constants of a manifest entry."""
    given = config.constants
    rules, budget = without(*config.without)(given["Min"], given["Max"]), twin.budget(Budget, given)
    return Config(rules, given["N"], budget, given["MaxRestarts"], tuple(given["Host"]), tuple(given["Others"]))


def tla_state(config: Config, state: State) -> tla.State:
    """Return a state of the model as TLC prints it."""
    nodes, store = function(dict(enumerate(map(_node, state.workers)))), _store(state.store, config.workers)
    left = canonical(asdict(state.left))
    return tla.State({"store": store, "w": nodes, "left": left, "hist": _history(state.history)})


def _record(record: Record) -> dict[str, object]:
    plain = ("round", "phase", "restarts", "cause", "streak", "replace_suspect", "expected")
    return {
        **{name: getattr(record, name) for name in plain},
        "suspect": int(record.suspect or -1),
        "missing": set(record.missing),
        "full": record.admitted is not None,
        "admitted": set(map(int, record.admitted or ())),
    }


def _assignment(assignment: Assignment) -> dict[str, object]:
    return {**assignment._asdict(), "ranks": assignment.ranks._asdict()}


def _offer(offer: Offer) -> Value:
    last = {"round": offer.known.round, "last_rank": offer.last_rank, "workers_running": offer.workers_running}
    return canonical({"node": int(offer.member.node), **last})


@lru_cache(maxsize=1 << 14)
def _node(node: Worker) -> Value:
    plain = {name: getattr(node, name) for name in ("pc", "workers", "report", "leaving")}
    return canonical({**plain, "given": _assignment(node.given)})


@lru_cache(maxsize=1 << 14)
def _store(store: Store, size: int) -> Value:
    reports, mail = dict(store.reports), dict(store.mail)
    return canonical(
        {
            "record": _record(store.record),
            "members": [int(member.node) for member in store.members],
            "reports": {slot: reports.get(str(slot), "") for slot in range(size)},
            "mail": {slot: _assignment(mail.get(str(slot), Assignment())) for slot in range(size)},
            "collapsed": store.collapsed,
            **{name: set(map(int, getattr(store, name))) for name in ("living", "withdrawn", "intact")},
            **{name: set(map(_offer, getattr(store, name))) for name in ("joining", "group")},
        }
    )


@lru_cache(maxsize=1 << 14)
def _history(history: History) -> Value:
    members, ranks = [int(it.node) for it in history.members], {(int(name), rank) for name, rank in history.ranks}
    return canonical({"record": _record(history.record), "members": members, "ranks": ranks})
