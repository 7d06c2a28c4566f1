"""A live run as it was recorded: the history of each node, and the faults that were injected."""

from __future__ import annotations

from typing import Any, NamedTuple

from rallypoint.live.traces.protocols import PROTOCOLS, of
from rallypoint.live.traces.record import History
from rallypoint.spec.protocols import Protocol


class InjectedEvent(NamedTuple):
    """Something that was done to ``worker`` ("": to the whole job). ``after``: by history, how much came before."""

    what: str
    worker: str
    after: tuple[int, ...]


class RecordedRun(NamedTuple):
    """One run. ``schedule``: what ``rallypoint replay`` plays again; ``lanes``: by history, whose it is.

    ``failure``: what is wrong with it, None if it holds.
    """

    schedule: str
    rules: Any
    lanes: tuple[str, ...]
    histories: tuple[History, ...]
    deeds: tuple[InjectedEvent, ...]
    failure: str | None

    @property
    def protocol(self) -> Protocol:
        return PROTOCOLS[of(self.rules)]
