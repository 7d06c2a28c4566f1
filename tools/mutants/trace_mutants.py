"""Changes to a recorded run that both validators must reject. Each is what a faulty node or recorder might write.

They apply to the histories of the job in ``scenes.py``, which has two members, then three, then two, and is closed. A
change that finds nothing to change raises LookupError.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from types import UnionType
from typing import Any, TypeAlias

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.document import Document
from rallypoint.model.etcd.participant import READY
from rallypoint.testing.traces.files import Run
from rallypoint.testing.traces.record import MEET, Attempt, History, MachinePosition, Met, Record

Histories: TypeAlias = "list[History]"
Place: TypeAlias = "tuple[int, int]"
"""The number of a history, and the position of an item in it."""
Wanted: TypeAlias = "Callable[[Any], bool]"
Mutant: TypeAlias = "Callable[[Histories], None]"


def _find(histories: Sequence[History], wanted: Wanted, nth: int = 0) -> Place:
    """Return the place of a matching item. ``nth`` counts from 0, in the order of etcd's index."""
    found = [
        (number, position)
        for number, history in enumerate(histories)
        for position, item in enumerate(history)
        if wanted(item)
    ]
    found.sort(key=lambda place: _index(histories[place[0]], place[1]))
    if len(found) <= nth:
        raise LookupError("nothing to change")
    return found[nth]


def _index(history: History, place: int) -> int:
    """Return etcd's index at this item, or at the last one before it that has an index."""
    return max((item.index for item in history[: place + 1] if isinstance(item, Record)), default=0)


def _renumber(history: History, start: int, by: int) -> None:
    history[start:] = [replace(item, number=item.number + by) for item in history[start:]]


# --- what is changed ------------------------------------------------------------------------------------------------


def _writes(status: str, before: str) -> Wanted:
    """Match the successful writes that change the document from the status ``before`` to ``status``."""
    return lambda item: (
        _asks(etcd.Cas, etcd.Done, key="active_version")(item)
        and (docs.parse(item.request.prev).status, docs.parse(item.request.value).status) == (before, status)
    )


def _asks(kind: type | UnionType, reply: type, who: str = MEET, key: str = "") -> Wanted:
    """Match the records with this type of request and of reply, this sender, and a key that contains ``key``."""
    return lambda item: (
        isinstance(item, Record)
        and item.kind == who
        and key in item.request.key
        and isinstance(item.request, kind)
        and isinstance(item.reply, reply)
    )


def returns(item: Any) -> bool:
    return isinstance(item, Met)


def joins(item: Any) -> bool:
    """Match a write by which the leader admits a node."""
    return _writes(docs.JOINABLE, docs.JOINABLE)(item) or (
        freezes(item) and docs.parse(item.request.prev).participants != docs.parse(item.request.value).participants
    )


def confirms(item: Any) -> bool:
    """Match the write by which a participant notes in its keep-alive that it has seen the round frozen."""
    return _asks(etcd.Cas, etcd.Done, key="/alive_")(item) and item.request.value == READY


def goes_back(item: Any) -> bool:
    """Match the start of a member's attempt to join again."""
    return isinstance(item, Attempt) and item.worker.pc == "leave"


freezes = _writes(docs.FROZEN, docs.JOINABLE)
finishes = _writes(docs.FINAL, docs.FROZEN)
publishes = _writes(docs.JOINABLE, docs.SETUP)
announces = _writes(docs.FINAL, docs.FINAL)
closes = _writes(docs.CLOSED, docs.FINAL)
renews = _asks(etcd.Refresh, etcd.Done, who="lease")
counts = _asks(etcd.Cas, etcd.Done, key="version_counter")


# --- changes ----------------------------------------------------------------------------------------------------------


def _dropped(wanted: Wanted) -> Mutant:
    """Remove the first matching record, as if its request had never been sent."""

    def mutant(histories: Histories) -> None:
        history, item = _find(histories, wanted)
        del histories[history][item]
        _renumber(histories[history], item, -1)

    return mutant


def _changed(wanted: Wanted, fields: Callable[[Any], dict[str, Any]], nth: int = 0) -> Mutant:
    """Change a matching item. ``fields`` takes the item, and returns its new fields."""

    def mutant(histories: Histories) -> None:
        history, item = _find(histories, wanted, nth)
        histories[history][item] = replace(histories[history][item], **fields(histories[history][item]))

    return mutant


def _asked(wanted: Wanted, fields: Callable[[Any], dict[str, Any]]) -> Mutant:
    """Change the request of the first matching record. ``fields`` takes the request, and returns its new fields."""
    return _changed(wanted, lambda item: {"request": replace(item.request, **fields(item.request))})


def _written(wanted: Wanted, fields: Callable[[Document], dict[str, Any]], nth: int = 0) -> Mutant:
    """Change the document that a matching record writes. ``fields`` takes it, and returns its new fields."""

    def changed(item: Any) -> dict[str, Any]:
        document = docs.parse(item.request.value)
        value = docs.render(replace(document, **fields(document)))
        return {"request": replace(item.request, value=value), "reply": etcd.Done(value)}

    return _changed(wanted, changed, nth)


def _all_first(histories: Histories) -> None:
    for history in histories:
        history[:] = [replace(item, rank=0) if isinstance(item, Met) else item for item in history]


def _ranks_swapped(histories: Histories) -> None:
    for nth in (0, 1):
        _changed(returns, lambda met: {"rank": 1 - met.rank}, nth)(histories)


