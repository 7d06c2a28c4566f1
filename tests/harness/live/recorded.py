"""A live run to be shown: what its workers recorded, what was done to them, and both as the events of a diagram.

Must not live here: one protocol's words (``cli/protocols``), or judgement.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from rallypoint.live.protocols import PROTOCOLS, of
from rallypoint.live.record import Attempt, History
from rallypoint.live.timeline import Timeline, timeline
from rallypoint.spec.protocols import Protocol
from rallypoint.spec.sequence import Event

WORDS = {"met": "returns", "attempt": "rejoins", "close": "closes the run", "time": "time passes", "told": "asks"}
QUIET = {"key": "Lease", "extend": "Renew", "look": "Look"}
"""By the kind of an item that is no action of a machine. The quiet ones are drawn only if they show something new."""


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

    def events(self) -> list[Event]:
        """The whole run, with what was done to it. An attempt stands right before its first request."""
        order = timeline(self.rules, self.histories)
        done = [(_place(order, deed), Event(deed.worker, deed.what, "", "", "", True)) for deed in self.deeds]
        found: list[Event] = []
        begins: dict[str, list[Event]] = {}
        shown = "absent"
        for place, (item, event) in enumerate(zip(order.trace.items, self.told(order), strict=True)):
            found += [deed._replace(document=shown) for at, deed in done if at == place]
            if item.worker is not None:
                begins.setdefault(event.worker, []).append(event)
            elif item.kind not in QUIET or event.document != shown:
                found += [*(one._replace(document=shown) for one in begins.pop(event.worker, ())), event]
                shown = event.document
        rest = [one for some in begins.values() for one in some] + [it for at, it in done if at == len(order.sources)]
        return found + [one._replace(document=shown) for one in rest]

    def told(self, order: Timeline) -> Iterator[Event]:
        """Each item in words. Keys are told below the run's root, workers by numbers: their ids bear a host's name."""
        short = {getattr(self.rules, "root", ""): ""}
        for lane, history in zip(self.lanes, self.histories, strict=True):
            ids = dict.fromkeys(item.worker.id for item in history if isinstance(item, Attempt))
            taken = sum(it.startswith(f"{lane.split()[-1]}.") for it in short.values())
            short |= {name: f"{lane.split()[-1]}.{number}" for number, name in enumerate(ids, taken)}
        names = re.compile("|".join(map(re.escape, sorted(short, key=len, reverse=True))))
        texts = self.protocol.runs.recorded(self.rules, order.trace.items)
        for item, (number, source), three in zip(order.trace.items, order.sources, texts, strict=True):
            request, reply, document = (names.sub(lambda found: short[found[0]], text) for text in three)
            action = getattr(self.histories[number][source], "action", "") or (WORDS | QUIET).get(item.kind, "Tend")
            if item.kind == "met":
                reply = "version {}, rank {} of {}".format(*item.met)
            elif item.reply is not None and (row := of(self.rules).table.get(item.after)) is not None:
                reply += f"; then {row.about}"
            lost = item.request is not None and item.reply is None
            yield Event(self.lanes[number], action, request, reply, document, lost, "reply" if lost else "")


def _place(order: Timeline, deed: InjectedEvent) -> int:
    """Behind the last item that came before."""
    return max((at + 1 for at, (history, item) in enumerate(order.sources) if item < deed.after[history]), default=0)
