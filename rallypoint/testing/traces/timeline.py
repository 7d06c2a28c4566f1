"""Merges the histories of a run into the one sequence of items that TLC validates.

Items with an index are ordered by it. An item without one, such as a start, a return or a lost reply, directly follows
the previous item of its node. A timer, or the news that a lease is gone, comes as late as the node's next item allows.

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

from rallypoint.testing.traces.protocol import LOOK, WRITE, Protocol
from rallypoint.testing.traces.protocols import of
from rallypoint.testing.traces.record import LEASE, MEET, Attempt, History, Killed, Met, Moved, Record
from rallypoint.tla.tools.trace import Item, Trace

Place: TypeAlias = "tuple[int, int]"
"""A position in the store's order: an index, and WRITE, END or LOOK."""
Key: TypeAlias = "tuple[Place, int, int]"
"""The sort key of an item: its place, the number of the history, and the number of the item in it."""
END_OF_RUN = sys.maxsize, LOOK


class _Entry(NamedTuple):
    """An item that has yet to be sorted into the timeline."""

    place: Place
    """The earliest place at which the item can be."""
    known: bool
    """Whether the item is known to be at exactly that place."""
    source: int
    """The item's position in its history."""
    item: Item
    is_step: bool = True
    """Whether the item belongs to the state machine in its slot."""
    overlap: int = 0
    """The ``overlap`` of its record."""


@dataclass(slots=True)
class Timeline:
    """The items of a run in one order, and where each of them comes from."""

    trace: Trace
    """The input for TLC."""
    sources: list[tuple[int, int]]
    """For each item: the number of its history, and its position in that history."""

    def place_of(self, history: int, item: int) -> int:
        """Return the position of an item of a history. If TLC does not get it, return that of the one before."""
        places = [
            place for place, (source, position) in enumerate(self.sources) if source == history and position <= item
        ]
        return max(places, key=lambda place: self.sources[place][1], default=0)


def timeline(rules: Any, histories: Sequence[History], others: Sequence[Any] = ()) -> Timeline:
    """Merge the histories. If the nodes were started with different rules, ``others`` has those of each history.

    Each history gets a slot of its own, and so does each attempt to close the run.
    """
    slots: list[Any] = []
    names: dict[str, tuple[int, int]] = {}
    protocol = of(rules)
    placed: list[tuple[Key, Key | None, Item]] = []
    for number, history in enumerate(protocol.ordered(histories)):
        entries = list(_entries(others[number] if others else rules, history, slots, names))
        for entry, place, is_movable in _in_windows(protocol, entries) if protocol.unordered else _in_turn(entries):
            earliest = (entry.place, number, entry.source) if is_movable else None
            placed.append(((place, number, entry.source), earliest, entry.item))
    placed.sort(key=lambda entry: entry[0])
    keys = [key for key, _, _ in placed]
    items = [replace(item, earliest=bisect_left(keys, earliest)) if earliest else item for _, earliest, item in placed]
    other_rules = {slot: own for slot, own in enumerate(slots) if own != rules}
    return Timeline(Trace(rules, items, names, other_rules), [(number, source) for _, number, source in keys])


def _in_turn(entries: Sequence[_Entry]) -> Iterator[tuple[_Entry, Place, bool]]:
    """Yield each entry with its place. One whose place is unknown goes just before the next one that is known."""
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
        first = next((position for position, item in enumerate(items) if protocol.proves_expiry(item)), len(items))
        last = max((position for position, item in enumerate(items) if protocol.may_be_needed_early(item)), default=-1)
        for position, entry in enumerate(stretch):
            latest = bounds[bisect_right(indexed, (entry.source, END_OF_RUN))]
            yield entry, entry.place if position < first else max(entry.place, latest), first <= position <= last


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
    """Yield the entries of one history. It appends the rules of each new slot to ``slots``, and fills in ``names``."""

    def new_slot() -> int:
        slots.append(rules)
        return len(slots) - 1

    protocol = of(rules)
    attempts = Counter[int]()
    node_slot = attempt_slot = new_slot()
    latest = (0, LOOK)
    by = ""
    reached: list[Place] = []  # The value of ``latest`` before each item of the history.
    for source, item in enumerate(history):
        reached.append(latest)
        if isinstance(item, Killed):
            if source + 1 < len(history):  # A node that starts again is a new one.
                node_slot = new_slot()
            attempt_slot = node_slot
        elif isinstance(item, Attempt):
            closes = item.worker.pc in protocol.closing
            attempt_slot = new_slot() if closes else node_slot
            by = item.worker.id
            names[by] = attempt_slot, attempts[attempt_slot]
            attempts[attempt_slot] += 1
            if closes or attempts[attempt_slot] > 1:
                start = item.worker
                kind = "close" if closes else "attempt"
                met = (start.version or 0, 0, 0) if closes else (0, 0, 0)
                shown = Item(attempt_slot, kind, None, None, met, start.pc, start.outcome, 0, by, start)
                yield _Entry(latest, True, source, replace(shown, has_left=item.has_left))
        elif isinstance(item, Met):
            met = item.version, item.rank, item.world
            yield _Entry(latest, True, source, Item(node_slot, "met", met=met, by=by, address=item.address))
        elif isinstance(item, Moved):
            if protocol.elapsed and item.before != item.after.pc:
                yield _Entry(
                    latest, False, source, Item(names[item.by][0], protocol.elapsed, after=item.after.pc, by=by)
                )
        elif isinstance(item, Record):
            kind = protocol.shown(rules, item)
            sent = reached[max(source - item.overlap, 0)] if protocol.unordered else latest
            place, known = sent, item.reply is None or protocol.is_placed(item)
            if item.reply is not None and known:
                place = item.index, protocol.order(item)
                if place[1] != WRITE and protocol.tells_late:
                    place = max(sent, place)
                latest = latest if item.kind == LEASE else max(latest, place, (item.index, LOOK))
            if kind:
                slot = names[item.by][0] if item.by else attempt_slot if item.kind == MEET else node_slot
                after = item.after.pc if item.after else ""
                shown = Item(slot, kind, item.request, item.reply, after=after, index=item.index, by=by)
                yield _Entry(place, known, source, shown, item.kind == MEET, item.overlap)
