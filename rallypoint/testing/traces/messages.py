"""Reads the requests, replies and states of nodes that ``impl/core/trace.py`` has written as JSON objects."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import is_dataclass
from functools import cache
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from rallypoint.impl.core.trace import recorded_fields
from rallypoint.parsing import check_choice, is_literal, strict_converter, structure, typed_dict


def decoded(kind: Any, data: Any, path: str) -> Any:
    """Return the message that this JSON data encodes. ``kind`` is its class, or a union. Raises ValueError."""
    return structure(data, kind, path, _CONVERTER)


def built(kind: Any, data: dict[str, Any], later: AbstractSet[str], path: str) -> Any:
    """Create an instance of a class from its encoded fields. Those in ``later`` may be missing. Raises ValueError."""
    return kind(**structure(data, _typed_fields(kind, frozenset(later - data.keys())), path, _CONVERTER))


@cache
def _typed_fields(kind: Any, missing: frozenset[str] = frozenset()) -> Any:
    hints = get_type_hints(kind)
    return typed_dict({name: hints[name] for name in recorded_fields(kind) if name not in missing})


def _members(kind: Any) -> tuple[Any, ...]:
    return get_args(kind) if get_origin(kind) in (Union, UnionType) else (kind,)


def _is_message(kind: Any) -> bool:
    return any(is_dataclass(member) or hasattr(member, "_fields") for member in _members(kind))


def _structure_message(data: Any, kind: Any) -> Any:
    """The key "is" names the class of a message, also where only one class is possible."""
    if data is None and NoneType in _members(kind):
        return None
    classes = {member.__name__: member for member in _members(kind) if member is not NoneType}
    fields = _CONVERTER.structure(data, dict)
    chosen = classes[check_choice(fields.pop("is", None), classes, "is")]
    return chosen(**_CONVERTER.structure(fields, _typed_fields(chosen)))


_CONVERTER = strict_converter()
_CONVERTER.register_structure_hook_func(_is_message, _structure_message)
# The reader compares the name of a state with the protocol's table, which also has those of its variants.
_CONVERTER.register_structure_hook_func(
    lambda kind: all(map(is_literal, _members(kind))), lambda name, _: _CONVERTER.structure(name, str)
)
