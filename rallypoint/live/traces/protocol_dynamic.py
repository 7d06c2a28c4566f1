"""The dynamic rendezvous, on a TCPStore or on etcd, as its recorded runs need it.

A TCPStore has no index, so the shared state counts its own changes, anew in each *life*: from its first write until the
store has lost it. The order made of that is only a proposal: a run holds if the model can take its steps in this order.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from rallypoint.impl.core.trace import ASK, LEASE, MEET
from rallypoint.impl.dynamic.trace import INDEXES_PER_STATE, TRACE_FORMAT, Poll, Told, view_of
from rallypoint.live.traces.protocol import LOOK, Event, InferredStore, Protocol
from rallypoint.live.traces.record import Attempt, History, Met, Record
from rallypoint.model.dynamic import store as stores
from rallypoint.model.dynamic import system
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.document import NOTHING, Document
from rallypoint.model.dynamic.store import Await, Confirm, Find, Found, Gather, Publish, Store, Swap, View
from rallypoint.model.dynamic.system import Budget, Config
from rallypoint.model.dynamic.worker import MEMBER, Rules, Worker
from rallypoint.spec.dynamic import INVARIANTS
from rallypoint.tla.tools.trace_dynamic import DYNAMIC

WROTE, SAW, GATHERED, FOUND = range(4)
"""The turns of the records that have one index: each can follow from the one before."""
UNJUDGED = ("AddressOfRank0", "StoreIsFresh", "OnlyMembersDecide", "WorldBounds")
"""A real address does not say who made it, any program may call set_closed, and each node has its own bounds."""


def _lives(histories: Sequence[History]) -> dict[int, int]:
    """The number of each life, in the order in which nodes saw them. Clocks order only those that no node saw both."""
    seen = [dict.fromkeys(it.index // INDEXES_PER_STATE for it in _views(history) if it.index) for history in histories]
    pairs = {pair for lives in seen for pair in pairwise(lives)}
    left = {life for lives in seen for life in lives}
    numbers: dict[int, int] = {}
    while left:
        first = min(left - {later for earlier, later in pairs if earlier in left} or left)
        numbers[first] = len(numbers)
        left.remove(first)
    return numbers


def _views(history: History) -> Iterator[Record]:
    return (item for item in history if isinstance(item, Record) and view_of(item.reply) is not None)


def _turn(record: Record, before: Document | None) -> int:
    """``before``: the document with the index before the record's, if anybody saw it."""
    match record.request, record.reply:
        case Swap(seen, document), View(there) if there == document and before in (None, seen):
            return WROTE
        case request, Found(str()):
            return GATHERED if isinstance(request, Gather) else FOUND
    return SAW


def _placed(history: History, lives: dict[int, int], documents: dict[int, Document]) -> Iterator[Any]:
    """An empty store begins the life after the last one that the node saw. What shows no view follows the record before
    it. Only the machine and a member's questions are in one thread; the rest counts as the keeper's."""
    now, life, member = (0, SAW), -1, False
    for item in history:
        if isinstance(item, Met) or (isinstance(item, Attempt) and item.worker.pc != "close"):
            member = isinstance(item, Met)
        if not isinstance(item, Record) or item.reply is None:
            yield item
            continue
        place = now
        if view_of(item.reply) is not None:
            born, count = divmod(item.index, INDEXES_PER_STATE)
            life = lives.get(born, life)
            index = life * INDEXES_PER_STATE + count if item.index else (life + 1) * INDEXES_PER_STATE
            turn = _turn(item, NOTHING if count == 1 else documents.get(item.index - 1))
            place = index, turn
        asks = member and isinstance(item.request, Poll) and place[0] >= now[0]
        kind = MEET if item.kind == MEET else ASK if asks else LEASE
        if kind != LEASE:
            place = now = max(now, place) if place[0] == now[0] else place
        yield replace(item, kind=kind, index=place[0], turn=place[1])


