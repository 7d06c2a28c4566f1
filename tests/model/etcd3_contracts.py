"""The contracts of the document and the store in ``model/etcd3``, and bugs that break each of them."""

from __future__ import annotations

import json
from dataclasses import replace

from contract import Contract
from hypothesis import strategies as st
from plants import Plant, after, instead

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3 import store as etcd
from rallypoint.model.etcd3.document import FINAL, FROZEN, JOINABLE, Document
from rallypoint.model.etcd3.store import Await, Created, Delete, Done, Grant, Modified, NoLease, Put, Revoke, Store, Txn

NAMES = ("a", "b", "c")
STATUSES = (JOINABLE, FROZEN, FINAL, "other")


def each_transition_changes_its_own_fields(size: int, low: int, waiting: int) -> None:
    """A version keeps its leader and its bounds. Thawing undoes all that freezing has done."""
    members = NAMES[:size]
    opened = docs.open_round("a", low, 3)
    assert opened == Document(JOINABLE, "a", low, 3, (), "", 0)
    frozen = docs.freeze(opened, list(members))
    assert frozen == Document(FROZEN, "a", low, 3, members, "", 0)
    assert docs.thaw(frozen) == opened
    final = docs.finalise(frozen, "host:1")
    assert final == Document(FINAL, "a", low, 3, members, "host:1", 0)
    assert docs.set_waiting(final, waiting) == Document(FINAL, "a", low, 3, members, "host:1", waiting)


def documents_survive_their_text(size: int, low: int, waiting: int) -> None:
    """The stored text has these names in this order and no spaces."""
    document = Document(FINAL, "a", low, 3, NAMES[:size], "h:1", waiting)
    members = ",".join(f'"{name}"' for name in NAMES[:size])
    text = f'{{"status":"final","leader":"a","min":{low},"max":3,"members":[{members}],'
    text += f'"address":"h:1","waiting":{waiting}}}'
    assert docs.render(document) == text
    assert docs.parse(text) == document


def only_what_a_leader_writes_is_read(status: int, members: list[int], low: int, high: int) -> None:
    """A joinable version has no members. Any other lists the leader first, no node twice, and at most max nodes."""
    names = [NAMES[place] for place in members]
    is_list_right = names[:1] == ["a"] and len(set(names)) == len(names) <= high
    is_sound = 1 <= low <= high and (not names if status == 0 else status < 3 and is_list_right)
    try:
        docs.parse(json.dumps({"status": STATUSES[status], "leader": "a", "min": low, "max": high, "members": names}))
    except BrokenDocumentError:
        assert not is_sound
    else:
        assert is_sound


KEYS = ("/a/x", "/a/y", "/b")
LEASES = (None, "l", "m")
Write = tuple[int, int]
"""A write, encoded as two numbers: the key, and the lease of a put or 3 for a delete."""


def write_of(write: Write, value: str = "new") -> etcd.Write:
    return Delete(KEYS[write[0]]) if write[1] == 3 else Put(KEYS[write[0]], value, LEASES[write[1]])


def store_after(writes: list[Write]) -> Store:
    """Return a store with both leases after these writes. Before them, revision 1 created /a/y and 2 modified it."""
    store = Store((etcd.Node("/a/y", "old", 1, 2, "l"),), ("l", "m"), 2)
    for write in writes:
        store, _ = etcd.apply(store, Txn((), (write_of(write, "old"),)))
    return store


def a_write_changes_one_key(writes: list[Write], write: Write) -> None:
    """A put takes the next revision, and the key keeps the one that created it. Deleting nothing takes no revision."""
    store, key = store_after(writes), KEYS[write[0]]
    changed, reply = etcd.apply(store, Txn((), (write_of(write),)))
    old, others = store.get(key), [node for node in store.nodes if node.key != key]
    now = store.revision + (write[1] != 3 or old is not None)
    new = [] if write[1] == 3 else [etcd.Node(key, "new", now if old is None else old.created, now, LEASES[write[1]])]
    assert (changed, reply) == (Store(tuple(sorted(others + new)), store.leases, now), Done(True, ()))


def compares_choose_the_branch(place: int, created: int, modified: int) -> None:
    """``then`` runs only if all comparisons hold. An absent key has revision 0, and the read sees the writes."""
    compares = (Created(KEYS[place], created), Modified(KEYS[place], modified))
    txn = Txn(compares, (Put("/b", "then", None),), (Put("/b", "otherwise", None),), "/b")
    held = (created, modified) == ((1, 2) if place == 1 else (0, 0))
    _, reply = etcd.apply(store_after([]), txn)
    assert reply == Done(held, (etcd.Node("/b", "then" if held else "otherwise", 3, 3),))


def a_transaction_is_atomic(first: int, second: int, is_revoked: bool) -> None:
    """The writes share one revision. None is applied if one of them names a lease that has ended."""
    store = replace(store_after([]), leases=("l",) if is_revoked else ("l", "m"))
    changed, reply = etcd.apply(store, Txn((), (write_of((0, first)), write_of((2, second)))))
    if is_revoked and 2 in (first, second):
        assert (changed, reply) == (store, NoLease())
    else:
        assert [(node.created, node.modified) for node in changed.nodes] == [(3, 3), (1, 2), (3, 3)]


