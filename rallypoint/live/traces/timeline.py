"""A recorded run as TLC's judge takes it: all workers' items in etcd's order.

May live here: the order, and which slot an item belongs to. Must not live here: judgement.

Etcd's index orders what has one. What has none (a start, a return, a lost reply) follows what its worker did before;
that time has passed, or that a lease was gone, is told as late as what its worker did next allows.

Over etcd's v3 API that is not enough. A reply which says that a lease is gone has no index, and the node may go on
without one for long. These items have a window: from the last reply with an index before them, to the first request
with an index after them. They stand at its end, because TLC can infer an earlier expiry by itself. Where that may be
too late, as for a lost write that others have seen, TLC may take them anywhere in the window, in the node's order.
"""

from __future__ import annotations

import sys
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any, NamedTuple, TypeAlias

from rallypoint.live.traces.protocol import LOOK, WRITE, Protocol
from rallypoint.live.traces.protocols import of
from rallypoint.live.traces.record import LEASE, MEET, Attempt, History, Killed, Met, Moved, Record
from rallypoint.tla.tools.trace import Item, Trace

Place: TypeAlias = "tuple[int, int]"
"""Index, and WRITE, END or LOOK."""
Key: TypeAlias = "tuple[Place, int, int]"
"""What orders the items: the place, the number of the history, and the number of the item in it."""
END_OF_RUN = sys.maxsize, LOOK


class _Entry(NamedTuple):
    """An item with its earliest ``place``. ``known``: that is its place. ``source``: its number in the history.

    ``is_step``: it belongs to the machine in its slot. ``overlap``: as of its ``Record``.
    """

    place: Place
    known: bool
    source: int
    item: Item
    is_step: bool = True
    overlap: int = 0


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
    protocol = of(rules)
    placed: list[tuple[Key, Key | None, Item]] = []
    for number, history in enumerate(protocol.ordered(histories)):
        entries = list(_entries(others[number] if others else rules, history, slots, names))
        for entry, place, is_movable in _in_windows(protocol, entries) if protocol.unordered else _in_turn(entries):
            earliest = (entry.place, number, entry.source) if is_movable else None
            placed.append(((place, number, entry.source), earliest, entry.item))
    placed.sort(key=lambda one: one[0])
    keys = [key for key, _, _ in placed]
    items = [replace(item, earliest=bisect_left(keys, earliest)) if earliest else item for _, earliest, item in placed]
    differ = {slot: own for slot, own in enumerate(slots) if own != rules}
    return Timeline(Trace(rules, items, names, differ), [(number, source) for _, number, source in keys])


def _in_turn(entries: Sequence[_Entry]) -> Iterator[tuple[_Entry, Place, bool]]:
    """Yield each entry with its place. None of them may move."""
    following = (0, 0)
    for entry in reversed(entries):
        following = entry.place if entry.known else max(entry.place, following)
        yield entry, following, False


def _in_windows(protocol: Protocol, entries: Sequence[_Entry]) -> Iterator[tuple[_Entry, Place, bool]]:
    """Yield each entry with its place, and whether TLC may move it forward to its earliest one."""
    indexed = sorted((entry.source - entry.overlap, entry.place) for entry in entries if entry.item.index)
    bounds = list(accumulate((place for _, place in reversed(indexed)), min, initial=END_OF_RUN))[::-1]
    for stretch in _stretches(entries):
        items = [entry.item for entry in stretch]
        first = next((at for at, item in enumerate(items) if protocol.proves_expiry(item)), len(items))
        last = max((at for at, item in enumerate(items) if protocol.may_be_needed_early(item)), default=-1)
        for at, entry in enumerate(stretch):
            latest = bounds[bisect_right(indexed, (entry.source, END_OF_RUN))]
            yield entry, entry.place if at < first else max(entry.place, latest), first <= at <= last


def _stretches(entries: Sequence[_Entry]) -> Iterator[list[_Entry]]:
    """Group the consecutive steps of one machine that have no index. Every other entry is a group of its own."""
    stretches = defaultdict[int, list[_Entry]](list)
    for entry in entries:
        if entry.is_step and not entry.item.index:
            stretches[entry.item.slot].append(entry)
            continue
        if entry.is_step:
            yield stretches.pop(entry.item.slot, [])
        yield [entry]
    yield from stretches.values()


def _entries(rules: Any, history: History, slots: list[Any], names: dict[str, tuple[int, int]]) -> Iterator[_Entry]:
    """Yield the items of a history. Adds to ``slots``, the rules of each, and to the ``names`` of a ``Trace``."""

    def new_slot() -> int:
        slots.append(rules)
        return len(slots) - 1

    protocol, attempts = of(rules), Counter[int]()
    own = meeting = new_slot()
    now, by = (0, LOOK), ""
    reached: list[Place] = []  # before each item of the history
    for source, item in enumerate(history):
        reached.append(now)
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
                shown = Item(meeting, kind, None, None, met, start.pc, start.outcome, 0, by, start)
                yield _Entry(now, True, source, shown)
        elif isinstance(item, Met):
            met = item.version, item.rank, item.world
            yield _Entry(now, True, source, Item(own, "met", met=met, by=by, address=item.address))
        elif isinstance(item, Moved):
            if protocol.elapsed and item.before != item.after.pc:
                yield _Entry(now, False, source, Item(names[item.by][0], protocol.elapsed, after=item.after.pc, by=by))
        elif isinstance(item, Record):
            kind = protocol.shown(rules, item)
            sent = reached[max(source - item.overlap, 0)] if protocol.unordered else now
            place, known = sent, item.reply is None or protocol.is_placed(item)
            if item.reply is not None and known:
                place = item.index, protocol.order(item)
                if place[1] != WRITE and protocol.tells_late:
                    place = max(sent, place)
                now = now if item.kind == LEASE else max(now, place, (item.index, LOOK))
            if kind:
                slot = names[item.by][0] if item.by else meeting if item.kind == MEET else own
                after = item.after.pc if item.after else ""
                shown = Item(slot, kind, item.request, item.reply, after=after, index=item.index, by=by)
                yield _Entry(place, known, source, shown, item.kind == MEET, item.overlap)
