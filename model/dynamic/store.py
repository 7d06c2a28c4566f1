"""What the nodes share, as far as the rendezvous relies on it: ``apply(store, request, lost) -> (store, reply)``.

May live here: the requests of a node, and what they are answered. Must not live here: anything about who takes part,
clocks, sockets or retries.

The store holds the shared state, and for each round a store of its own. A node knows by its own clock who is ``lost``:
whose heartbeat has not changed for too long. Two nodes may see that at different moments.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple, TypeAlias

from rallypoint.model.dynamic.document import NOTHING, Document


class View(NamedTuple):
    """The shared state as a node has been told it, and which nodes are lost."""

    document: Document
    lost: tuple[str, ...] = ()


# --- requests -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Await:
    """Wait until the view differs from ``seen`` (None: do not wait), then read it."""

    seen: View | None = None


@dataclass(frozen=True, slots=True)
class Swap:
    """Write ``document`` if ``seen`` is still there; then read the view, whoever has written it."""

    seen: Document
    document: Document


@dataclass(frozen=True, slots=True)
class Confirm:
    """In the store of a round: the node with this rank has seen it complete."""

    round: int
    rank: int


@dataclass(frozen=True, slots=True)
class Gather:
    """Wait until all of these ranks have confirmed the round, or the view differs from ``seen``."""

    round: int
    ranks: tuple[int, ...]
    seen: View


@dataclass(frozen=True, slots=True)
class Publish:
    """In the store of a round: where rank 0 serves the store of the workers (MASTER_ADDR and MASTER_PORT)."""

    round: int
    address: str


@dataclass(frozen=True, slots=True)
class Find:
    """Wait until the round has an address, or the view differs from ``seen`` (None: whatever becomes of it)."""

    round: int
    seen: View | None


Request: TypeAlias = Await | Swap | Confirm | Gather | Publish | Find
WRITES = (Swap, Confirm, Publish)


# --- replies ------------------------------------------------------------------------------------------------------


class Done(NamedTuple):
    """Carried out."""


class Found(NamedTuple):
    """``value``: the address, "" if all have confirmed; None: there is none yet, but the view differs. The view is read
    last."""

    value: str | None
    view: View


Reply: TypeAlias = View | Done | Found


# --- the store ----------------------------------------------------------------------------------------------------


class Round(NamedTuple):
    """The store of one round: what the handlers have there, and what the agents keep there afterwards: whose workers
    are to start (``here``), whether rank 0 has numbered them, and whose are done. All by rank."""

    number: int
    confirmed: tuple[int, ...] = ()
    address: str = ""
    here: tuple[int, ...] = ()
    numbered: bool = False
    done: tuple[int, ...] = ()


HUNG, GONE = "hung", "gone"


class Store(NamedTuple):
    """``silent``: the nodes of the document whose heartbeats do not change any more. ``away``: it answers nobody, for
    a while (HUNG) or until its host starts again (GONE)."""

    document: Document = NOTHING
    rounds: tuple[Round, ...] = ()
    silent: tuple[str, ...] = ()
    away: str = ""

    def of_round(self, number: int) -> Round:
        return next((one for one in self.rounds if one.number == number), Round(number))

    def with_round(self, after: Round) -> Store:
        others = (one for one in self.rounds if one.number != after.number)
        return self._replace(rounds=tuple(sorted((*others, after))))

    def with_document(self, document: Document) -> Store:
        silent = tuple(node for node in self.silent if node in document.beating)
        return self._replace(document=document, silent=silent)


def add_rank(ranks: tuple[int, ...], rank: int) -> tuple[int, ...]:
    return tuple(sorted({*ranks, rank}))


def views(store: Store, node: str, known: View | None) -> Iterator[View]:
    """What the node may be told of the document now. ``known``: by its last view it knows who was lost then."""
    silent = tuple(other for other in store.silent if other != node)
    before = {other for other in silent if known is not None and other in known.lost}
    for count in range(len(silent), -1, -1):
        yield from (View(store.document, lost) for lost in combinations(silent, count) if before.issubset(lost))


def enabled(store: Store, request: Request, view: View) -> bool:
    """Can it be answered now, if this is the node's view?"""
    if isinstance(request, Await):
        return request.seen != view
    if isinstance(request, Gather | Find):
        return request.seen not in (None, view) or _found(store, request) is not None
    return True


def apply(store: Store, request: Request, view: View) -> tuple[Store, Reply]:
    """The answer to a node with this view, and the store after it."""
    if isinstance(request, Await):
        return store, view
    if isinstance(request, Swap):
        if request.seen != store.document:
            return store, view
        after = store.with_document(request.document)
        return after, View(after.document, tuple(node for node in view.lost if node in after.silent))
    if isinstance(request, Gather | Find):
        return store, Found(_found(store, request), view)
    now = store.of_round(request.round)
    if isinstance(request, Confirm):
        return store.with_round(now._replace(confirmed=add_rank(now.confirmed, request.rank))), Done()
    return store.with_round(now._replace(address=request.address)), Done()


def _found(store: Store, request: Gather | Find) -> str | None:
    now = store.of_round(request.round)
    if isinstance(request, Find):
        return now.address or None
    return "" if set(request.ranks) <= set(now.confirmed) else None
