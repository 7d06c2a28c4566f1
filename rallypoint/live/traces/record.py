"""What one worker asked its store and what came back: the history that all judges take, and its JSON form.

May live here: what a history consists of. Must not live here: judgement.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from functools import cache
from types import UnionType
from typing import Any, Literal, NamedTuple, TypeAlias, Union, get_args, get_origin, get_type_hints

from rallypoint.impl.core.trace import ASK, LEASE, MEET

__all__ = ["ASK", "LEASE", "MEET"]  # the kinds of a record are those of the traces


class MachinePosition(NamedTuple):
    """Where a machine says that it is."""

    pc: str
    version: int | None = None
    rank: int | None = None


@dataclass(frozen=True, slots=True)
class Record:
    """One request and its reply (None: no reply came). ``index``: as the client's ``last_index`` has it.

    ``number`` counts the records of one worker, ``kind`` says on whose behalf it was. ``after``: where the machine
    is then, None if it was not asked. ``by``: the id of its attempt, "" for the last one that began.
    ``action``: of its machine. ``turn``: among the records with its index, where the record alone does not tell.
    ``overlap``: how many items other threads added to the history while the request was under way.
    """

    number: int
    kind: str
    request: Any
    reply: Any
    index: int
    after: MachinePosition | None = None
    by: str = ""
    action: str = ""
    turn: int = 0
    overlap: int = 0


@dataclass(frozen=True, slots=True)
class Attempt:
    """The machine was started, as ``worker``, before record ``number``."""

    number: int
    worker: Any


@dataclass(frozen=True, slots=True)
class Waited:
    """The machine's wait told it nothing, before record ``number``: it asks again."""

    number: int
    request: Any
    by: str


@dataclass(frozen=True, slots=True)
class Moved:
    """The machine went on from ``before`` without a reply, before record ``number``: time has passed."""

    number: int
    before: str
    after: MachinePosition
    by: str


@dataclass(frozen=True, slots=True)
class Met:
    """next_rendezvous returned, before record ``number``."""

    number: int
    version: int
    rank: int
    world: int
    address: str


@dataclass(frozen=True, slots=True)
class Killed:
    """The process was killed, after record ``number`` - 1."""

    number: int


History: TypeAlias = "list[Attempt | Record | Waited | Moved | Met | Killed]"


def decoded(kind: Any, data: Any) -> Any:
    """The inverse of ``encoded``: a value of that type, or of one of a union. Raises ValueError."""
    types = _types(kind)
    if isinstance(data, dict):
        if (named := types.get(str(data.get("is")))) is not None:
            return built(named, {name: value for name, value in data.items() if name != "is"})
    elif isinstance(data, list):
        if (many := types.get("tuple")) is not None:
            kinds = get_args(many)
            kinds = kinds[:1] * len(data) if kinds[-1] is ... else kinds
            if len(kinds) == len(data):
                return tuple(map(decoded, kinds, data))
    elif type(data).__name__ in types or (isinstance(data, int) and "float" in types):
        return data
    raise ValueError


def built(kind: Any, data: dict[str, Any], later: AbstractSet[str] = frozenset()) -> Any:
    """A value of this class from its fields; those in ``later`` may be missing. Raises ValueError."""
    hints = _hints(kind)
    if data.keys() != hints.keys() and not set(hints) - later <= set(data) <= set(hints):
        raise ValueError(f"missing or unknown fields: {', '.join(sorted(set(hints) - later ^ set(data) - later))}")
    values = {}
    for name, value in data.items():
        try:
            values[name] = decoded(hints[name], value)
        except ValueError as error:
            raise ValueError(str(error) or f"{name} is {value!r:.60}") from error
    return kind(**values)


@cache
def _types(kind: Any) -> dict[str, Any]:
    """Return the members of a union, or the type itself, by name. A ``Literal`` of states counts as ``str``."""
    members = get_args(kind) if get_origin(kind) in (Union, UnionType) else (kind,)
    types = (str if get_origin(member) is Literal else member for member in members)
    return {member.__name__: member for member in types}


@cache
def _hints(kind: Any) -> dict[str, Any]:
    return get_type_hints(kind)
