"""Changes to a recorded run that its judges must refuse: what a faulty implementation, or a faulty recorder, would
have written.

May live here: the changes. Must not live here: the judges. Each is made to the histories of ``scenes.Scene``: two
members, then three, then two, and a close. A change that finds nothing to change is a LookupError.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from types import UnionType
from typing import Any, TypeAlias

from rallypoint.live.traces.files import Run
from rallypoint.live.traces.record import MEET, Attempt, History, MachinePosition, Met, Record
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.document import Document
from rallypoint.model.etcd.participant import READY

Histories: TypeAlias = "list[History]"
Place: TypeAlias = "tuple[int, int]"
"""Number of the history, number of the item in it."""
Wanted: TypeAlias = "Callable[[Any], bool]"
Mutant: TypeAlias = "Callable[[Histories], None]"


def _find(histories: Sequence[History], wanted: Wanted, nth: int = 0) -> Place:
    found = [(h, i) for h, history in enumerate(histories) for i, item in enumerate(history) if wanted(item)]
    found.sort(key=lambda place: _index(histories[place[0]], place[1]))
    if len(found) <= nth:
        raise LookupError("nothing to change")
    return found[nth]


def _index(history: History, place: int) -> int:
    """Etcd's index at that item, or at the last one before it that has one."""
    return max((item.index for item in history[: place + 1] if isinstance(item, Record)), default=0)


def _renumber(history: History, start: int, by: int) -> None:
    history[start:] = [replace(item, number=item.number + by) for item in history[start:]]


# --- what is changed ------------------------------------------------------------------------------------------------


def _writes(status: str, before: str) -> Wanted:
    """Picks the machine's carried out writes of the document from one status to another."""
    return lambda item: (
        _asks(etcd.Cas, etcd.Done, key="active_version")(item)
        and (docs.parse(item.request.prev).status, docs.parse(item.request.value).status) == (before, status)
    )


def _asks(kind: type | UnionType, reply: type, who: str = MEET, key: str = "") -> Wanted:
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
    """The leader lets somebody in."""
    return _writes(docs.JOINABLE, docs.JOINABLE)(item) or (
        freezes(item) and docs.parse(item.request.prev).participants != docs.parse(item.request.value).participants
    )


def confirms(item: Any) -> bool:
    """A participant says in its keep-alive that it has seen the version frozen."""
    return _asks(etcd.Cas, etcd.Done, key="/alive_")(item) and item.request.value == READY


def goes_back(item: Any) -> bool:
    """A member meets again."""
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
    """It was never done; what follows has other numbers."""

    def mutant(h: Histories) -> None:
        history, item = _find(h, wanted)
        del h[history][item]
        _renumber(h[history], item, -1)

    return mutant


def _changed(wanted: Wanted, fields: Callable[[Any], dict[str, Any]], nth: int = 0) -> Mutant:
    """``fields``: the new ones, made of the item."""

    def mutant(h: Histories) -> None:
        history, item = _find(h, wanted, nth)
        h[history][item] = replace(h[history][item], **fields(h[history][item]))

    return mutant


def _asked(wanted: Wanted, fields: Callable[[Any], dict[str, Any]]) -> Mutant:
    """``fields``: the new ones of the request, made of it."""
    return _changed(wanted, lambda item: {"request": replace(item.request, **fields(item.request))})


def _written(wanted: Wanted, fields: Callable[[Document], dict[str, Any]], nth: int = 0) -> Mutant:
    """``fields``: the new ones of the document, made of it."""

    def changed(item: Any) -> dict[str, Any]:
        document = docs.parse(item.request.value)
        value = docs.render(replace(document, **fields(document)))
        return {"request": replace(item.request, value=value), "reply": etcd.Done(value)}

    return _changed(wanted, changed, nth)


def _all_first(h: Histories) -> None:
    for history in h:
        history[:] = [replace(item, rank=0) if isinstance(item, Met) else item for item in history]


def _ranks_swapped(h: Histories) -> None:
    for nth in (0, 1):
        _changed(returns, lambda met: {"rank": 1 - met.rank}, nth)(h)


