"""The contracts of ``model/etcd/document.py``.

They are deterministic functions of simple values, so hypothesis, CrossHair and the mutation tests can all run them.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import fields, replace
from itertools import pairwise
from typing import Any

from broken_texts import BROKEN
from contract import Contract
from hypothesis import strategies as st

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.document import Document

STATUS_ROWS = {(row.source, row.name, row.target) for row in docs.TRANSITIONS}


def grow(moves: list[int], places: int, owned: bool, extra: tuple[tuple[str, str], ...] = ()) -> list[Document]:
    """Return the successive documents of one version. Each move is a step that the status allows, and 7 closes."""
    documents = [replace(docs.publish(1, (1, places) if owned else None), extra=extra)]
    for move in moves:
        documents.append(_grown(documents[-1], move, places, owned))
    return documents


def _grown(document: Document, move: int, places: int, owned: bool) -> Document:
    if move == 7:
        return docs.close(document)
    if document.status == docs.JOINABLE:
        if move == 6 and document.participants:
            return docs.freeze(document)
        return docs.join(document, f"{docs.size(document)}.0" if owned else None, places)
    if document.status == docs.FROZEN:
        return docs.confirm(document, f"k{move % max(1, docs.size(document))}", once=owned)
    if document.status == docs.FINAL:
        return docs.announce(document, f"{move}.1" if owned else None)
    return document


def last(moves: list[int], places: int, owned: bool) -> Document:
    return grow(moves, places, owned)[-1]


def frozen(size: int, confirmed: list[int]) -> Document:
    return Document(docs.FROZEN, 1, tuple(range(size)), tuple(f"k{key}" for key in confirmed))


# ------------------------------------------------------------------------------------------------------- wire format


def round_trip(moves: list[int], places: int, owned: bool, extra: dict[str, Any]) -> None:
    """Every document that the protocol can produce is read back unchanged, and has only one text."""
    fields = tuple(sorted((f"x_{name}", json.dumps(value)) for name, value in extra.items()))
    for document in [docs.setup("0.0" if owned else None), *grow(moves, places, owned, fields)]:
        text = docs.render(document)
        assert docs.parse(text) == document
        assert docs.render(docs.parse(text)) == text


def the_text_is_compatible_with_pytorch(moves: list[int], places: int) -> None:
    """A document without owners has the same bytes as a dictionary that is changed field by field and dumped."""
    assert docs.render(docs.setup(None)) == json.dumps({"status": "setup"})
    wire: dict[str, Any] = {"status": "joinable", "version": "1", "participants": []}
    document = docs.publish(1, None)
    for move in moves:
        assert docs.render(document) == json.dumps(wire)
        document = _grown(document, move, places, False)
        _pytorch(wire, move, places)
    assert docs.render(document) == json.dumps(wire)


def _pytorch(wire: dict[str, Any], move: int, places: int) -> None:
    """Apply one step to the dictionary, without using the functions under test."""
    members = wire["participants"]
    if move == 7:
        wire["status"] = "closed"
    elif wire["status"] == "joinable":
        if move != 6 or not members:
            members.append(max(members, default=-1) + 1)
            if len(members) < places:
                return
        wire["status"], wire["keep_alives"] = "frozen", []
    elif wire["status"] == "frozen":
        wire["keep_alives"].append(f"k{move % len(members)}")
        if len(wire["keep_alives"]) == len(members):
            wire["status"], wire["num_workers_waiting"] = "final", 0
    elif wire["status"] == "final":
        wire["num_workers_waiting"] += 1


def parsing_raises_only_broken_document_errors(text: str) -> None:
    """Any text either parses or raises BrokenDocumentError. A text that parses has one normal form."""
    try:
        document = docs.parse(text)
    except BrokenDocumentError:
        return
    assert docs.parse(docs.render(document)) == document


def known_invalid_texts_are_rejected(which: str) -> None:
    try:
        document = docs.parse(BROKEN[which])
    except BrokenDocumentError:
        return
    raise AssertionError(f"{which}: taken as {document}")


def impossible_values_are_rejected(moves: list[int], field: str, value: Any) -> None:
    """A known field with a value that the protocol cannot produce is an error."""
    wire = json.loads(docs.render(last(moves, 3, True)))
    wire[field] = value
    parsing_raises_only_broken_document_errors(json.dumps(wire))
    try:
        document = docs.parse(json.dumps(wire))
    except BrokenDocumentError:
        return
    assert _plausible(field, value), f"{field}={value!r} was taken as {document}"


def _plausible(field: str, value: Any) -> bool:
    if field == "status":
        return value in docs.STATUSES
    if value is None:
        return True
    if field == "version":
        return isinstance(value, str) and value != "" and set(value) <= set("0123456789")
    if field == "num_workers_waiting":
        return type(value) is int and value >= 0
    if field == "participants":
        return isinstance(value, list) and all(type(rank) is int for rank in value)
    if field in ("keep_alives", "waiters"):
        return isinstance(value, list) and all(isinstance(key, str) for key in value)
    if field in ("creator", "outcome"):
        return isinstance(value, str)
    if field == "address":
        host, _, port = value.rpartition(":") if isinstance(value, str) else ("", "", "")
        return host != "" and port != "" and set(port) <= set("0123456789")
    if field == "bounds":
        two = isinstance(value, list) and len(value) == 2 and all(type(bound) is int for bound in value)
        return two and 1 <= value[0] <= value[1]
    return isinstance(value, dict) and all(
        rank != "" and set(rank) <= set("0123456789") and isinstance(owner, str) for rank, owner in value.items()
    )


def missing_fields_are_rejected(moves: list[int], field: str) -> None:
    """A document is rejected if it lacks a field that its status needs."""
    document = last(moves, 3, False)
    wire = json.loads(docs.render(document))
    if field not in wire:
        return
    del wire[field]
    needed = {
        docs.JOINABLE: {"status", "version", "participants"},
        docs.FROZEN: {"status", "version", "participants", "keep_alives"},
        docs.FINAL: {"status", "version", "participants", "keep_alives", "num_workers_waiting"},
        docs.CLOSED: {"status"},
    }[document.status]
    try:
        docs.parse(json.dumps(wire))
    except BrokenDocumentError:
        assert field in needed
    else:
        assert field not in needed


# ------------------------------------------------------------------------------------------------------- transitions


def unknown_fields_survive(moves: list[int], places: int, owned: bool, name: str, value: Any) -> None:
    """An unknown field stays in the text, unchanged, after every transition."""
    for document in grow(moves, places, owned, ((f"x_{name}", json.dumps(value)),)):
        assert json.loads(docs.render(document)).get(f"x_{name}", ...) == value


def bounds_stay(moves: list[int], places: int) -> None:
    """The bounds with which a version was opened are in all its later documents."""
    for document in grow(moves, places, True):
        assert docs.parse(docs.render(document)).bounds == (1, places)


def every_step_is_in_the_table(moves: list[int], places: int, owned: bool) -> None:
    """Every change is a row of TRANSITIONS."""
    documents = grow(moves, places, owned)
    for before, after in pairwise(documents):
        if before.status == docs.CLOSED:
            continue
        if after.status == docs.CLOSED:
            name = "close"
        elif before.status == docs.JOINABLE:
            name = "join" if docs.size(after) > docs.size(before) else "freeze"
        else:
            name = "confirm" if before.status == docs.FROZEN else "announce"
        assert (before.status, name, after.status) in STATUS_ROWS


def setup_and_publish(version: int, owned: bool) -> None:
    """A setup marker names only its creator. A new version is joinable and empty."""
    assert docs.setup("0.0" if owned else None) == Document("setup", creator="0.0" if owned else None)
    bounds = (1, version) if owned else None
    assert docs.publish(version, bounds) == Document("joinable", version, (), bounds=bounds)


def join_takes_the_next_rank(size: int, places: int, owned: bool) -> None:
    """A join takes the rank ``size`` and adds only that. The last place freezes the version, and no join follows."""
    owners = tuple((rank, f"w{rank}") for rank in range(size)) if owned else None
    before = Document("joinable", 4, tuple(range(size)), owners=owners)
    try:
        after = docs.join(before, "me" if owned else None, places)
    except ValueError:
        assert size >= places
        return
    assert size < places
    full = size + 1 == places
    assert after == Document(
        "frozen" if full else "joinable",
        4,
        (*range(size), size),
        keep_alives=() if full else None,
        owners=(*owners, (size, "me")) if owners is not None else None,
    )


def rank_is_remembered(moves: list[int], places: int) -> None:
    """The owner of a slot finds its rank in every later document. A node that has not joined finds none."""
    documents = grow(moves, places, True)
    for before, after in pairwise(documents):
        assert docs.rank_of(after, "stranger") is None
        for rank in range(docs.size(before)):
            assert docs.rank_of(after, f"{rank}.0") == rank


def first_slot_counts(first: int, second: int) -> None:
    """A node with two slots has the rank of the first. Under the HARDENED rules, no node has two."""
    owners = tuple((rank, "me" if rank in (first, second) else "other") for rank in range(4))
    found = docs.rank_of(Document("frozen", 1, (0, 1, 2, 3), (), owners=owners), "me")
    assert found == (min(first, second) if min(first, second) < 4 else None)


def the_first_owner_leads(first: int, second: int) -> None:
    """PyTorch's nodes own no slot, so they never lead."""
    owners = tuple((rank, f"{rank}.0") for rank in sorted({first, second}))
    document = Document("frozen", 1, tuple(range(6)), (), owners=owners)
    assert docs.leader(document) == f"{min(first, second)}.0"
    assert docs.leader(replace(document, owners=None)) is None


