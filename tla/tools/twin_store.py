"""Translates manifest entries of the module Store for the model, and the model's states into TLA+ values."""

from __future__ import annotations

from dataclasses import asdict, fields
from typing import Any

from rallypoint.model.store.calls import Call
from rallypoint.model.store.operation import Client, Entry, Rules
from rallypoint.model.store.system import Budget, Config, State
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools import values as tla
from rallypoint.tla.tools.constants import Constants
from rallypoint.tla.tools.values import Value, canonical

MODULE = "Store"
"""The module whose twin is ``rallypoint.model.store.system``."""
CONSTANTS = Constants(Config, Rules, Budget)


def model_config(config: manifest.Config) -> Config:
    """Return the model's configuration with the constants of a manifest entry of module Store."""
    constants = config.constants
    switches = {field.name: field.name in constants["Rules"] for field in fields(Rules) if field.default is True}
    rules = CONSTANTS.build(Rules, constants, **switches)
    return CONSTANTS.build(Config, constants, rules=rules, budget=CONSTANTS.build(Budget, constants))


def _value(value: bytes | None) -> int:
    return -1 if value is None else int(value or b"0")


def _entry(entry: Entry) -> dict[str, Any]:
    return {**entry._asdict(), "value": _value(entry.value)}


def _call(call: Call) -> dict[str, Any]:
    return {"name": call.name, "argument": _value(call.argument), "expected": _value(call.expected)}


def _client(client: Client) -> Value:
    translated = {
        "call": _call(client.call),
        "old": _entry(client.old),
        "new": _value(client.new),
        "token": -1 if client.token is None else client.token,
        "result": int(client.result) if isinstance(client.result, bool) else _value(client.result),
    }
    return canonical(client._asdict() | translated)


def tla_state(config: Config, state: State) -> tla.State:
    """Return a model state as TLC prints it, in canonical values."""
    etcd = state.store
    record = {
        "key": _entry(etcd.key),
        "changes": [{**it._asdict(), "value": _value(it.value), "found": _value(it.found)} for it in etcd.changes],
        "fences": dict(enumerate(etcd.fences)),
        "began": dict(enumerate(etcd.began)),
        "last": etcd.last,
        "forgotten": etcd.forgotten,
    }
    return tla.State(
        {
            "etcd": canonical(record),
            "c": canonical({slot: _client(client) for slot, client in state.workers}),
            "flying": frozenset(canonical((it.number, it.slot, _client(it.sender))) for it in etcd.flying),
            "abandoned": frozenset(canonical({**_call(call), "number": number}) for number, call in etcd.abandoned),
            "left": canonical(asdict(state.left)),
        }
    )
