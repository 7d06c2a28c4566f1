"""Converts parsed JSON or TOML to typed values with cattrs, for every reader of a file that a user may have changed.

By default cattrs coerces: it takes "7" for a number, and a text for a list of its letters. These converters do not.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import is_dataclass
from enum import Enum
from functools import partial
from typing import Any, Literal, TypedDict, get_args, get_origin, is_typeddict

from cattrs import BaseValidationError, Converter, ForbiddenExtraKeysError, cols, gen, transform_error
from cattrs.gen import typeddicts

_CONTAINERS: tuple[tuple[Callable[[Any], bool], type, Any], ...] = (
    (cols.is_sequence, list, cols.homogenous_tuple_structure_factory),
    (cols.is_mutable_sequence, list, cols.list_structure_factory),
    (cols.is_mapping, dict, cols.mapping_structure_factory),
    (is_dataclass, dict, gen.make_dict_structure_fn),
    (is_typeddict, dict, typeddicts.make_dict_structure_fn),
)
"""For each kind of container: how cattrs recognizes it, its type in a file, and what makes its hook."""


def strict_converter(*, forbid_extra_keys: bool = True, largest: Mapping[type, float] = {}) -> Converter:
    """Return a new converter. A number of a type in ``largest`` must be between 0 and that limit."""

    def check_scalar(value: Any, kind: type) -> Any:
        if issubclass(kind, Enum):
            return kind(check_choice(value, [member.value for member in kind]))
        _check_type(value, int if kind is float and type(value) is int else kind)
        if kind in largest and not 0 <= value <= largest[kind]:
            raise ValueError(f"{value!r:.40} is out of range")
        return value

    def make_checked_hook(stored_as: type, make_hook: Any, kind: Any) -> Callable[[Any, Any], Any]:
        hook = make_hook(kind, converter)
        return lambda value, _: hook(_check_type(value, stored_as), kind)

    converter = Converter(forbid_extra_keys=forbid_extra_keys)
    for scalar in bool, int, float, str, Enum:
        converter.register_structure_hook(scalar, check_scalar)
    converter.register_structure_hook_func(is_literal, lambda value, kind: check_choice(value, get_args(kind)))
    for is_container, stored_as, make_hook in _CONTAINERS:
        converter.register_structure_hook_factory(is_container, partial(make_checked_hook, stored_as, make_hook))
    return converter


def typed_dict(fields: Mapping[str, Any]) -> Any:
    """Return the type of a JSON object that has exactly these fields."""
    return TypedDict("Fields", dict(fields))  # type: ignore[operator]


def is_literal(kind: Any) -> bool:
    return get_origin(kind) is Literal


def check_choice(value: Any, choices: Collection[str], path: str = "") -> Any:
    """Return the value. Raises ValueError if it is none of the choices."""
    if value not in tuple(choices):  # The value may be unhashable.
        raise ValueError(_locate(f"{value!r:.40} is unknown (known: {', '.join(choices)})", path))
    return value


STRICT = strict_converter()


def structure(value: Any, kind: Any, path: str = "", converter: Converter = STRICT) -> Any:
    """Convert a value to this type. Raises ValueError with the first mistake and its place, which ``path`` begins."""
    try:
        return converter.structure(value, kind)
    except (BaseValidationError, ValueError) as error:
        cause, _, place = transform_error(error, path, _describe)[0].rpartition(" @ ")
        raise ValueError(_locate(cause, place.removeprefix("."))) from None


def _check_type(value: Any, kind: type) -> Any:
    if type(value) is not kind:
        raise ValueError(f"{value!r:.40} is no {kind.__name__}")
    return value


def _describe(error: BaseException, kind: type | None) -> str:
    if isinstance(error, ForbiddenExtraKeysError):
        return f"unknown fields: {', '.join(sorted(error.extra_fields)):.120}"
    return "this field is missing" if isinstance(error, KeyError) else str(error)


def _locate(cause: str, path: str) -> str:
    return f"{path:.120}: {cause}" if path else cause
