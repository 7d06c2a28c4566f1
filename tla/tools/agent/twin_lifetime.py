"""Translates between ``Lifetime.tla`` and its model, ``model/agent/lifetime/system.py``."""

from __future__ import annotations

from rallypoint.model.agent.lifetime.system import Budget, Config, State
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools import values as tla
from rallypoint.tla.tools.constants import Constants

CONSTANTS = Constants(
    Config,
    Budget,
    outage_s="Outage",
    stop_s="Stop",
    drift_percent="Drift",
    kill_takes_s="KillTakes",
    excess_s="Excess",
    renews_from_reply="FromReply",
    has_early_word="EarlyWord",
    has_late_stop="LateStop",
    has_early_dismissal="EarlyDismissal",
    workers="",
)


def model_config(config: manifest.Config) -> Config:
    """Return the model's configuration for an entry of the manifest."""
    return CONSTANTS.build(Config, config.constants, budget=CONSTANTS.build(Budget, config.constants))


def tla_state(config: Config, state: State) -> tla.State:
    """Return a state of the model as TLC prints it."""
    world = state.store
    return tla.State(
        {
            "pc": tla.canonical({node.id: node.pc for node in state.workers}),
            "agent": world.agent,
            "stop": world.stop,
            "doubt": world.doubt,
            "written": world.written,
            "read": tla.canonical({node.id: world.read_of(node.id)._asdict() for node in state.workers}),
            "deadline": world.deadline or 0,
            "watched": world.watched,
            "waited": world.waited,
        }
    )
