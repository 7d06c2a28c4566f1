"""The contracts of the document and the store in ``model/dynamic``, and bugs that break each of them."""

from __future__ import annotations

from contract import Contract
from hypothesis import strategies as st
from plants import Plant, after, instead

from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import store as stores
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import Await, Confirm, Done, Find, Found, Gather, Publish, Store, Swap, View

NAMES = ("a", "b", "c")
ABSENT, INSIDE, WAITING, SPARE = range(4)
Places = tuple[int, int, int]
"""Where each of the three nodes is in a document."""


def having(places: Places, *some: int) -> tuple[str, ...]:
    return tuple(name for name, place in zip(NAMES, places, strict=True) if place in some)


def moved(places: Places, node: int, place: int) -> Places:
    return (*places[:node], place, *places[node + 1 :])


def document_of(places: Places, **fields: object) -> Document:
    return Document(
        participants=tuple((name, 0) for name in having(places, INSIDE)),
        waiting=having(places, WAITING),
        spares=having(places, SPARE),
        beating=having(places, INSIDE, WAITING, SPARE),
        **fields,
    )


def a_node_is_in_one_place(places: Places, node: int, low: int) -> None:
    """Joining, waiting and standing by move only this node, and give it a heartbeat.

    The node that reaches the minimum starts the last call.
    """
    if places[node] == INSIDE:
        return
    before, name = document_of(places), NAMES[node]
    assert docs.add_waiting(before, name) == document_of(moved(places, node, WAITING))
    assert docs.add_standby(before, name) == document_of(moved(places, node, SPARE))
    is_enough = len(before.participants) + 1 == low
    assert docs.add_participant(before, name, low, 3) == document_of(moved(places, node, INSIDE), last_call=is_enough)


def a_node_that_leaves_is_forgotten(places: Places, node: int, low: int) -> None:
    """The last call ends when fewer than min nodes remain. Removing an absent node changes nothing."""
    goes_on = places[node] == ABSENT or len(having(moved(places, node, ABSENT), INSIDE)) >= low
    left = docs.remove_nodes(document_of(places, last_call=True), (NAMES[node],), low)
    assert left == document_of(moved(places, node, ABSENT), last_call=goes_on)


def ranks_follow_the_names(places: Places, size: int) -> None:
    names = having(places, INSIDE)
    document = docs.complete_round(document_of(places, last_call=True), size)
    ranked = tuple((name, rank) for rank, name in enumerate(names))
    assert document == document_of(places, complete=True, size=size)._replace(participants=ranked)
    assert docs.participant_names(document) == names


def members_are_listed_by_rank(first: int) -> None:
    """PyTorch's nodes may order the names in another way than we do."""
    document = Document(participants=tuple((name, (n - first) % 3) for n, name in enumerate(NAMES)))
    assert docs.members_by_rank(document) == (*NAMES[first:], *NAMES[:first])


def a_round_ends_with_its_last_participant(size: int, gone: int, number: int) -> None:
    """Until the last participant leaves, the remaining nodes keep their ranks and the round keeps its size."""
    ranked = tuple((name, rank) for rank, name in enumerate(NAMES[:size]))
    before = Document(number, True, participants=ranked, beating=NAMES[:size], size=size)
    rest = before._replace(participants=ranked[gone:], beating=NAMES[gone:size])
    assert docs.remove_nodes(before, NAMES[:gone], 1) == (rest if gone < size else Document(number + 1))


def a_round_of_pytorch_gets_its_size_when_it_loses_a_node(size: int, gone: int) -> None:
    ranked = tuple((name, rank) for rank, name in enumerate(NAMES[:size]))
    before = Document(0, True, participants=ranked, waiting=("w",), beating=(*NAMES[:size], "w"))
    assert docs.remove_nodes(before, ("w", *NAMES[size - gone : size]), 1).size == (size if 0 < gone < size else 0)


