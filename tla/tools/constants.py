"""The constants of a specification, as the fields of its model's dataclasses.

The field ``lost_replies`` is the constant ``LostReplies``. So a new field of ``Rules``, ``Budget`` or ``Config`` gets
its value from a manifest, gives the manifest its default, and reaches TLC in a trace, without an entry in any list.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import MISSING, Field, fields
from typing import Any, TypeVar

from rallypoint.model.errors import UnusableError

_T = TypeVar("_T")

_USUAL_NAMES: Mapping[str, tuple[str, ...]] = {
    "workers": ("N",),
    "min_workers": ("Min",),
    "max_workers": ("Max",),
    "other_bounds": ("OtherMin", "OtherMax"),
    "rules": (),
    "budget": (),
}


def field_name(constant: str) -> str:
    """Return the name that the field of a new constant must have."""
    return "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in constant).lstrip("_")


class Constants:
    """The constants that are the fields of these dataclasses.

    ``renamed`` gives the constant of a field whose name does not spell it, or "" for a field that TLA+ does not have.
    A field of ``Rules`` is no constant if it is True by default, because then it is the switch of a rule. Nor is a time
    or a key, that is, a float or a text.
    """

    def __init__(self, *kinds: type, **renamed: str) -> None:
        self.kinds = kinds
        self._names = {**_USUAL_NAMES, **{field: (name,) if name else () for field, name in renamed.items()}}

    def _of(self, kind: Any) -> list[tuple[Field[Any], tuple[str, ...]]]:
        """Return the fields of a class that are constants. A pair of bounds is two of them."""
        named = (
            (field, self._names.get(field.name, (field.name.title().replace("_", ""),)))
            for field in fields(kind)
            if kind.__name__ != "Rules" or not (field.default is True or field.type in ("float", "str"))
        )
        return [(field, names) for field, names in named if names]

    def places(self) -> dict[str, str]:
        """Return the field of each constant, as in "Budget.lost_replies"."""
        return {
            name: f"{kind.__name__}.{field.name}"
            for kind in self.kinds
            for field, names in self._of(kind)
            for name in names
        }

    def defaults(self, *kinds: type) -> dict[str, Any]:
        """Return the default of each constant that has one, for these classes or for all."""
        found = (pair for kind in kinds or self.kinds for pair in self._of(kind) if pair[0].default is not MISSING)
        return {name: value for field, names in found for name, value in _spread(names, field.default).items()}

    def values(self, instance: Any) -> dict[str, Any]:
        """Return the values that an instance of one of the classes gives to its constants."""
        found = (_spread(names, getattr(instance, field.name)) for field, names in self._of(type(instance)))
        return {name: value for values in found for name, value in values.items()}

    def build(self, kind: type[_T], constants: Mapping[str, Any], **others: Any) -> _T:
        """Create an instance from the values of its constants, and its ``others`` fields. Raises UnusableError."""
        given = {**self.defaults(kind), **constants}
        for field, names in self._of(kind):
            if missing := [name for name in names if name not in given]:
                todo = "give the field a default, or the constant a value in the manifest"
                raise UnusableError(f"{missing[0]} has no value", f"{kind.__name__}.{field.name}", todo)
            value = [given[name] for name in names] if len(names) > 1 else given[names[0]]
            others[field.name] = tuple(value) if isinstance(value, list) else value
        return kind(**others)


def _spread(names: tuple[str, ...], value: Any) -> dict[str, Any]:
    """Return a field's value by its constants, as a manifest has it: a set is a list."""
    if len(names) > 1:
        return dict(zip(names, value, strict=True))
    return {names[0]: list(value) if isinstance(value, tuple) else value}
