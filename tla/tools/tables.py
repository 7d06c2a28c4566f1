"""Reads TOML tables into dataclasses, whose fields define the allowed keys and their types."""

from __future__ import annotations

import sys
from dataclasses import MISSING, fields, is_dataclass
from functools import cache
from pathlib import Path
from types import UnionType
from typing import Any, Literal, get_args, get_origin, get_type_hints

from rallypoint.model.errors import UnusableError

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

_hints = cache(get_type_hints)


def read(path: Path) -> dict[str, Any]:
    """Parse a TOML file. Raises UnusableError, as all functions here do."""
    try:
        return tomllib.loads(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise UnusableError(f"file cannot be read: {error.strerror}", str(path), "reinstall the package") from error
    except ValueError as error:
        raise wrong(f"file is not TOML: {error}", str(path)) from error


def wrong(what: str, where: str) -> UnusableError:
    return UnusableError(what, where, "correct the file")


def filled(kind: Any, table: dict[str, Any], where: str, **given: Any) -> Any:
    """Build a dataclass from a table. ``given`` has the values of the fields that the table must not set."""
    hints = _hints(kind)
    if unknown := [key for key in table if key not in hints or key in given]:
        raise wrong(f"unknown keys: {', '.join(sorted(unknown))}", where)
    values = given | {key: typed(key, value, hints[key], where) for key, value in table.items()}
    for field in fields(kind):
        if field.name not in values and field.default is field.default_factory is MISSING:
            raise wrong(f"no {field.name!r}", where)
    return kind(**values)


def typed(key: str, value: Any, hint: Any, where: str) -> Any:
    """Check a value against a type hint, and convert a list to a tuple and a table to a dataclass."""
    kind, parts = get_origin(hint) or hint, get_args(hint)
    if kind is UnionType:  # The hint is ``X | None``, and TOML has no None.
        return typed(key, value, parts[0], where)
    if kind is tuple:
        return tuple(typed(f"an item of {key}", item, parts[0], where) for item in typed(key, value, list, where))
    if is_dataclass(kind):
        return filled(kind, typed(key, value, dict, where), f"{where}, {key}")
    if kind is Literal:
        if value not in parts:
            raise wrong(f"{key} = {value!r} is not one of {', '.join(parts)}", where)
    elif type(value) is not kind:
        raise wrong(f"{key} = {value!r} is not of type {kind.__name__}", where)
    return value
