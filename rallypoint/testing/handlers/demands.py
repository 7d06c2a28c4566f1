"""The form of a promise in ``promises.py``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypeAlias, get_type_hints

from rallypoint.testing.handlers.events import HandlerEvent
from rallypoint.testing.handlers.history import HandlerHistory

Demands: TypeAlias = Iterator[tuple[object, str]]
Check: TypeAlias = Callable[[HandlerHistory, Any], Demands]


class HandlerPromise(NamedTuple):
    invariant: str
    clauses: list[str]
    about: type[HandlerEvent]
    check: Check
    corrupts: bool
    """Whether a node of PyTorch that breaks it spoils its round for the other nodes."""
    is_timed: bool
    """Whether a busy machine could break it, so that only simulated examples check it."""


def promise(
    invariant: str, clauses: str, *, corrupts: bool = False, is_timed: bool = False
) -> Callable[[Check], HandlerPromise]:
    def define(check: Check) -> HandlerPromise:
        _, about, _ = get_type_hints(check).values()
        return HandlerPromise(invariant, clauses.split(), about, check, corrupts, is_timed)

    return define