def closing_keeps_the_nodes(places: Places, has_failed: bool) -> None:
    outcome = "failed" if has_failed else ""
    assert docs.close_run(document_of(places), outcome) == document_of(places, closed=True, outcome=outcome)


def pytorch_nodes_are_known_by_their_suffix(node: int) -> None:
    assert docs.is_pytorch_node(NAMES[node] + docs.PYTORCH_SUFFIX)
    assert not docs.is_pytorch_node(docs.PYTORCH_SUFFIX + NAMES[node])


def a_swap_compares(seen: int, keeps_lost: bool) -> None:
    """A swap replaces only the document that its author has seen. The reply has the current one and its lost nodes."""
    store = Store(Document(1, beating=("a", "b")), silent=("b",))
    request = Swap(store.document._replace(round=seen), Document(7, beating=("a", "b") if keeps_lost else ("a",)))
    view, lost = View(store.document, ("b",)), ("b",) if keeps_lost else ()
    written = Store(request.document, silent=lost), View(request.document, lost)
    assert stores.enabled(store, request, view)
    assert stores.apply(store, request, view) == (written if seen == 1 else (store, view))


def a_swap_is_outdated_if_it_removes_a_node_that_is_back(keeps_other: bool, is_lost: bool, keeps_author: bool) -> None:
    seen = Document(beating=("a", "b"))
    request = Swap(seen, Document(beating=("a",) * keeps_author + ("b",) * keeps_other))
    view = View(seen, ("b",) * is_lost)
    assert stores.is_outdated(request, "a", view) == (not keeps_other and not is_lost)
    assert not stores.is_outdated(Await(view), "a", view)


def confirmations_count_in_their_round(confirmed: list[tuple[int, int]], wanted: list[int]) -> None:
    """A gather ends when each wanted rank has confirmed this round. Order and repetitions do not matter."""
    store, view = Store(), View(Document())
    for number, rank in confirmed:
        store, reply = stores.apply(store, Confirm(number, rank), view)
        assert reply == Done()
    ranks = [rank for number, rank in confirmed if number == 0]
    assert store.of_round(0).confirmed == tuple(rank for rank in range(3) if rank in ranks)
    request, have_all = Gather(0, tuple(wanted), view), all(rank in ranks for rank in wanted)
    assert stores.enabled(store, request, view) == have_all
    assert stores.apply(store, request, view) == (store, Found("" if have_all else None, view))


def a_wait_ends_with_news(published: int, seen: int) -> None:
    """A wait ends with this round's address or with a changed view. If ``seen`` is 2, the node has seen no view."""
    view, known = View(Document()), (View(Document()), View(Document(), ("a",)), None)[seen]
    store, _ = stores.apply(Store(), Publish(published, "host:1"), view)
    assert stores.enabled(store, Await(known), view) == (seen != 0)
    assert stores.apply(store, Await(known), view) == (store, view)
    assert stores.enabled(store, Find(0, known), view) == (published == 0 or seen == 1)
    assert stores.apply(store, Find(0, known), view) == (store, Found("host:1" if published == 0 else None, view))


def a_known_loss_is_never_forgotten(silent: int, known: int) -> None:
    """Node a may consider any other silent nodes lost, including all that it did before. The largest set is first."""
    store = Store(silent=NAMES[:silent])
    told = [view.lost for view in stores.views(store, "a", View(Document(), NAMES[1 : known + 1]))]
    options = [lost for lost in (("b", "c"), ("b",), ("c",), ()) if set(lost) <= set(store.silent)]
    assert told == [lost for lost in options if set(NAMES[1 : min(known + 1, silent)]) <= set(lost)]


_two, _three, _few = st.integers(0, 1), st.integers(0, 2), st.integers(1, 3)
_places = st.tuples(*[st.integers(ABSENT, SPARE)] * 3)

