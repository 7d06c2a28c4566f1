"""Reads TOML tables into dataclasses, whose fields define the allowed keys and their types."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from rallypoint.model.errors import UnusableError
from rallypoint.parsing import structure

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib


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
    if unknown := table.keys() & given.keys():
        raise wrong(f"unknown fields: {', '.join(sorted(unknown))}", where)
    return typed("", table | given, kind, where)


def typed(key: str, value: Any, hint: Any, where: str) -> Any:
    """Convert the value of a key to the type ``hint``."""
    try:
        return structure(value, hint, key)
    except ValueError as error:
        raise wrong(str(error), where) from error