def _returned_early(h: Histories) -> None:
    history, item = _find(h, returns)
    met = h[history].pop(item)
    earlier = next(i for i in range(item - 1, 0, -1) if _asks(etcd.Cas, etcd.Done)(h[history][i]))
    h[history].insert(earlier, replace(met, number=h[history][earlier].number))


def _count_repeated(h: Histories) -> None:
    history, item = _find(h, counts)
    first: Any = h[history][item]
    _changed(counts, lambda _: {"request": first.request, "reply": first.reply}, 1)(h)


def _writes_exchanged(h: Histories) -> None:
    one = _find(h, joins)
    other = _find(h, lambda item: confirms(item) and item not in h[one[0]])
    first: Any = h[one[0]][one[1]]
    second: Any = h[other[0]][other[1]]
    h[one[0]][one[1]], h[other[0]][other[1]] = replace(first, index=second.index), replace(second, index=first.index)


def _index_shared(h: Histories) -> None:
    history, item = _find(h, confirms)
    index = _index(h[history], item)
    _changed(finishes, lambda _: {"index": index})(h)


def _write_repeated(h: Histories) -> None:
    history, item = _find(h, joins)
    h[history].insert(item + 1, h[history][item])
    _renumber(h[history], item + 1, 1)


TRACE_MUTANTS: dict[str, Mutant] = {
    # What next_rendezvous returns: two have each other's rank, all have rank 0, or it comes before the confirmations.
    "ranks_swapped": _ranks_swapped,
    "rank_doubled": _all_first,
    "world_enlarged": _changed(returns, lambda met: {"world": met.world + 1}),
    "version_changed": _changed(returns, lambda met: {"version": met.version + 1}),
    "returned_early": _returned_early,
    # Something was not done: the keep-alive was never made, a waiting worker has not announced itself.
    "confirmation_dropped": _dropped(confirms),
    "join_dropped": _dropped(joins),
    "lease_dropped": _dropped(_asks(etcd.Put, etcd.Done, key="/alive_")),
    "announcement_dropped": _dropped(announces),
    "last_confirmation_dropped": _dropped(finishes),
    # The second version has the number of the first; the counter is bumped twice from there, or misread.
    "version_repeated": _written(publishes, lambda document: {"version": (document.version or 1) - 1}, 1),
    "count_repeated": _count_repeated,
    "counter_misread": _changed(
        _asks(etcd.Get, etcd.Done, key="version_counter"),
        lambda item: {"reply": etcd.Done(str(int(item.reply.value or 0) + 1))},
    ),
    # Etcd's answer is another one. Refused is a creation, or the closing that comes too late in every run.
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
    # The order is another one: a write has the first index of all, or that of another write, or is done twice.
    "write_moved": _changed(joins, lambda _: {"index": 1}, 1),
    "writes_exchanged": _writes_exchanged,
    "index_shared": _index_shared,
    "write_repeated": _write_repeated,
    # A write is another one: it compares with what it writes, takes two places, or one in another worker's name.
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
    # Leases: one that nobody made is renewed, one that is renewed later is lost, an old one is not given up.
    "dead_lease_renewed": _asked(renews, lambda it: {"key": it.key.replace("/alive_", "/alive_nobody-")}),
    "living_lease_lost": _changed(renews, lambda _: {"reply": etcd.Failed(etcd.NOT_FOUND)}),
    "old_lease_forgotten": _changed(goes_back, lambda item: {"worker": replace(item.worker, pc="create", lease=None)}),
    # The machine says that it is on another line than the reply leads to.
    "elsewhere_afterwards": _changed(joins, lambda _: {"after": MachinePosition("monitor")}),
}


def mutated(run: Run, name: str) -> Run:
    """With the change of this name. Raises LookupError."""
    sources = [replace(source, history=list(source.history)) for source in run.sources]
    try:
        TRACE_MUTANTS[name]([source.history for source in sources])
    except LookupError as error:
        raise LookupError(f"{name}: {error}") from error
    return Run(run.rules, sources)