def a_lease_takes_its_keys_along(writes: list[Write], lease: int) -> None:
    """The keys are deleted in one revision when the lease is revoked or expires. A new grant does not restore them."""
    store, name = store_after(writes), ("l", "m")[lease]
    kept = tuple(node for node in store.nodes if node.lease != name)
    ended = Store(kept, (("m",), ("l",))[lease], store.revision + (len(kept) < len(store.nodes)))
    assert etcd.expire(store, name) == ended
    assert etcd.apply(store, Revoke(name)) == (ended, Done())
    assert etcd.apply(ended, Grant(name, 10)) == (replace(ended, leases=("l", "m")), Done())


def repeating_a_lease_request_changes_nothing(writes: list[Write], revokes: bool) -> None:
    request = Revoke("l") if revokes else Grant("n", 10)
    once, _ = etcd.apply(store_after(writes), request)
    assert etcd.enabled(once, request)
    assert etcd.apply(once, request) == (once, Done())


def a_watch_waits_for_its_prefix(writes: list[Write], write: Write) -> None:
    store = store_after(writes)
    seen = tuple(node for node in store.nodes if node.key != "/b")
    assert etcd.apply(store, Await("/a/")) == (store, Done(True, seen))
    assert etcd.enabled(store, Await("/a/"))
    changed, _ = etcd.apply(store, Txn((), (write_of(write),)))
    assert etcd.enabled(changed, Await("/a/", seen)) == (changed != store and KEYS[write[0]] != "/b")


_few, _three, _revision = st.integers(1, 3), st.integers(0, 2), st.integers(0, 2)
_write = st.tuples(_three, st.integers(0, 3))
_writes = st.lists(_write, max_size=2)
_document = {"size": _few, "low": _few, "waiting": _three}

CONTRACTS = (
    Contract(each_transition_changes_its_own_fields, _document),
    Contract(documents_survive_their_text, _document, symbolic=False),
    Contract(
        only_what_a_leader_writes_is_read,
        {"status": st.integers(0, 3), "members": st.lists(_three, max_size=3), "low": _three, "high": _few},
        symbolic=False,
    ),
    Contract(a_write_changes_one_key, {"writes": _writes, "write": _write}),
    Contract(compares_choose_the_branch, {"place": _three, "created": _revision, "modified": _revision}),
    Contract(a_transaction_is_atomic, {"first": _three, "second": _three, "is_revoked": st.booleans()}),
    Contract(a_lease_takes_its_keys_along, {"writes": _writes, "lease": st.integers(0, 1)}),
    Contract(repeating_a_lease_request_changes_nothing, {"writes": _writes, "revokes": st.booleans()}),
    Contract(a_watch_waits_for_its_prefix, {"writes": _writes, "write": _write}),
)

_TRANSITIONS = "each_transition_changes_its_own_fields"
PLANTS = (
    Plant(docs, "open_round", "swaps the bounds", after(lambda it: replace(it, min=it.max, max=it.min)), _TRANSITIONS),
    Plant(docs, "freeze", "reverses the ranks", after(lambda it: replace(it, members=it.members[::-1])), _TRANSITIONS),
    Plant(docs, "thaw", "keeps the members", instead(lambda it: replace(it, status=JOINABLE)), _TRANSITIONS),
    Plant(docs, "finalise", "has no address", after(lambda it: replace(it, address="")), _TRANSITIONS),
    Plant(
        docs, "set_waiting", "counts to one", after(lambda it: replace(it, waiting=min(it.waiting, 1))), _TRANSITIONS
    ),
    Plant(docs, "render", "adds spaces", after(lambda text: text.replace(",", ", ")), "documents_survive_their_text"),
    Plant(docs, "parse", "checks nothing", instead(json.loads), "only_what_a_leader_writes_is_read"),
    Plant(etcd, "_write", "takes no revision", after(lambda it: replace(it, revision=2)), "a_write_changes_one_key"),
    Plant(etcd, "_holds", "always", instead(lambda store, compare: True), "compares_choose_the_branch"),
    Plant(
        etcd,
        "_write",
        "does the first only",
        lambda right: lambda store, writes: right(store, writes[:1]),
        "a_transaction_is_atomic",
    ),
    Plant(
        etcd,
        "expire",
        "leaves the keys",
        lambda right: lambda store, lease: replace(right(store, lease), nodes=store.nodes),
        "a_lease_takes_its_keys_along",
    ),
    Plant(
        etcd,
        "apply",
        "counts each request",
        after(lambda it: (replace(it[0], revision=it[0].revision + 1), it[1])),
        "repeating_a_lease_request_changes_nothing",
    ),
    Plant(etcd, "enabled", "never waits", instead(lambda store, request: True), "a_watch_waits_for_its_prefix"),
)