def all_confirm_at_once(size: int, confirmed: list[int]) -> None:
    """The result is the same as if the keys had been added one by one."""
    one, keys = frozen(size, confirmed), [f"k{rank}" for rank in range(size)]
    after = docs.confirm(one, *keys, once=True)
    assert after.keep_alives == (*(one.keep_alives or ()), *(key for key in keys if key not in (one.keep_alives or ())))
    _is_final_iff(after, len({*(one.keep_alives or ()), *keys}) == size)


def freeze_keeps_the_participants(size: int) -> None:
    """Freezing changes the status and opens the list of confirmations."""
    ranks = tuple(range(size))
    assert docs.freeze(Document("joinable", 2, ranks)) == Document("frozen", 2, ranks, keep_alives=())


def confirm_once(size: int, confirmed: list[int], key: int) -> None:
    """Under the HARDENED rules a key counts once. The version is final when each participant has its own key."""
    after = docs.confirm(frozen(size, confirmed), f"k{key}", once=True)
    assert after.keep_alives is not None
    assert f"k{key}" in after.keep_alives
    assert after.keep_alives.count(f"k{key}") == max(1, confirmed.count(key))
    assert after.keep_alives[: len(confirmed)] == tuple(f"k{other}" for other in confirmed)
    _is_final_iff(after, len({*confirmed, key}) == size)


