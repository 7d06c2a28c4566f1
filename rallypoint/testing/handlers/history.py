"""The events of one job of bare handlers in the order of time, and the facts that follow from them."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeVar

from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.events import ABSENT, CLOSED, CLOSINGS, DEPARTURES, FINAL, StoredRun, WholeRound
from rallypoint.testing.handlers.margins import QUICK_S
from rallypoint.testing.handlers.node import RESTARTS, HandlerNode
from rallypoint.testing.schedule import Method

if TYPE_CHECKING:
    from rallypoint.testing.handlers.protocol import HandlerProtocol

_Event = TypeVar("_Event", bound=on.HandlerEvent)
_TIME = attrgetter("time")


class HandlerHistory:
    """Events are only ever added. Each goes to the node that it concerns, and then to the ``listeners``."""

    def __init__(self, protocol: HandlerProtocol, *, is_simulated: bool = True) -> None:
        self.is_simulated = is_simulated
        self.job = protocol.job
        self.protocol = protocol
        self.nodes: dict[str, HandlerNode] = {}
        self.listeners: list[Callable[[on.HandlerEvent], object]] = []
        self._events: defaultdict[type, list[Any]] = defaultdict(list)
        self._calls: defaultdict[str, list[on.Began]] = defaultdict(list)
        self._ends: dict[on.Began, on.Ended] = {}

    def record(self, event: on.HandlerEvent) -> None:
        self._events[type(event)].append(event)
        if isinstance(event, on.Began):
            self._calls[event.method].append(event)
        elif type(event) is on.Ended:
            self._ends[event.call] = event
        if isinstance(event, on.NodeEvent):
            event.node.note(event)
        elif isinstance(event, on.Injected):
            for node in self.living if event.fault.kind.is_of_store else [self.nodes[event.fault.node]]:
                node.note(event)
        for listener in self.listeners:
            listener(event)

    def of(self, kind: type[_Event], node: HandlerNode | None = None, since: float = 0) -> list[_Event]:
        """Return the events of this kind. If a ``node`` is given, return only its own."""
        events = self._events[kind]
        return [
            event for event in events[bisect_left(events, since, key=_TIME) :] if node is None or event.node is node
        ]

    def calls(self, *methods: str, node: HandlerNode | None = None, since: float = 0) -> list[on.Began]:
        calls = (call for method in methods for call in self._calls[getattr(method, "value", method)])
        return sorted((call for call in calls if call.time >= since and node in (None, call.node)), key=_TIME)

    def end_of(self, call: on.Began) -> on.Ended | None:
        return self._ends.get(call)

    @property
    def now(self) -> float:
        return self.protocol.clock()

    @property
    def living(self) -> list[HandlerNode]:
        return [node for node in self.nodes.values() if node.is_alive]

    # --- the store --------------------------------------------------------------------------------------------------

    @property
    def store(self) -> StoredRun:
        """What the store held when the test last read it."""
        changes: list[on.Changed] = self._events[on.Changed]
        return changes[-1].store if changes else StoredRun(ABSENT)

    @property
    def last_writer(self) -> HandlerNode | None:
        return next((write.node for write in reversed(self._events[on.Wrote]) if write.round is not None), None)

    def has_store_restarted(self, since: float = 0) -> bool:
        return any(it.fault.kind in RESTARTS for it in self.of(on.Injected, since=since))

    @property
    def closed_rounds(self) -> set[int]:
        return {change.store.round or 0 for change in self._events[on.Changed] if change.store.status == CLOSED}

    @property
    def closed_at(self) -> float:
        """Since when the run is known to be closed."""
        if self.store.status != CLOSED:
            return math.inf
        return max(change.time for change in self.of(on.Changed) if change.before.status != CLOSED)

    def closers(self) -> list[on.Began]:
        """Return the calls that have closed the run or may yet close it, since a closed run has last expired."""

        def has_left_it_open(end: on.Ended | None) -> bool:
            return end is not None and end.store.status != CLOSED and not end.error and end.outcome is not False

        expiries = (it.time for it in self.of(on.Aged) if it.store.status != CLOSED)
        calls = self.calls(*CLOSINGS, since=max(expiries, default=0))
        return [call for call in calls if not has_left_it_open(self.end_of(call))]

    # --- rounds -----------------------------------------------------------------------------------------------------

    def joins_of(self, number: int | None) -> list[on.Joined]:
        return [join for join in self._events[on.Joined] if join.round == number]

    def members_of(self, number: int | None) -> list[HandlerNode]:
        return [node for node in self.nodes.values() if node.member and node.member.round == number]

    def sizes_of(self, number: int | None) -> list[int]:
        """Return the sizes with which the store has had this round as a final one."""
        finals = (change.store for change in self._events[on.Changed] if change.store.status == FINAL)
        return [state.size for state in (*self._events[on.Wrote], *finals) if state.round == number and state.size]

    def state_writes(self, purpose: str, number: int | None = None) -> list[on.Wrote]:
        """Return the writes with this purpose. Those of a round are those since it was last published."""
        writes = [it for it in self._events[on.Wrote] if it.round is not None and number in (None, it.round)]
        if number is not None:
            writes = writes[max((at for at, it in enumerate(writes) if it.purpose == "publish"), default=0) :]
        return [write for write in writes if write.purpose == purpose]

    @property
    def gathered_rounds(self) -> set[int]:
        return {call.member.round for call in self.calls("gather", "gather_with_dead_peer") if call.member}

    def whole_round(self) -> WholeRound:
        store, now = self.store, self.now
        members = self.members_of(store.round)
        sizes = {len(members), store.live_members, *(node.member.world_size for node in members if node.member)}
        is_whole = store.status == FINAL and len(sizes) == 1 and all(node.can_reach_store for node in members)
        # Where the nodes decide who is lost, the write that removes a member after its absence may still be held.
        may_remove = self.protocol.stretches_ttl and any(node.turn.held for node in self.nodes.values())
        is_calm = not any(
            self.is_troubled(node) or (is_whole and may_remove and self.was_away(node)) for node in members
        )
        is_calm &= not any(node.is_recovering for node in members if node.is_ours)
        return WholeRound(members if is_whole else [], now, is_calm)

    def must_last(self, call: on.Began) -> bool:
        """Return whether the round was whole when this call began, and nothing has happened since that may end it."""
        whole = call.whole
        moves = [it for it in self.calls(*DEPARTURES, since=whole.since) if it is not call]
        has_moved = any(it.method == Method.JOIN or it.node in whole.members for it in moves)
        if has_moved or not whole.members or self.of(on.Injected, since=whole.since):
            return False
        is_quick = self.now - whole.since < QUICK_S
        if any(self.of(on.Struck, node, whole.since) for node in whole.members):
            return whole.is_calm and is_quick
        return whole.is_calm or is_quick

    # --- nodes ------------------------------------------------------------------------------------------------------

    def is_troubled(self, node: HandlerNode) -> bool:
        """Return whether a fault or a proxy may delay what the node learns. A real machine may delay it at any time."""
        has_fault = node.has_hanging_endpoint or bool(node.gate.overtaken) or self.now < node.troubled_until
        return has_fault or self.job.route.hinders_watches or not self.is_simulated

    def last_departure(self, node: HandlerNode, before: on.Began | None = None) -> on.Began | None:
        """Return the node's latest call that joins or leaves."""
        calls = self.calls(*DEPARTURES, "end_wait", node=node)
        calls = calls[: calls.index(before)] if before in calls else calls
        in_vain = [it for it in calls if it.method == "end_wait" and (end := self.end_of(it)) and end.outcome is None]
        return next((call for call in reversed(calls) if call not in in_vain), None)

    def has_left_for_good(self, node: HandlerNode) -> bool:
        last = self.last_departure(node)
        return last is not None and (
            last.method == "end_wait" or (last.method == Method.LEAVE and bool(last.arguments))
        )

    def has_used_up_handler(self, node: HandlerNode) -> bool:
        last = self.last_departure(node)
        return last is not None and (last.method == Method.SHUTDOWN or self.has_left_for_good(node))

    def has_handler(self, node: HandlerNode) -> bool:
        """Return whether the node is known to have created its handler, which it does in its first call."""
        return any(not end.error for end in self.of(on.Ended, node))

    def was_away(self, node: HandlerNode) -> bool:
        """Return whether the node has been paused, cut off or held for long since it last began to join."""
        since = node.join.time if node.join else 0
        delays = (delay.seconds for delay in self.of(on.Delayed, node, since))
        has_been_absent = not node.can_reach_store or bool(self.of(on.Recovered, node, since))
        return has_been_absent or max(delays, default=0) > self.protocol.ttl_s / 2
