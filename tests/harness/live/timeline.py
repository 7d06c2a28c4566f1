"""A recorded run as TLC's judge takes it: all workers' items in etcd's order.

May live here: the order, and which slot an item belongs to. Must not live here: judgement.

Etcd's index orders what has one. What has none (a start, a return, a lost reply) follows what its worker did before;
that time has passed, or that a lease was gone, is told as late as what its worker did next allows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from rallypoint.live.protocol import LOOK
from rallypoint.live.protocols import of
from rallypoint.live.record import LEASE, MEET, Attempt, History, Killed, Met, Moved, Record
from rallypoint.tla.tools.trace import Item, Trace

Place: TypeAlias = "tuple[int, int]"
"""Index, and WRITE, END or LOOK."""


@dataclass(slots=True)
class Timeline:
    """``trace``: what TLC judges; ``sources``: by item, the number of its history and of the item in it."""

    trace: Trace
    sources: list[tuple[int, int]]

    def place_of(self, history: int, item: int) -> int:
        """Where an item of a history is, or the last one before it that TLC is shown."""
        places = [place for place, (one, other) in enumerate(self.sources) if one == history and other <= item]
        return max(places, key=lambda place: self.sources[place][1], default=0)


def timeline(rules: Any, histories: Sequence[History], others: Sequence[Any] = ()) -> Timeline:
    """The items of a run. A closer has a slot of its own, as has every history. ``others``: as of ``replay``."""
    slots: list[Any] = []
    names: dict[str, tuple[int, int]] = {}
    placed: list[tuple[Place, int, int, Item]] = []
    for number, history in enumerate(of(rules).ordered(histories)):
        items, following = list(_items(others[number] if others else rules, history, slots, names)), (0, 0)
        for place, known, source, item in reversed(items):
            following = place if known else max(place, following)
            placed.append((following, number, source, item))
    placed.sort(key=lambda one: one[:3])
    differ = {slot: own for slot, own in enumerate(slots) if own != rules}
    trace = Trace(rules, [item for *_, item in placed], names, differ)
    return Timeline(trace, [(number, source) for _, number, source, _ in placed])


def _items(
    rules: Any, history: History, slots: list[Any], names: dict[str, tuple[int, int]]
) -> Iterator[tuple[Place, bool, int, Item]]:
    """With the earliest place of each, whether that is its place, and its number in the history.

    Adds to ``slots``, the rules of each, and to the ``names`` of a ``Trace``.
    """

    def new_slot() -> int:
        slots.append(rules)
        return len(slots) - 1

    protocol, attempts = of(rules), Counter[int]()
    own = meeting = new_slot()
    now, by = (0, LOOK), ""
    for source, item in enumerate(history):
        if isinstance(item, Killed):
            own = meeting = new_slot() if source + 1 < len(history) else own  # nobody goes on as the same
        elif isinstance(item, Attempt):
            closes = item.worker.pc in protocol.closing
            meeting = new_slot() if closes else own
            by = item.worker.id
            names[by] = meeting, attempts[meeting]
            attempts[meeting] += 1
            if closes or attempts[meeting] > 1:
                kind, met = ("close", (item.worker.version or 0, 0, 0)) if closes else ("attempt", (0, 0, 0))
                start = item.worker
                yield now, True, source, Item(meeting, kind, None, None, met, start.pc, start.outcome, 0, by, start)
        elif isinstance(item, Met):
            met = item.version, item.rank, item.world
            yield now, True, source, Item(own, "met", met=met, by=by, address=item.address)
        elif isinstance(item, Moved):
            if protocol.elapsed and item.before != item.after.pc:
                yield now, False, source, Item(names[item.by][0], protocol.elapsed, after=item.after.pc, by=by)
        elif isinstance(item, Record):
            kind = protocol.shown(rules, item)
            place, known = now, item.reply is None or protocol.is_placed(item)
            if item.reply is not None and known:
                place = item.index, protocol.order(item)
                if place[1] == LOOK and protocol.tells_late:
                    place = max(now, place)
                now = now if item.kind == LEASE else max(now, place, (item.index, LOOK))
            if kind:
                slot = names[item.by][0] if item.by else meeting if item.kind == MEET else own
                after = item.after.pc if item.after else ""
                shown = Item(slot, kind, item.request, item.reply, after=after, index=item.index, by=by)
                yield place, known, source, shown
