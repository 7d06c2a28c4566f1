"""Recorded runs of the dynamic rendezvous in the values of ``DynamicTrace``."""

from __future__ import annotations

from typing import Any

from rallypoint.model.dynamic.store import View
from rallypoint.model.errors import UnusableError
from rallypoint.tla.trace import Specification


def view_of(reply: Any) -> View | None:
    """The view that a reply shows."""
    return reply if isinstance(reply, View) else getattr(reply, "view", None)


def _missing(*_: Any) -> Any:
    raise UnusableError("no specification of traces", "DynamicTrace.tla", "go by the model's verdict")


DYNAMIC = Specification("Rendezvous", "", {}, _missing, _missing)
