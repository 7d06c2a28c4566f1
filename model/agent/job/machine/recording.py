"""Records the steps of the machine as JSON values, and replays them."""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import is_dataclass
from enum import Enum
from typing import Any

from rallypoint.model.agent.job import assignments, commands, evidence, fencing, node, roster, time_lost
from rallypoint.model.agent.job.events import Began, Stepped
from rallypoint.model.agent.job.machine import actions, events, life, state, updates, values
from rallypoint.model.agent.job.machine.actions import AwaitNews, ReadMembership, Trace, unwrap
from rallypoint.model.agent.job.machine.events import Event
from rallypoint.model.agent.job.machine.state import Ready
from rallypoint.model.agent.job.machine.values import Link

VERSION = 13
"""Raise it when the machine decides otherwise than in the last release, so that a replay of its steps may differ."""

_SCALARS = frozenset({str, int, float, bool, type(None)})
_MODULES = actions, events, updates, state, values, assignments, commands, fencing, node, roster, evidence, time_lost
_CLASSES: dict[str, Any] = {
    name: value
    for module in _MODULES
    for name, value in vars(module).items()
    if isinstance(value, type) and "rallypoint.model." in value.__module__
}


def to_json(value: Any) -> Any:
    """Convert a value to JSON. An instance becomes an object with one key, which is the name of its class."""
    if type(value) in _SCALARS:
        return value
    name = type(value).__name__
    if isinstance(value, tuple):
        items = [item if type(item) in _SCALARS else to_json(item) for item in value]
        return items if type(value) is tuple else {name: items}
    if isinstance(value, Enum):
        return {name: value.name}
    if isinstance(value, frozenset):
        return {name: sorted(value)}
    if is_dataclass(value):
        return {name: [to_json(getattr(value, field)) for field in value.__dataclass_fields__]}
    return value


def from_json(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(map(from_json, value))
    if not isinstance(value, dict):
        return value
    [(name, content)] = value.items()
    if name == "frozenset":
        return frozenset(content)
    return _CLASSES[name][content] if isinstance(content, str) else _CLASSES[name](*from_json(content))


def name_actions(ready: Ready) -> tuple[str, ...]:
    return tuple(type(unwrap(action)).__name__ for action in ready.actions if not isinstance(action, Trace))


def is_idle_poll(last: Ready, ready: Ready) -> bool:
    only_polls = all(isinstance(action, AwaitNews | ReadMembership) for action in ready.actions)
    return only_polls and (last.phase, last.node) == (ready.phase, ready.node)


def describe_step(last: Ready, event: Event, now: float, ready: Ready) -> Stepped:
    link = None if ready.node.link == last.node.link else ready.node.link
    checksum = zlib.crc32(json.dumps(to_json((ready.actions, ready.wake_at))).encode())
    return Stepped(
        now, to_json(event), type(ready.phase).__name__, name_actions(ready), ready.reason, checksum, to_json(link)
    )


def _read_link(recorded: Stepped) -> Link | None:
    """Return the link of a recorded step. A link of version 7 has one more field at its end, which no longer exists."""
    return recorded.link and Link(*from_json(recorded.link["Link"][: len(Link._fields)]))


def _read_setup(began: Began) -> state.Setup:
    """Up to version 11, a setup has one more field before ``started_at``, which no longer exists."""
    fields, place = from_json(began.setup["Setup"]), state.Setup._fields.index("started_at")
    return state.Setup(*fields[:place], *fields[place + (began.version <= 11) :])


class ReplayError(Exception):
    """The machine makes a recorded step differently."""


def replay(began: Began, steps: Iterable[tuple[int, Stepped]]) -> Iterator[tuple[int, Event, Ready]]:
    """Make the steps of these numbered lines again, and yield each. Raises ReplayError."""
    number = 0
    try:
        last = life.begin(_read_setup(began))
        for number, recorded in steps:
            event, link = from_json(recorded.event), _read_link(recorded) or last.node.link
            ready = life.advance(last, event, link, recorded.time)
            expected = describe_step(last, event, recorded.time, ready)
            if expected._replace(reason=recorded.reason, link=recorded.link) != recorded:
                step = f"{expected.phase}, {list(expected.actions)}"
                raise ReplayError(f"line {number}: the node's machine makes another step: {step}")
            if not life.may_follow(last.phase, ready.phase):
                way = f"from {type(last.phase).__name__} to {expected.phase}"
                raise ReplayError(f"line {number}: the table of phases has no way {way}")
            yield number, event, ready
            last = ready
    except (life.UnexpectedEventError, AssertionError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise ReplayError(f"line {number}: the node's machine cannot take this event: {error}") from None