def confirm_counting(size: int, confirmed: list[int], key: int) -> None:
    """Under PyTorch's rules repetitions count. The version is final at as many confirmations as participants."""
    after = docs.confirm(frozen(size, confirmed), f"k{key}", once=False)
    assert after.keep_alives == tuple(f"k{other}" for other in [*confirmed, key])
    _is_final_iff(after, len(confirmed) + 1 == size)


def _is_final_iff(document: Document, done: bool) -> None:
    assert document.status == ("final" if done else "frozen")
    assert document.num_workers_waiting == (0 if done else None)


def confirm_twice_is_once(size: int, confirmed: list[int], key: int) -> None:
    """Repeating a confirmation changes nothing. The last one cannot be repeated, because the version is then final."""
    once = docs.confirm(frozen(size, confirmed), f"k{key}", once=True)
    if once.status == "frozen":
        assert docs.confirm(once, f"k{key}", once=True) == once


def full_confirmation_needs_distinct_keys(size: int, confirmed: list[int]) -> None:
    assert docs.is_fully_confirmed(frozen(size, confirmed)) == (len(set(confirmed)) == size)


def announce_counts_once(waiting: list[int], me: int) -> None:
    """A node with an id is counted and listed once. A node without one is counted at each announcement."""
    listed = tuple(dict.fromkeys(f"{waiter}.0" for waiter in waiting))
    before = Document("final", 1, (0,), ("k",), len(listed), waiters=listed or None)
    after = docs.announce(before, f"{me}.0")
    new = me not in waiting
    assert after.num_workers_waiting == len(listed) + new
    assert after.waiters == (*listed, *([f"{me}.0"] if new else []))
    assert docs.announce(after, f"{me}.0") == after
    counted = docs.announce(before, None)
    assert counted == replace(before, num_workers_waiting=len(listed) + 1)


def close_changes_only_the_status(moves: list[int], owned: bool) -> None:
    """A run without a document can be closed, too. Closing twice has the same result as closing once."""
    document = last(moves, 3, owned)
    assert docs.close(document) == replace(document, status="closed")
    assert docs.close(docs.close(document)) == docs.close(document)
    assert docs.close(None) == Document("closed")


def wrong_status_is_refused(status: int, size: int) -> None:
    """A transition that the status does not allow raises ValueError."""
    name = docs.STATUSES[status]
    document = Document(name, 1, tuple(range(size)), (), 0)
    calls: tuple[tuple[str, Callable[[], Document]], ...] = (
        ("joinable", lambda: docs.join(document, "me", size + 2)),
        ("joinable", lambda: docs.freeze(document)),
        ("frozen", lambda: docs.confirm(document, "k", once=True)),
        ("final", lambda: docs.announce(document, "me")),
    )
    for allowed, call in calls:
        try:
            call()
        except ValueError as error:
            assert name != allowed
            assert name in str(error)  # noqa: PT017
        else:
            assert name == allowed


