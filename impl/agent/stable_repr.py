"""Describes an argument of a launch by a text that is the same in every process that builds the same value."""

from __future__ import annotations

import dataclasses
import re
from argparse import Namespace
from collections.abc import Mapping
from datetime import date, time
from enum import Enum
from functools import partial
from types import SimpleNamespace

MAX_DEPTH = 8

_ADDRESS = re.compile(r"(?<= at )0x[0-9a-f]+", re.IGNORECASE)
_OBJECT_ID = re.compile(r"\b(?:0x[0-9a-f]{9,}|\d{14,15})\b", re.IGNORECASE)
_HANDLE = re.compile(r"\b(fd|handle|id|name|parent|pid)='?\d+'?")
_INNERMOST_BRACES = re.compile(r"\{([^{}]*, [^{}]*)\}")


def stable_repr(value: object, outer: tuple[int, ...] = ()) -> str:
    """Return ``repr(value)`` without addresses and handles, and with sets and dictionaries in order.

    An object without a ``repr`` of its own is described by its public attributes. ``outer`` has the ids of the objects
    that contain this one.
    """
    if id(value) in outer or len(outer) > MAX_DEPTH:
        return "..."
    inner = partial(stable_repr, outer=(*outer, id(value)))
    if (attributes := _find_attributes(value)) is not None:
        return f"{type(value).__qualname__}({', '.join(f'{name}={inner(item)}' for name, item in attributes.items())})"
    match value:
        case Enum() | int() | float() | bytes():
            return repr(value)
        case str():
            return _ADDRESS.sub("", repr(value))
        case date() | time():  # In this form, the time of the launch is recognised.
            return str(value)
        case list():
            return f"[{', '.join(map(inner, value))}]"
        case tuple():
            return f"({inner(value[0])},)" if len(value) == 1 else f"({', '.join(map(inner, value))})"
        case set() | frozenset():
            return f"set({', '.join(sorted(map(inner, value)))})"
        case dict():
            return "{" + ", ".join(sorted(f"{inner(key)}: {inner(item)}" for key, item in value.items())) + "}"
    return _without_process_details(repr(value))


def _find_attributes(value: object) -> Mapping[str, object] | None:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value) if field.repr}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return dict(zip(value._fields, value, strict=True))
    if isinstance(value, partial):
        return {"func": value.func, "args": value.args, "keywords": value.keywords}
    if isinstance(value, Namespace | SimpleNamespace):
        return vars(value)
    if type(value).__repr__ is object.__repr__:
        attributes = getattr(value, "__dict__", {})
        return {name: attributes[name] for name in sorted(attributes) if not name.startswith("_")}
    return None


def _without_process_details(text: str) -> str:
    text = _OBJECT_ID.sub("", _ADDRESS.sub("", text))
    if text.startswith("<"):  # By Python's convention, such a text describes a resource and not a value.
        text = _HANDLE.sub(r"\1", text)
    return _INNERMOST_BRACES.sub(lambda braces: f"set({', '.join(sorted(braces[1].split(', ')))})", text)
