"""Translates between ``Calls.tla`` and its model, ``model/calls/system.py``."""

from __future__ import annotations

from functools import cache

from rallypoint.model.calls.machine import Calls
from rallypoint.model.calls.system import Budget, Config, Pending, State
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools import values as tla
from rallypoint.tla.tools.constants import Constants
from rallypoint.tla.tools.twin import record_of

CONSTANTS = Constants(Config, Budget, without="")


def model_config(config: manifest.Config) -> Config:
    """Return the model's configuration for an entry of the manifest."""
    budget = CONSTANTS.build(Budget, config.constants)
    return CONSTANTS.build(Config, config.constants, budget=budget, without=", ".join(config.without))


def tla_state(config: Config, state: State) -> tla.State:
    """Return a state of the model as TLC prints it."""
    world = state.store
    return tla.State(
        {
            "m": _machine(world.calls),
            "c": tuple(map(_pending, world.pending)),
            "made": world.made,
            "run": tla.canonical(world.run._asdict()),
            "node": tla.canonical(world.node._asdict()),
            "left": record_of(state.left),
            "hist": tla.canonical(world.past._asdict()),
        }
    )


@cache
def _machine(calls: Calls) -> tla.Value:
    return tla.canonical(
        {
            "turns": tla.canonical([{"kind": turn.kind.value, "id": turn.id} for turn in calls.turns]),
            "interrupted": calls.is_interrupted,
            "epoch": calls.epoch,
            "admitted": calls.admitted or 0,
            "seenClosed": calls.has_seen_closed,
            "joined": {None: "never", False: "no", True: "yes"}[calls.has_joined],
            "hasLeft": calls.has_left,
            "shutDown": calls.is_shut_down,
        }
    )


@cache
def _pending(it: Pending) -> tla.Value:
    return tla.canonical({**it._asdict(), "kind": it.kind.value if it.kind else "none"})
