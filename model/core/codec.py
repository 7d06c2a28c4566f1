"""Named tuples as JSON arrays. Reading checks every type, and ignores unknown fields at the end."""

from __future__ import annotations

import json
from functools import cache, lru_cache
from types import UnionType
from typing import Any, TypeVar, cast, get_args, get_origin, get_type_hints

from rallypoint.model.errors import BrokenDocumentError

_T = TypeVar("_T")


def encode(value: tuple[object, ...]) -> bytes:
    """Return the text that ``decode`` reads."""
    return json.dumps(value, separators=(",", ":")).encode()


def decode(kind: type[_T], text: bytes) -> _T:
    """Return the named tuple of this ``kind``. Raises BrokenDocumentError if the text is something else."""
    try:
        return cast(_T, _parse(cast(type, kind), text))
    except (TypeError, ValueError, RecursionError) as error:
        raise BrokenDocumentError(
            f"the store holds an invalid job {kind.__name__.lower()} ({text[:60]!r}): use another --rdzv-id"
        ) from error


@lru_cache(maxsize=16)
def _parse(kind: type, text: bytes) -> Any:
    """A node that waits reads the same text again and again."""
    return _convert(kind, json.loads(text))


@cache
def _field_types(kind: type) -> tuple[Any, ...]:
    return tuple(get_type_hints(kind).values())


def _convert(kind: Any, value: Any) -> Any:
    if type(value) is kind or kind is Any:
        return value
    if kind is float and type(value) is int:
        return float(value)
    if isinstance(kind, UnionType):
        return None if value is None else _convert(get_args(kind)[0], value)
    if isinstance(value, list) and get_origin(kind) is tuple:
        return tuple(_convert(get_args(kind)[0], item) for item in value)
    if isinstance(value, list) and issubclass(kind, tuple):
        return kind(*map(_convert, _field_types(kind), value))
    raise TypeError(f"{type(value).__name__} is not {kind}")