CONTRACTS = (
    Contract(
        a_node_is_in_one_place,
        {"places": _places, "node": _three, "low": _few},
    ),
    Contract(a_node_that_leaves_is_forgotten, {"places": _places, "node": _three, "low": _few}),
    Contract(ranks_follow_the_names, {"places": _places, "size": _three}),
    Contract(members_are_listed_by_rank, {"first": _three}),
    Contract(a_round_ends_with_its_last_participant, {"size": _few, "gone": _few, "number": _three}),
    Contract(a_round_of_pytorch_gets_its_size_when_it_loses_a_node, {"size": _few, "gone": _two}),
    Contract(closing_keeps_the_nodes, {"places": _places, "has_failed": st.booleans()}),
    Contract(pytorch_nodes_are_known_by_their_suffix, {"node": _three}),
    Contract(a_swap_compares, {"seen": _three, "keeps_lost": st.booleans()}),
    Contract(
        a_swap_is_outdated_if_it_removes_a_node_that_is_back,
        dict.fromkeys(("keeps_other", "is_lost", "keeps_author"), st.booleans()),
    ),
    Contract(
        confirmations_count_in_their_round,
        {"confirmed": st.lists(st.tuples(_two, _three), max_size=3), "wanted": st.lists(_three, max_size=2)},
    ),
    Contract(a_wait_ends_with_news, {"published": _two, "seen": _three}),
    Contract(a_known_loss_is_never_forgotten, {"silent": st.integers(0, 3), "known": _three}),
)

_PLACE, _RANKS = "a_node_is_in_one_place", "ranks_follow_the_names"
PLANTS = (
    Plant(docs, "add_participant", "starts no last call", after(lambda it: it._replace(last_call=False)), _PLACE),
    Plant(docs, "add_waiting", "has no heartbeat", after(lambda it: it._replace(beating=())), _PLACE),
    Plant(docs, "add_standby", "goes on waiting", after(lambda it: it._replace(waiting=it.spares)), _PLACE),
    Plant(
        docs,
        "remove_nodes",
        "leaves the last call on",
        after(lambda it: it._replace(last_call=True)),
        "a_node_that_leaves_is_forgotten",
    ),
    Plant(
        docs,
        "remove_nodes",
        "reuses the round's number",
        after(lambda it: it._replace(round=0)),
        "a_round_ends_with_its_last_participant",
    ),
    Plant(
        docs,
        "remove_nodes",
        "records no size",
        after(lambda it: it._replace(size=0)),
        "a_round_of_pytorch_gets_its_size_when_it_loses_a_node",
    ),
    Plant(docs, "complete_round", "leaves no size", after(lambda it: it._replace(size=0)), _RANKS),
    Plant(docs, "participant_names", "names all that live", instead(lambda it: it.beating), _RANKS),
    Plant(
        docs, "members_by_rank", "goes by name", after(lambda names: tuple(sorted(names))), "members_are_listed_by_rank"
    ),
    Plant(docs, "close_run", "drops the outcome", after(lambda it: it._replace(outcome="")), "closing_keeps_the_nodes"),
    Plant(
        docs,
        "is_pytorch_node",
        "looks anywhere",
        instead(lambda node: docs.PYTORCH_SUFFIX in node),
        "pytorch_nodes_are_known_by_their_suffix",
    ),
    Plant(
        stores,
        "apply",
        "swaps blindly",
        lambda right: lambda store, swap, view: right(store, Swap(store.document, swap.document), view),
        "a_swap_compares",
    ),
    Plant(
        stores,
        "is_outdated",
        "counts the author's own withdrawal",
        lambda right: lambda request, node, view: right(request, "", view),
        "a_swap_is_outdated_if_it_removes_a_node_that_is_back",
    ),
    Plant(
        stores,
        "add_rank",
        "keeps only the last",
        instead(lambda ranks, rank: (rank,)),
        "confirmations_count_in_their_round",
    ),
    Plant(stores, "enabled", "never waits", instead(lambda store, request, view: True), "a_wait_ends_with_news"),
    Plant(
        stores,
        "views",
        "forgets losses",
        lambda right: lambda store, node, known: right(store, node, None),
        "a_known_loss_is_never_forgotten",
    ),
)
