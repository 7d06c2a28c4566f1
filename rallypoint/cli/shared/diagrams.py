"""Turns a recorded live run into the events of a sequence diagram."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from rallypoint.cli.protocols.registry import run_text
from rallypoint.spec.sequence import Event
from rallypoint.testing.traces.protocols import of
from rallypoint.testing.traces.record import Attempt
from rallypoint.testing.traces.recorded import InjectedEvent, RecordedRun
from rallypoint.testing.traces.timeline import Timeline, timeline

WORDS = {"met": "returns", "attempt": "rejoins", "close": "closes the run", "time": "time passes", "told": "asks"}
QUIET = {"key": "Lease", "extend": "Renew", "look": "Look"}
"""The action's name for each kind of item that has none. The quiet kinds are shown only if the document has changed."""


def run_events(run: RecordedRun) -> list[Event]:
    """Return the events of a run, with the injected faults. An attempt to join stands before its first request."""
    order = timeline(run.rules, run.histories)
    faults = [(_position_of(order, it), Event(it.worker, it.what, "", "", "", True)) for it in run.deeds]
    events: list[Event] = []
    held_back: dict[str, list[Event]] = {}  # The attempts of each node that has not made its next request yet.
    document = "absent"

    def add(more: Iterable[Event]) -> None:
        events.extend(event._replace(document=document) for event in more)

    for position, (item, event) in enumerate(zip(order.trace.items, describe_items(run, order), strict=True)):
        add(fault for at, fault in faults if at == position)
        if item.worker is not None:
            held_back.setdefault(event.worker, []).append(event)
        elif item.kind not in QUIET or event.document != document:
            add(held_back.pop(event.worker, ()))
            events.append(event)
            document = event.document
    for attempts in held_back.values():
        add(attempts)
    add(fault for at, fault in faults if at == len(order.sources))
    return events


def describe_items(run: RecordedRun, order: Timeline) -> Iterator[Event]:
    """Yield an event for each item. Keys lose the run's root, and numbers replace the ids, which name hosts."""
    short = {getattr(run.rules, "root", ""): ""}
    for lane, history in zip(run.lanes, run.histories, strict=True):
        ids = dict.fromkeys(item.worker.id for item in history if isinstance(item, Attempt))
        taken = sum(it.startswith(f"{lane.split()[-1]}.") for it in short.values())
        short |= {name: f"{lane.split()[-1]}.{number}" for number, name in enumerate(ids, taken)}
    names = re.compile("|".join(map(re.escape, sorted(short, key=len, reverse=True))))
    texts = run_text(run.protocol).recorded(run.rules, order.trace.items)
    for item, (number, source), descriptions in zip(order.trace.items, order.sources, texts, strict=True):
        request, reply, document = (names.sub(lambda found: short[found[0]], text) for text in descriptions)
        action = getattr(run.histories[number][source], "action", "") or (WORDS | QUIET).get(item.kind, "Tend")
        if item.kind == "met":
            reply = "version {}, rank {} of {}".format(*item.met)
        elif item.reply is not None and (row := of(run.rules).table.get(item.after)) is not None:
            reply += f"; then {row.about}"
        lost = item.request is not None and item.reply is None
        yield Event(run.lanes[number], action, request, reply, document, lost, "reply" if lost else "")


def _position_of(order: Timeline, injected: InjectedEvent) -> int:
    """Return the position after the last item that preceded an injected event."""
    return max(
        (at + 1 for at, (history, item) in enumerate(order.sources) if item < injected.after[history]), default=0
    )
