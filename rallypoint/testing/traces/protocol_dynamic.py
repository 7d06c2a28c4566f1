"""Trace validation for the dynamic rendezvous, on a TCPStore or on etcd. ``protocol.py`` has the interface.

A TCPStore has no index, so the shared state counts its own changes. The count starts again in each *life* of the state,
which lasts from its first write until the store loses it. The order that results is only a proposal: a run is valid if
the model can take its steps in that order.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from rallypoint.impl.core.trace import ASK, LEASE, MEET
from rallypoint.impl.dynamic.trace import INDEXES_PER_STATE, TRACE_FORMAT, Poll, Told, view_of
from rallypoint.model.dynamic import store as stores
from rallypoint.model.dynamic import system
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.batch import is_batch
from rallypoint.model.dynamic.document import NOTHING, Document
from rallypoint.model.dynamic.store import Await, Confirm, Find, Found, Gather, Publish, Store, Swap, View
from rallypoint.model.dynamic.system import Budget, Config
from rallypoint.model.dynamic.worker import MEMBER, Rules, Worker
from rallypoint.spec.dynamic import INVARIANTS
from rallypoint.testing.traces.protocol import LOOK, Event, InferredStore, Protocol
from rallypoint.testing.traces.record import Attempt, History, Met, Record
from rallypoint.tla.tools.trace import Trace
from rallypoint.tla.tools.trace_dynamic import DYNAMIC

WROTE, SAW, GATHERED, FOUND = range(4)
"""The order of the records with the same index. Each kind can be caused by the one before it."""
UNJUDGED = ("AddressOfRank0", "StoreIsFresh", "OnlyMembersDecide", "WorldBounds", "StopHasCause", "AnswersAreTrue")
"""The invariants that a trace cannot check. A real address does not say who created it, any program may call
``set_closed``, each node has its own bounds, and a trace has no timeouts, crashes or answers to an agent."""


def _lives(histories: Sequence[History]) -> dict[int, int]:
    """Number the lives in the order in which the nodes saw them. Clocks decide only where no node saw both."""
    seen = [
        dict.fromkeys(record.index // INDEXES_PER_STATE for record in _views(history) if record.index)
        for history in histories
    ]
    pairs = {pair for lives in seen for pair in pairwise(lives)}
    unnumbered = {life for lives in seen for life in lives}
    numbers: dict[int, int] = {}
    while unnumbered:
        first = min(unnumbered - {later for earlier, later in pairs if earlier in unnumbered} or unnumbered)
        numbers[first] = len(numbers)
        unnumbered.remove(first)
    return numbers


def _views(history: History) -> Iterator[Record]:
    """Yield the records whose replies include a view of the shared state."""
    return (item for item in history if isinstance(item, Record) and view_of(item.reply) is not None)


def _turn(record: Record, before: Document | None) -> int:
    """Return the record's turn within its index. ``before`` is the state at the previous index, if a node saw it."""
    match record.request, record.reply:
        case Swap(seen, document), View(current) if current == document and before in (None, seen):
            return WROTE
        case request, Found(str()):
            return GATHERED if isinstance(request, Gather) else FOUND
    return SAW


def _placed(history: History, lives: dict[int, int], documents: dict[int, Document]) -> Iterator[Any]:
    """Yield the items of a history with indices and turns that are comparable across all nodes.

    An empty store begins the life after the last one that the node saw. A record without a view follows the record
    before it. Only the machine's steps and a member's polls share a thread; all other records get the kind LEASE.
    """
    latest = (0, SAW)
    life = -1
    is_member = False
    for item in history:
        if isinstance(item, Met) or (isinstance(item, Attempt) and item.worker.pc != "close"):
            is_member = isinstance(item, Met)
        if not isinstance(item, Record) or item.reply is None:
            yield item
            continue
        place = latest
        if view_of(item.reply) is not None:
            life_id, count = divmod(item.index, INDEXES_PER_STATE)
            life = lives.get(life_id, life)
            index = life * INDEXES_PER_STATE + count if item.index else (life + 1) * INDEXES_PER_STATE
            turn = _turn(item, NOTHING if count == 1 else documents.get(item.index - 1))
            place = index, turn
        asks = is_member and isinstance(item.request, Poll) and place[0] >= latest[0]
        kind = MEET if item.kind == MEET else ASK if asks else LEASE
        if kind != LEASE:
            place = latest = max(latest, place) if place[0] == latest[0] else place
        yield replace(item, kind=kind, index=place[0], turn=place[1])