class _Past(InferredStore):
    worker = Worker
    store: Store
    index = "index"

    def __init__(self, rules: Rules, slots: int, records: Sequence[Record]) -> None:
        super().__init__(rules, slots, records)
        self.config = Config(rules, slots, Budget(lost_runs=1))
        self.state = system.initial(self.config)
        self.store = self.state.store
        self._index = 0
        self._said: list[Record] = []  # in the stores of this life's rounds
        self._last: dict[str, Record] = {}  # by node, of its machine
        self._judged: object = None

    def take(self, event: Event) -> None:
        record = event.record
        if record.index // INDEXES_PER_STATE != self._index // INDEXES_PER_STATE:
            # Who has not looked since it wrote may have written into the new store.
            self.lost += [last for last in self._last.values() if isinstance(last.request, Confirm | Publish)]
            self.store, self._index, self._said = Store(), record.index // INDEXES_PER_STATE * INDEXES_PER_STATE, []
            self.state = self.state._replace(left=Budget(), history=replace(self.state.history, stray=True))
        beating = set(self.store.document.beating)
        super().take(event)
        if record.turn == WROTE:
            self.expiries += len(beating - {*self.store.document.beating, event.worker.id})
        self._index = record.index
        if isinstance(record.request, Publish):
            self._said.append(record)
        if record.kind == MEET:
            self._last[record.by] = record

    def answer(self, store: Store, record: Record) -> tuple[Store, Any]:
        """Any other node may have been paused. The index moves by a write, and by nothing else."""
        request = Await() if isinstance(record.request, Poll) else record.request
        lost = getattr(view_of(record.reply), "lost", ())
        view = View(
            store.document, tuple(node for node in store.document.beating if node in lost and node != record.by)
        )
        after, reply = stores.apply(store._replace(silent=view.lost), request, view)
        due = self._index + (isinstance(request, Swap) and request.seen == store.document)
        if isinstance(reply, Found) and isinstance(record.reply, Found):  # the value is read before the view
            former = self._last.get(record.by, record).index // INDEXES_PER_STATE != record.index // INDEXES_PER_STATE
            reply = Found(record.reply.value, view) if former or record.reply.value is None else reply
        if isinstance(request, Await | Gather | Find) and request.seen == view and reply in (view, Found(None, view)):
            return store, "no reply yet"
        return after._replace(silent=()), reply if due == record.index else f"index {due}"

    def same(self, record: Record, reply: Any) -> bool:
        return bool(reply == (record.reply.view if isinstance(record.reply, Told) else record.reply))

    def proved(self, record: Record) -> Store:
        """After the writes without a reply that lead to the record's index, and to what it has found."""
        store, request, gap = self.store, record.request, record.index - self._index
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
        for late in (*self.lost, *self._said):
            if _explains(late.request, request, record.reply):
                before, store = store, stores.apply(store, late.request, View(store.document))[0]
                self.inferred += store != before
        return store

    def broken(self, before: Store) -> Iterator[str]:
        history = system.remember(self.rules, self.state.history, before, self.store)
        self.state = state = self.state._replace(store=self.store, workers=tuple(self.workers), history=history)
        judged = self.store, history, [worker for worker in self.workers if worker.pc == MEMBER]
        if judged != self._judged:
            self._judged = judged
            yield from (it for it, holds in INVARIANTS.items() if it not in UNJUDGED and not holds(self.config, state))


def _explains(write: Any, request: Any, reply: Any) -> bool:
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
    request = stores.Request | Poll
    reply = stores.Reply | Told
    past = _Past
    specification = DYNAMIC
    closing = ("close",)
    elapsed = "time"
    others = True

    def ordered(self, histories: Sequence[History]) -> Sequence[History]:
        lives = _lives(histories)
        documents = {it.index: view.document for one in histories for it in _views(one) if (view := view_of(it.reply))}
        return [list(_placed(history, lives, documents)) for history in histories]

    def order(self, record: Record) -> int:
        return LOOK + record.turn

    def starts(self, rules: Rules, before: Worker, name: str, first: bool) -> list[Worker]:
        """To meet, or to withdraw."""
        return [machine.reenter(rules, before, name), machine.deadline(rules, machine.fresh(name))]

    def closer(self, before: Worker, found: Worker) -> Worker:
        """Without an outcome its round does not matter."""
        return machine.start_closing(replace(before, id=found.id) if found.outcome else found, found.outcome)

    def noticed(self, rules: Rules, worker: Worker, record: Record) -> Worker:
        if not isinstance(record.reply, Told):
            return worker
        return machine.notice(
            rules, rules.mark_for_rejoin(worker) if record.request.let_go else worker, record.reply.view
        )

    def instead(self, rules: Rules, worker: Worker, record: Record) -> str:
        """It looks, is told how many wait, tends the state, or withdraws. Whom it removes, it has taken for lost."""
        match record.request, record.reply:
            case Poll(), Told(waiting, view):
                due = machine.membership_status(rules, self.noticed(rules, worker, record), view).waiting
                return "" if record.kind != ASK or due == waiting else f"to be told that {due} wait"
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
        """The machine's are "meet" and "lost". Beside it a node is "told" how many wait, has a "look", or writes: that
        is a "tend", or without a reply "sent"."""
        if record.reply is None:
            return "" if not isinstance(record.request, stores.WRITES) else "lost" if record.kind == MEET else "sent"
        return {MEET: "meet", ASK: "told"}.get(record.kind, "tend" if isinstance(record.request, Swap) else "look")

    def named(self, rules: Rules, request: Any, reply: Any) -> set[str]:
        view = view_of(reply)
        return set(view.document.beating if view else ())


PROTOCOL = Dynamic()
