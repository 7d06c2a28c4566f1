"""A model of the store that the nodes share: ``apply(store, request, view) -> (store, reply)``.

The store holds the shared state, and a few keys for each round. It stands for a TCPStore or for etcd.

The model has no clock. In a real run, each node decides by its own clock that a heartbeat has stopped, so two nodes may
notice a loss at different moments. The model therefore lets a node see any of the silent nodes as lost (``views``).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import combinations
from typing import Final, Literal, NamedTuple, TypeAlias

from rallypoint.model.dynamic.document import NOTHING, Document


class View(NamedTuple):
    """What a node knows after it has read the shared state."""

    document: Document
    lost: tuple[str, ...] = ()
    """The nodes whose heartbeat has not changed for too long, by this node's clock."""


# --- requests -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Await:
    """Wait until the node's view differs from ``seen``, and return it. With None, any view will do."""

    seen: View | None = None
    must_know_lost: bool = field(default=True, compare=False, repr=False, metadata={"is_recorded": False})
    """Whether a first view must wait until the node knows whose old heartbeat has stopped. Only the time differs."""


@dataclass(frozen=True, slots=True)
class Swap:
    """Compare-and-set: write ``document`` if the shared state is still ``seen``. Then return the view.

    A node does not write once the swap ``is_outdated``, and only returns its view.
    """

    seen: Document
    document: Document


@dataclass(frozen=True, slots=True)
class Confirm:
    """Record in a round's keys that the node with this rank has seen the round complete."""

    round: int
    rank: int


@dataclass(frozen=True, slots=True)
class Gather:
    """Wait until all these ranks have confirmed the round, or until the node's view differs from ``seen``."""

    round: int
    ranks: tuple[int, ...]
    seen: View


@dataclass(frozen=True, slots=True)
class Publish:
    """Record in a round's keys where rank 0 serves the workers' store (MASTER_ADDR and MASTER_PORT)."""

    round: int
    address: str


@dataclass(frozen=True, slots=True)
class Find:
    """Wait until the round has an address, or the view differs from ``seen``. With None, wait only for the address."""

    round: int
    seen: View | None


Request: TypeAlias = Await | Swap | Confirm | Gather | Publish | Find
WRITES = (Swap, Confirm, Publish)


# --- replies ------------------------------------------------------------------------------------------------------


class Done(NamedTuple):
    """The reply to ``Confirm`` and ``Publish``."""


class Found(NamedTuple):
    """The reply to ``Gather`` and ``Find``."""

    value: str | None
    """The address, or an empty text if all have confirmed. It is None if the wait ended because the view changed."""
    view: View
    """The node's view, which was read after ``value``."""


Reply: TypeAlias = View | Done | Found


# --- the store ----------------------------------------------------------------------------------------------------


class Round(NamedTuple):
    """The keys of one round, which the handlers write first and the agents afterwards."""

    number: int
    confirmed: tuple[int, ...] = ()
    """The ranks that have confirmed the round."""
    address: str = ""
    """The address of the workers' store, once rank 0 has published it."""
    here: tuple[int, ...] = ()
    """The ranks whose agents have reported how many workers they have."""
    numbered: bool = False
    """Whether the agent of rank 0 has assigned the workers' ranks."""
    done: tuple[int, ...] = ()
    """The ranks whose agents have reached the exit barrier."""


HUNG: Final = "hung"  # The store does not answer for a while, but keeps its data.
GONE: Final = "gone"  # The store has exited with its host, and will come back empty.


class Store(NamedTuple):
    """The state of the store, and of the heartbeats in it."""

    document: Document = NOTHING
    rounds: tuple[Round, ...] = ()
    """The keys of each round that has any, sorted by number."""
    silent: tuple[str, ...] = ()
    """The listed nodes whose heartbeats have stopped, because they are dead or paused."""
    away: Literal["", "hung", "gone"] = ""
    """Why the store answers nobody. It is empty while it does answer."""

    def of_round(self, number: int) -> Round:
        """Return the keys of a round, which are empty if nobody has written any."""
        return next((keys for keys in self.rounds if keys.number == number), Round(number))

    def with_round(self, after: Round) -> Store:
        """Return the store with the keys of one round replaced."""
        others = (keys for keys in self.rounds if keys.number != after.number)
        return self._replace(rounds=tuple(sorted((*others, after))))

    def with_document(self, document: Document) -> Store:
        """Return the store with a new shared state. A node that is no longer listed is no longer silent."""
        silent = tuple(node for node in self.silent if node in document.beating)
        return self._replace(document=document, silent=silent)


def add_rank(ranks: tuple[int, ...], rank: int) -> tuple[int, ...]:
    """Add a rank to a sorted set of ranks."""
    return tuple(sorted({*ranks, rank}))


def views(store: Store, node: str, known: View | None) -> Iterator[View]:
    """Yield every view that the node can have now, starting with the one in which all silent nodes are lost.

    ``known`` is its previous view. A node that was lost in that view, and is still silent, stays lost.
    """
    silent = tuple(other for other in store.silent if other != node)
    already_lost = set() if known is None else set(silent).intersection(known.lost)
    for count in range(len(silent), -1, -1):
        for lost in combinations(silent, count):
            if already_lost.issubset(lost):
                yield View(store.document, lost)


def is_outdated(request: Request, node: str, view: View) -> bool:
    """Return whether this is a swap that would remove another node which is no longer lost in this node's view."""
    if not isinstance(request, Swap):
        return False
    return not set(request.seen.beating) <= {node, *request.document.beating, *view.lost}


def enabled(store: Store, request: Request, view: View) -> bool:
    """Return whether the store can answer the request now, if the node has this view."""
    if isinstance(request, Await):
        return request.seen != view
    if isinstance(request, Gather | Find):
        return request.seen not in (None, view) or _found(store, request) is not None
    return True


def apply(store: Store, request: Request, view: View) -> tuple[Store, Reply]:
    """Carry out the request of a node that has this view. Return the store after it, and the reply."""
    if isinstance(request, Await):
        return store, view
    if isinstance(request, Swap):
        if request.seen != store.document:
            return store, view
        after = store.with_document(request.document)
        return after, View(after.document, tuple(node for node in view.lost if node in after.silent))
    if isinstance(request, Gather | Find):
        return store, Found(_found(store, request), view)
    keys = store.of_round(request.round)
    if isinstance(request, Confirm):
        return store.with_round(keys._replace(confirmed=add_rank(keys.confirmed, request.rank))), Done()
    return store.with_round(keys._replace(address=request.address)), Done()


def _found(store: Store, request: Gather | Find) -> str | None:
    """Return ``Found.value`` for this request."""
    keys = store.of_round(request.round)
    if isinstance(request, Find):
        return keys.address or None
    return "" if set(request.ranks) <= set(keys.confirmed) else None
