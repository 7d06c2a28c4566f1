"""Translates a manifest entry of the module Job into the model's configuration, and the model's states into TLA+."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import Record, RollCall
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.state import Assignment, Budget, Coordinator, History, Snapshot, State, Store, Worker
from rallypoint.model.agent.job.system import Config
from rallypoint.model.agent.job.variants import without
from rallypoint.tla.tools import manifest, twin
from rallypoint.tla.tools import values as tla
from rallypoint.tla.tools.constants import Constants
from rallypoint.tla.tools.values import Value, canonical, function

_SETS_OF_NUMBERS = ("living", "intact", "confirmed", "unpublished", "busy_ports", "saving", "listed")
CONSTANTS = Constants(Config, Rules, Budget, min_nodes="Min", max_nodes="Max", node_unit="Unit", ports="PortCount")


def model_config(config: manifest.Config) -> Config:
    """Return the model's configuration with the constants of a manifest entry."""
    rules = CONSTANTS.build(without(*config.without), config.constants)
    return CONSTANTS.build(Config, config.constants, rules=rules, budget=CONSTANTS.build(Budget, config.constants))


def tla_state(config: Config, state: State) -> tla.State:
    """Return a state of the model as TLC prints it."""
    nodes, store = function(dict(enumerate(map(_node, state.workers)))), _store(state.store, config.workers)
    left = twin.record_of(state.left)
    return tla.State({"store": store, "w": nodes, "left": left, "hist": _history(state.history)})


def tla_record(record: Record, slot: Callable[[str], int] = int) -> dict[str, object]:
    """Return a record with the fields that the specification has. ``slot`` gives the number for a node's name."""
    plain = ("round", "phase", "restarts", "cause", "streak", "replace_suspect", "expected", "is_fatal")
    return {
        **{name: getattr(record, name) for name in plain},
        "suspect": slot(record.suspect) if record.suspect else -1,
        "last_suspect": slot(record.last_suspect) if record.last_suspect else -1,
        "probed": -1 if record.probed is None else record.probed,
        "announced": bool(record.signal_time),
        "doubt": bool(record.doubt),
        "missing": set(record.missing),
        "full": record.admitted is not None,
        "admitted": set(map(slot, record.admitted or ())),
    }


@lru_cache(maxsize=1 << 14)
def _assignment(assignment: Assignment) -> Value:
    members = set(map(int, assignment.members))
    return canonical({**assignment._asdict(), "ranks": assignment.ranks._asdict(), "members": members})


@lru_cache(maxsize=1 << 14)
def _offer(offer: Offer) -> Value:
    last = {"round": offer.known.round, "last_rank": offer.last_rank, "workers_running": offer.workers_running}
    return canonical({"node": int(offer.member.node), **last})


@lru_cache(maxsize=1 << 14)
def _coordinator(coordinator: Coordinator) -> Value:
    seen = coordinator.seen or Snapshot(Record(), RollCall((), (), (), (), (), 0), ())

    def slots(*ranks: int) -> set[int]:
        return {int(seen.call.members[rank].node) for rank in ranks}

    fields = {
        "offers": set(map(_offer, coordinator.offers)),
        "withdrawn": set(map(int, coordinator.withdrawn)),
        "has_read": coordinator.seen is not None,
        "record": tla_record(seen.record),
        "finished": slots(*seen.call.finished),
        "absent": slots(*seen.call.missing),
        "stopped": slots(*seen.stopped),
    }
    return canonical(fields)


@lru_cache(maxsize=1 << 14)
def _node(node: Worker) -> Value:
    plain = {name: getattr(node, name) for name in ("pc", "workers", "report", "leaving", "failure", "guarded")}
    return canonical({**plain, "given": _assignment(node.given), "memory": node.memory._asdict()})


@lru_cache(maxsize=1 << 14)
def _store(store: Store, size: int) -> Value:
    reports, failures, mail = dict(store.reports), dict(store.failures), dict(store.mail)
    return canonical(
        {
            "record": tla_record(store.record),
            "members": [int(member.node) for member in store.members],
            "reports": {slot: reports.get(str(slot), "") for slot in range(size)},
            "mail": {slot: _assignment(mail.get(str(slot), Assignment())) for slot in range(size)},
            "failures": {slot: failures.get(str(slot), "") for slot in range(size)},
            "culprit": int(store.culprit or -1),
            "joining": set(map(_offer, store.joining)),
            **{
                name: getattr(store, name)
                for name in ("collapsed", "hangs", "port", "save_overdue", "closed", "launch")
            },
            **{name: [it._asdict() for it in getattr(store, name)] for name in ("rounds", "lost")},
            "copies": {(int(name), round) for name, round in store.copies},
            **{name: set(map(int, getattr(store, name))) for name in _SETS_OF_NUMBERS},
            **{name: _coordinator(getattr(store, name)) for name in ("coordinator", "stalled")},
        }
    )


@lru_cache(maxsize=1 << 14)
def _history(history: History) -> Value:
    members, ranks = [int(it.node) for it in history.members], {(int(name), rank) for name, rank in history.ranks}
    return canonical({"record": tla_record(history.record), "members": members, "ranks": ranks})
