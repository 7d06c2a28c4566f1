"""A live run as it was recorded: the history of each node, and the faults that were injected."""

from __future__ import annotations

from typing import Any, NamedTuple

from rallypoint.spec.parts import Protocol
from rallypoint.testing.traces.protocols import PROTOCOLS, of
from rallypoint.testing.traces.record import History


class InjectedEvent(NamedTuple):
    """A fault or another event that a test has injected."""

    what: str
    worker: str
    """The node that it concerns, or an empty text for the whole job."""
    after: tuple[int, ...]
    """For each history: how many items came before the event."""


class RecordedRun(NamedTuple):
    """One live run."""

    schedule: str
    """The schedule with which ``rallypoint replay`` repeats the run."""
    rules: Any
    lanes: tuple[str, ...]
    """The name of each history's node."""
    histories: tuple[History, ...]
    deeds: tuple[InjectedEvent, ...]
    """The events that were injected."""
    failure: str | None
    """What is wrong with the run, or None if nothing is."""

    @property
    def protocol(self) -> Protocol:
        return PROTOCOLS[of(self.rules)]
