"""Turns a recorded live run into the events of a sequence diagram."""

from __future__ import annotations

import re
from collections.abc import Iterator

from rallypoint.cli.protocols.registry import run_text
from rallypoint.live.traces.protocols import of
from rallypoint.live.traces.record import Attempt
from rallypoint.live.traces.recorded import InjectedEvent, RecordedRun
from rallypoint.live.traces.timeline import Timeline, timeline
from rallypoint.spec.sequence import Event

WORDS = {"met": "returns", "attempt": "rejoins", "close": "closes the run", "time": "time passes", "told": "asks"}
QUIET = {"key": "Lease", "extend": "Renew", "look": "Look"}
"""By the kind of an item that is no action of a machine. The quiet ones are drawn only if they show something new."""


def run_events(run: RecordedRun) -> list[Event]:
    """The whole run, with what was done to it. An attempt stands right before its first request."""
    order = timeline(run.rules, run.histories)
    done = [(_place(order, deed), Event(deed.worker, deed.what, "", "", "", True)) for deed in run.deeds]
    found: list[Event] = []
    begins: dict[str, list[Event]] = {}
    shown = "absent"
    for place, (item, event) in enumerate(zip(order.trace.items, describe_items(run, order), strict=True)):
        found += [deed._replace(document=shown) for at, deed in done if at == place]
        if item.worker is not None:
            begins.setdefault(event.worker, []).append(event)
        elif item.kind not in QUIET or event.document != shown:
            found += [*(one._replace(document=shown) for one in begins.pop(event.worker, ())), event]
            shown = event.document
    rest = [one for some in begins.values() for one in some] + [it for at, it in done if at == len(order.sources)]
    return found + [one._replace(document=shown) for one in rest]


def describe_items(run: RecordedRun, order: Timeline) -> Iterator[Event]:
    """Each item in words. Keys are told below the run's root, workers by numbers: their ids bear a host's name."""
    short = {getattr(run.rules, "root", ""): ""}
    for lane, history in zip(run.lanes, run.histories, strict=True):
        ids = dict.fromkeys(item.worker.id for item in history if isinstance(item, Attempt))
        taken = sum(it.startswith(f"{lane.split()[-1]}.") for it in short.values())
        short |= {name: f"{lane.split()[-1]}.{number}" for number, name in enumerate(ids, taken)}
    names = re.compile("|".join(map(re.escape, sorted(short, key=len, reverse=True))))
    texts = run_text(run.protocol).recorded(run.rules, order.trace.items)
    for item, (number, source), three in zip(order.trace.items, order.sources, texts, strict=True):
        request, reply, document = (names.sub(lambda found: short[found[0]], text) for text in three)
        action = getattr(run.histories[number][source], "action", "") or (WORDS | QUIET).get(item.kind, "Tend")
        if item.kind == "met":
            reply = "version {}, rank {} of {}".format(*item.met)
        elif item.reply is not None and (row := of(run.rules).table.get(item.after)) is not None:
            reply += f"; then {row.about}"
        lost = item.request is not None and item.reply is None
        yield Event(run.lanes[number], action, request, reply, document, lost, "reply" if lost else "")


def _place(order: Timeline, deed: InjectedEvent) -> int:
    """Behind the last item that came before."""
    return max((at + 1 for at, (history, item) in enumerate(order.sources) if item < deed.after[history]), default=0)