def _returned_early(histories: Histories) -> None:
    """Move the first return of a rendezvous to before its node's last write."""
    history, item = _find(histories, returns)
    met = histories[history].pop(item)
    earlier = next(i for i in range(item - 1, 0, -1) if _asks(etcd.Cas, etcd.Done)(histories[history][i]))
    histories[history].insert(earlier, replace(met, number=histories[history][earlier].number))


def _count_repeated(histories: Histories) -> None:
    """Make the second increment of the version counter a copy of the first."""
    history, item = _find(histories, counts)
    first: Any = histories[history][item]
    _changed(counts, lambda _: {"request": first.request, "reply": first.reply}, 1)(histories)


def _writes_exchanged(histories: Histories) -> None:
    """Exchange the indices of the leader's first admission and of another node's confirmation."""
    leader, join_position = _find(histories, joins)
    follower, confirm_position = _find(histories, lambda item: confirms(item) and item not in histories[leader])
    join: Any = histories[leader][join_position]
    confirmation: Any = histories[follower][confirm_position]
    histories[leader][join_position] = replace(join, index=confirmation.index)
    histories[follower][confirm_position] = replace(confirmation, index=join.index)


def _index_shared(histories: Histories) -> None:
    """Give the write that makes the round final the index of a confirmation."""
    history, item = _find(histories, confirms)
    index = _index(histories[history], item)
    _changed(finishes, lambda _: {"index": index})(histories)


def _write_repeated(histories: Histories) -> None:
    history, item = _find(histories, joins)
    histories[history].insert(item + 1, histories[history][item])
    _renumber(histories[history], item + 1, 1)


TRACE_MUTANTS: dict[str, Mutant] = {
    # next_rendezvous returns wrong values, or returns too early.
    "ranks_swapped": _ranks_swapped,
    "rank_doubled": _all_first,
    "world_enlarged": _changed(returns, lambda met: {"world": met.world + 1}),
    "version_changed": _changed(returns, lambda met: {"version": met.version + 1}),
    "returned_early": _returned_early,
    # A request is missing.
    "confirmation_dropped": _dropped(confirms),
    "join_dropped": _dropped(joins),
    "lease_dropped": _dropped(_asks(etcd.Create, etcd.Done, key="/alive_")),
    "announcement_dropped": _dropped(announces),
    "last_confirmation_dropped": _dropped(finishes),
    # A round number is used twice, or the counter is misread.
    "version_repeated": _written(publishes, lambda document: {"version": (document.version or 1) - 1}, 1),
    "count_repeated": _count_repeated,
    "counter_misread": _changed(
        _asks(etcd.Get, etcd.Done, key="version_counter"),
        lambda item: {"reply": etcd.Done(str(int(item.reply.value or 0) + 1))},
    ),
    # etcd's reply is wrong. In each run etcd refuses one attempt to close it, and a mutant can change that reply.
    "success_refused": _changed(joins, lambda _: {"reply": etcd.Failed(etcd.COMPARE_FAILED)}),
    "refusal_granted": _changed(
        _asks(etcd.Create | etcd.Cas, etcd.Failed, key="active_version"),
        lambda item: {"reply": etcd.Done(item.request.value)},
    ),
    "stale_read": _changed(_asks(etcd.Await, etcd.Snapshot), lambda _: {"reply": etcd.Snapshot(None, ())}, 1),
    "close_undone": _changed(closes, lambda _: {"reply": etcd.Failed(etcd.COMPARE_FAILED)}),
    "listing_enlarged": _changed(
        _asks(etcd.List, etcd.Listing, who="ask"),
        lambda item: {"reply": etcd.Listing((*item.reply.keys, f"{item.request.key}/alive_nobody"))},
    ),
    # The order of the writes is wrong.
    "write_moved": _changed(joins, lambda _: {"index": 1}, 1),
    "writes_exchanged": _writes_exchanged,
    "index_shared": _index_shared,
    "write_repeated": _write_repeated,
    # The contents of a write are wrong.
    "compare_changed": _asked(joins, lambda request: {"prev": request.value}),
    "ttl_dropped": _asked(freezes, lambda _: {"ttl": None}),
    "participant_added": _written(
        joins, lambda document: {"participants": (*(document.participants or ()), len(document.participants or ()))}
    ),
    "slot_stolen": _written(joins, lambda _: {"owners": ((0, "somebody"),)}),
    "confirmation_destroys": _changed(
        finishes,
        lambda item: {"request": etcd.Cad(item.request.key, item.request.prev), "reply": etcd.Done(None)},
    ),
    # A lease is renewed without existing, is lost although it is renewed later, or is not given up.
    "dead_lease_renewed": _asked(renews, lambda request: {"key": request.key.replace("/alive_", "/alive_nobody-")}),
    "living_lease_lost": _changed(renews, lambda _: {"reply": etcd.Failed(etcd.NOT_FOUND)}),
    "old_lease_forgotten": _changed(goes_back, lambda item: {"worker": replace(item.worker, pc="create", lease=None)}),
    # The machine reports another state than the one that the reply leads to.
    "elsewhere_afterwards": _changed(joins, lambda _: {"after": MachinePosition("monitor")}),
}


def mutated(run: Run, name: str) -> Run:
    """Return a copy of the run with the named change. Raises LookupError if there is nothing to change."""
    sources = [replace(source, history=list(source.history)) for source in run.sources]
    try:
        TRACE_MUTANTS[name]([source.history for source in sources])
    except LookupError as error:
        raise LookupError(f"{name}: {error}") from error
    return Run(run.rules, sources)
