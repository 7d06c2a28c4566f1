"""Planted bugs, which show that a contract can fail."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

Faulty = Callable[..., Any]


@dataclass(frozen=True)
class Plant:
    """A bug in ``owner.name``.

    ``make`` returns a buggy version of the function. ``found_by`` names the contract that must detect it.
    """

    owner: Any
    name: str
    about: str
    make: Callable[[Faulty], Faulty]
    found_by: str
    is_for_crosshair: bool = True
    """Whether CrossHair must find it, too. Within its few calls, it does not reach every path."""

    @property
    def id(self) -> str:
        return f"{self.owner.__name__.removeprefix('rallypoint.model.')}.{self.name}: {self.about}"


def after(change: Faulty) -> Callable[[Faulty], Faulty]:
    """Return the ``make`` of a plant that changes what the right function returns."""
    return lambda right: lambda *arguments, **named: change(right(*arguments, **named))


def instead(wrong: Faulty) -> Callable[[Faulty], Faulty]:
    """Return the ``make`` of a plant that replaces the right function."""
    return lambda right: wrong
