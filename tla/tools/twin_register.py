"""Translates manifest entries of the module Register for the model, and the model's states into TLA+ values."""

from __future__ import annotations

from dataclasses import asdict, fields

from rallypoint.model.etcd.store import CasIndex, Create
from rallypoint.model.register.operation import KEY, Client, Rules
from rallypoint.model.register.system import Budget, Config, Late, State, given, split_mark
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
    value = split_mark(value)[0]
    slot, call, _ = value.split(".")
    return int(slot), int(call), _token(given(value))


def _client(client: Client) -> Value:
    """A value names its call, so TLA+ needs no field for the mark."""
    plain = {name: value for name, value in asdict(client).items() if name != "mark"}
    tokens = {"token": _token(client.token), "given": _token(client.given)}
    return canonical({**plain, **tokens, "value": _value(client.value), "seen": _value(client.seen)})


def _late(late: Late) -> Value:
    request = late.request
    assert isinstance(request, Create | CasIndex)
    over = request.prev_index if isinstance(request, CasIndex) else 0
    text = request.value or ""
    return canonical({"number": late.number, "over": over, "value": _value(text), "marked": bool(split_mark(text)[1])})


def tla_state(config: Config, state: State) -> tla.State:
    """Return a model state as TLC prints it, in canonical values."""
    node = state.store.keys.get(KEY)
    value, modified = (None, 0) if node is None else (node.value, node.modified)
    return tla.State(
        {
            "store": canonical({"value": _value(value), "modified": modified, "index": state.store.keys.index}),
            "effects": canonical(
                [(it.modified, _value(it.value), it.over, bool(it.mark)) for it in state.store.effects]
            ),
            "c": canonical({slot: _client(client) for slot, client in state.workers}),
            "flying": frozenset(map(_late, state.store.flying)),
            "left": canonical(asdict(state.left)),
        }
    )