def size_is_the_participants(size: int) -> None:
    assert docs.size(Document("frozen", 1, tuple(range(size)))) == size
    assert docs.size(Document("setup")) == 0


# ---------------------------------------------------------------------------------------------------------- the table

_moves = st.lists(st.integers(0, 7), max_size=9)
_places = st.integers(1, 4)
_size = st.integers(0, 4)
_keys = st.lists(st.integers(0, 4), max_size=5)
_json = st.recursive(
    st.none() | st.booleans() | st.integers(-3, 10**20) | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(max_size=2), inner, max_size=2),
    max_leaves=4,
)
_names = st.text(max_size=3)
_fields = st.sampled_from([field.name for field in fields(Document) if field.name != "extra"])
_lists: list[Any] = [["k"], [0], [True], [1, 0], [1, 2], [2, 1], [1, 1, 1]]
_strange = _json | st.sampled_from(
    [
        "",
        "1",
        "-1",
        "1.0",
        "٣",
        "setup",
        "host:1",
        ":1",
        "host:",
        -1,
        0,
        True,
        1.5,
        *_lists,
        {"0": "a"},
        {"x": "a"},
        {"0": 1},
    ]
)
_flag = st.booleans()
_text = (
    st.text(max_size=12)
    | _json.map(json.dumps)
    | st.builds(
        lambda fields: json.dumps(
            {
                "status": "final",
                "version": "1",
                "participants": [0],
                "keep_alives": ["k"],
                "num_workers_waiting": 0,
                **fields,
            }
        ),
        st.dictionaries(_fields, _strange, max_size=3),
    )
)


def numbers_are_short_decimal_texts(number: int, sign: int) -> None:
    """``is_number`` accepts what ``int`` reads back unchanged, and no signed, empty or overlong text."""
    assert docs.is_number(str(number))
    assert not docs.is_number(("-", "+", " ")[sign] + str(number))
    assert not docs.is_number("")
    assert not docs.is_number("1" * 19)


CONTRACTS = (
    Contract(numbers_are_short_decimal_texts, {"number": st.integers(0, 99), "sign": st.integers(0, 2)}),
    Contract(
        round_trip,
        {"moves": _moves, "places": _places, "owned": _flag, "extra": st.dictionaries(_names, _json, max_size=2)},
        symbolic=False,
    ),
    Contract(the_text_is_compatible_with_pytorch, {"moves": _moves, "places": _places}, symbolic=False),
    Contract(parsing_raises_only_broken_document_errors, {"text": _text}, symbolic=False),
    Contract(known_invalid_texts_are_rejected, {"which": st.sampled_from(sorted(BROKEN))}, symbolic=False),
    Contract(impossible_values_are_rejected, {"moves": _moves, "field": _fields, "value": _strange}, symbolic=False),
    Contract(missing_fields_are_rejected, {"moves": _moves, "field": _fields}, symbolic=False),
    Contract(
        unknown_fields_survive,
        {"moves": _moves, "places": _places, "owned": _flag, "name": _names, "value": _json},
        symbolic=False,
    ),
    Contract(bounds_stay, {"moves": _moves, "places": _places}, symbolic=False),
    Contract(
        every_step_is_in_the_table,
        {"moves": _moves, "places": _places, "owned": _flag},
    ),
    Contract(setup_and_publish, {"version": st.integers(1, 99), "owned": _flag}),
    Contract(join_takes_the_next_rank, {"size": _size, "places": _places, "owned": _flag}),
    Contract(rank_is_remembered, {"moves": _moves, "places": _places}),
    Contract(first_slot_counts, {"first": st.integers(0, 5), "second": st.integers(0, 5)}),
    Contract(the_first_owner_leads, {"first": st.integers(0, 5), "second": st.integers(0, 5)}),
    Contract(all_confirm_at_once, {"size": _size, "confirmed": _keys}),
    Contract(freeze_keeps_the_participants, {"size": _size}),
    Contract(confirm_once, {"size": _size, "confirmed": _keys, "key": st.integers(0, 4)}),
    Contract(confirm_counting, {"size": _size, "confirmed": _keys, "key": st.integers(0, 4)}),
    Contract(confirm_twice_is_once, {"size": _size, "confirmed": _keys, "key": st.integers(0, 4)}),
    Contract(full_confirmation_needs_distinct_keys, {"size": _size, "confirmed": _keys}),
    Contract(announce_counts_once, {"waiting": _keys, "me": st.integers(0, 4)}),
    Contract(close_changes_only_the_status, {"moves": _moves, "owned": _flag}),
    Contract(wrong_status_is_refused, {"status": st.integers(0, 4), "size": _size}),
    Contract(size_is_the_participants, {"size": _size}),
)