class _InferredState(InferredStore):
    worker = Worker
    store: Store
    index = "index"

    def __init__(self, rules: Rules, slots: int, records: Sequence[Record]) -> None:
        super().__init__(rules, slots, records)
        self.config = Config(rules, slots, Budget(lost_runs=1))
        self.state = system.initial(self.config)
        self.store = self.state.store
        self._index = 0
        self._published: list[Record] = []  # The addresses that were published in this life.
        self._last: dict[str, Record] = {}  # The latest record of each node's machine.
        self._last_checked: object = None

    def take(self, event: Event) -> None:
        record = event.record
        if record.index // INDEXES_PER_STATE != self._index // INDEXES_PER_STATE:
            # A new life begins. A node that has not read since its last write may have written into the new store.
            self.lost += [last for last in self._last.values() if isinstance(last.request, Confirm | Publish)]
            self.store = Store()
            self._index = record.index - record.index % INDEXES_PER_STATE
            self._published = []
            self.state = self.state._replace(left=Budget(), history=replace(self.state.history, stray=True))
        beating = set(self.store.document.beating)
        super().take(event)
        if record.turn == WROTE:
            self.expiries += len(beating - {*self.store.document.beating, event.worker.id})
        self._index = record.index
        if isinstance(record.request, Publish):
            self._published.append(record)
        if record.kind == MEET:
            self._last[record.by] = record

    def answer(self, store: Store, record: Record) -> tuple[Store, Any]:
        """Apply the request, with any node lost that the reply reports as lost. Only a write advances the index."""
        request, found = record.request, view_of(record.reply)
        is_dropped = found and stores.is_outdated(request, record.by, found) and found.document == request.seen
        request = Await() if isinstance(request, Poll) or is_dropped else request
        lost = getattr(found, "lost", ())
        view = View(
            store.document, tuple(node for node in store.document.beating if node in lost and node != record.by)
        )
        after, reply = stores.apply(store._replace(silent=view.lost), request, view)
        is_written = isinstance(request, Swap) and request.seen == store.document
        # Nodes that withdraw without having joined write the same bytes, so a TCPStore tells each that it has won.
        is_duplicate = request == Swap(store.document, store.document) and record.index == self._index
        expected_index = self._index + 1 if is_written and not is_duplicate else self._index
        if isinstance(reply, Found) and isinstance(record.reply, Found):  # The value is read before the view.
            is_from_earlier_life = (
                self._last.get(record.by, record).index // INDEXES_PER_STATE != record.index // INDEXES_PER_STATE
            )
            reply = Found(record.reply.value, view) if is_from_earlier_life or record.reply.value is None else reply
        if isinstance(request, Await | Gather | Find) and request.seen == view and reply in (view, Found(None, view)):
            return store, "no reply yet"
        return after._replace(silent=()), reply if expected_index == record.index else f"index {expected_index}"

    def same(self, record: Record, reply: Any) -> bool:
        return bool(reply == (record.reply.view if isinstance(record.reply, Told) else record.reply))

    def proved(self, record: Record) -> Store:
        """Apply the lost writes that lead to the record's index, and those that explain what it has found."""
        store = self.store
        request = record.request
        gap = record.index - self._index
        swaps = [lost.request for lost in self.lost if isinstance(lost.request, Swap)]
        reached = {store.document}
        for count in range(1, min(gap, len(swaps)) + 1):
            reached = {swap.document for swap in swaps if swap.seen in reached}
            own = count == gap - 1 and record.turn == WROTE
            goal = request.seen if own else getattr(view_of(record.reply), "document", None)
            if goal in reached and (own or count == gap):
                store = store.with_document(goal)
                self._index += count
                self.inferred += count
                break
        for late in (*self.lost, *self._published):
            if _explains(late.request, request, record.reply):
                after, _ = stores.apply(store, late.request, View(store.document))
                if after != store:
                    self.inferred += 1
                store = after
        return store

    def broken(self, before: Store) -> Iterator[str]:
        history = system.remember(self.rules, self.state.history, before, self.store)
        self.state = state = self.state._replace(store=self.store, workers=tuple(self.workers), history=history)
        inputs = self.store, history, [worker for worker in self.workers if worker.pc == MEMBER]
        if inputs != self._last_checked:
            self._last_checked = inputs
            yield from (
                name for name, holds in INVARIANTS.items() if name not in UNJUDGED and not holds(self.config, state)
            )


