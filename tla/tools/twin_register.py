"""Translates manifest entries of the module Register for the model, and the model's states into TLA+ values."""

from __future__ import annotations

from dataclasses import asdict, fields

from rallypoint.model.etcd.store import CasIndex
from rallypoint.model.register.operation import KEY, Client, Rules
from rallypoint.model.register.system import Budget, Config, Late, State, given
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools import values as tla
from rallypoint.tla.tools.constants import Constants
from rallypoint.tla.tools.values import Value, canonical

MODULE = "Register"
"""The module whose twin is ``rallypoint.model.register.system``."""
CONSTANTS = Constants(Config, Rules, Budget)


def model_config(config: manifest.Config) -> Config:
    """Return the model's configuration with the constants of a manifest entry of module Register."""
    constants = config.constants
    rules = Rules(**{field.name: field.name in constants["Rules"] for field in fields(Rules)})
    return CONSTANTS.build(Config, constants, rules=rules, budget=CONSTANTS.build(Budget, constants))


def _token(token: int | None) -> int:
    return -1 if token is None else token


def _value(value: str | None) -> tuple[int, ...]:
    if value is None:
        return ()
    slot, call, _ = value.split(".")
    return int(slot), int(call), _token(given(value))


def _client(client: Client) -> Value:
    tokens = {"token": _token(client.token), "given": _token(client.given)}
    return canonical({**asdict(client), **tokens, "value": _value(client.value)})


def _late(late: Late) -> Value:
    swap = isinstance(late.request, CasIndex)
    value = _value(getattr(late.request, "value", None))
    return canonical((late.number, "swap" if swap else "create", value[2], value))


def tla_state(config: Config, state: State) -> tla.State:
    """Return a model state as TLC prints it, in canonical values."""
    node = state.store.keys.get(KEY)
    value, modified = (None, 0) if node is None else (node.value, node.modified)
    return tla.State(
        {
            "store": canonical({"value": _value(value), "modified": modified, "index": state.store.keys.index}),
            "effects": canonical(
                [(effect.modified, _value(effect.value), effect.over) for effect in state.store.effects]
            ),
            "c": canonical({slot: _client(client) for slot, client in state.workers}),
            "flying": frozenset(map(_late, state.store.flying)),
            "left": canonical(asdict(state.left)),
        }
    )