def _explains(write: Any, request: Any, reply: Any) -> bool:
    """Return whether this write can be the confirmation or the address that a wait has found."""
    if not isinstance(request, Gather | Find) or not isinstance(reply, Found) or reply.value is None:
        return False
    if isinstance(request, Find):
        return bool(write == Publish(request.round, reply.value))
    return isinstance(write, Confirm) and write.round == request.round


class Dynamic(Protocol):
    format = TRACE_FORMAT.number
    machine = machine
    table = machine.TABLE
    rules = Rules
    worker = Worker
    first_fields = """min_workers max_workers keep_alive_ttl id pc seen version rank world roster expected address
        then"""
    request = stores.Request | Poll
    reply = stores.Reply | Told
    past = _InferredState
    specification = DYNAMIC
    closing = ("close",)
    elapsed = "time"
    others = True

    def ordered(self, histories: Sequence[History]) -> Sequence[History]:
        lives = _lives(histories)
        documents = {
            record.index: view.document
            for history in histories
            for record in _views(history)
            if (view := view_of(record.reply))
        }
        return [list(_placed(history, lives, documents)) for history in histories]

    def order(self, record: Record) -> int:
        return LOOK + record.turn

    def starts(self, rules: Rules, before: Worker, name: str, first: bool) -> list[Worker]:
        """Return the first states of an attempt to join, and of one that only withdraws."""
        return [machine.reenter(rules, before, name), machine.deadline(rules, machine.fresh(name))]

    def closer(self, before: Worker, found: Worker) -> Worker:
        """Return the first state of an attempt to close. The node's round matters only if it gives an outcome."""
        return machine.start_closing(replace(before, id=found.id) if found.outcome else found, found.outcome)

    def noticed(self, rules: Rules, worker: Worker, record: Record) -> Worker:
        if not isinstance(record.reply, Told):
            return worker
        return machine.notice(
            rules, rules.mark_for_rejoin(worker) if record.request.let_go else worker, record.reply.view
        )

    def instead(self, rules: Rules, worker: Worker, record: Record) -> str:
        """Allow a read, a poll with the right count, the member's upkeep, and its withdrawal.

        The nodes that a write removes are taken to be those that its author found lost.
        """
        match record.request, record.reply:
            case Poll(), Told(waiting, view):
                due = machine.membership_status(rules, self.noticed(rules, worker, record), view).waiting
                return "" if record.kind != ASK or due == waiting else f"to be told that {due} wait"
            case Swap(seen, document), View() | None if is_batch(rules, seen, document):
                return ""
            case Swap(seen, document), View() | None:
                view = View(seen, tuple(node for node in seen.beating if node not in document.beating))
                tends = machine.upkeep(rules, Worker(worker.id, MEMBER), view)
                withdraws = machine.want(rules, Worker(worker.id, "withdraw", view))
                return "" if record.request in (tends, withdraws) else str(tends or withdraws)
            case Await(None) | Poll(), View() | None:
                return ""
        return "a look at the shared state, or a change of it"

    def address(self, worker: Worker, request: Any) -> str:
        return request.address if isinstance(request, Publish) and not worker.address else ""

    def shown(self, rules: Rules, record: Record) -> str:
        """Return the kind of the item. Outside the state machine, a node polls, reads, or writes its upkeep."""
        if record.reply is None:
            if not isinstance(record.request, stores.WRITES):
                return ""
            return "lost" if record.kind == MEET else "sent"
        if record.kind == MEET:
            return "meet"
        if record.kind == ASK:
            return "told"
        return "tend" if isinstance(record.request, Swap) else "look"

    def find_untraced(self, trace: Trace) -> list[str]:
        views = (view_of(item.reply) for item in trace.items)
        return sorted({node for view in views if view for node in view.document.beating} - set(trace.names))


PROTOCOL = Dynamic()
