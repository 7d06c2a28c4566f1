"""Translates recorded runs on etcd's v2 API into the values of ``RendezvousTrace``.

Ids become <<slot, attempt>>, and versions are renumbered. The first version comes from etcd's index, which is 0 in the
specification. A newly created counter holds the highest number so far, and each increment continues from there.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.document import Document
from rallypoint.model.etcd.rules import Rules, active_version_key, version_counter_key
from rallypoint.model.text import is_number
from rallypoint.tla.tools.trace import Item, Specification, Tables, Trace
from rallypoint.tla.tools.twin_etcd import _document, _key, replaced
from rallypoint.tla.tools.values import Value, canonical, show

UNKNOWN = "99.0"  # The id of any participant whose trace is missing.
ANY = -9
NODES_WITH = {"keep_alive_created": "Creating", "unique_placeholders": "Numbering"}
"""For each rule that only some nodes of a run may have, the constant that holds their slots."""
_KEY = re.compile(r"/v_(\d{1,18})/(alive|waiter|rank)_([^/]+)")
_DIRECTORY = re.compile(r"/v_(\d{1,18})")


class _Translation:
    """Translates one trace into the specification's values."""

    def __init__(self, trace: Trace, tables: Tables) -> None:
        self._trace = trace
        self._tables = tables
        self._active, self._counter = active_version_key(trace.rules), version_counter_key(trace.rules)
        self._root = trace.rules.root
        self._versions: dict[int, int] = {}
        self._next: dict[int, int] = {}  # For each slot, the next version according to its last read of the counter.
        self._floor = 0
        # Translations are cached by text, because a document's version numbers are known by the time it appears.
        self._known: dict[str | None, str] = {}

    # --- version numbers -------------------------------------------------------------------------------------------

    def _count(self, item: Item) -> None:
        """Record the version numbers that a write of the counter creates, even if its reply was lost."""
        request, reply, restored = item.request, item.reply, self._trace.rules.counter_restored
        if request is None or request.key != self._counter or isinstance(reply, etcd.Failed):
            return
        if isinstance(request, etcd.Get) and isinstance(reply, etcd.Done) and is_number(reply.value or ""):
            self._next[item.slot] = 1 + max(int(reply.value or 0), reply.index if restored else 0)
        elif isinstance(request, etcd.Create) and is_number(request.value):
            self._versions.setdefault(int(request.value), self._floor)
        elif isinstance(request, etcd.Cas) and is_number(request.prev):
            before = self._versions.setdefault(int(request.prev), self._floor)
            if request.value == str(self._next.get(item.slot)):
                after = 1 + (max(before, self._floor) if restored else before)
                self._versions.setdefault(int(request.value), after)
                self._floor = max(self._floor, before if reply is None else after)

    def _version(self, live: int | None) -> int | None:
        return None if live is None else self._versions.get(live, -1)

    def _number(self, text: str | None) -> int:
        if text is None or not is_number(text):
            return -1
        return self._versions.get(int(text), ANY)

    # --- names -----------------------------------------------------------------------------------------------------

    def _id(self, live: str) -> str:
        slot, attempt = self._trace.names.get(live, (None, 0))
        return UNKNOWN if slot is None else f"{slot}.{attempt}"

    def _key(self, live: str) -> str:
        """Return the key's name in the model. All keys other than leased ones share one placeholder."""
        found = _KEY.fullmatch(live.removeprefix(self._root))
        if found is None:
            return "/v_0/rank_99"
        owner = found[3] if found[2] == "rank" and found[3].isdecimal() else self._id(found[3])
        return f"/v_{self._version(int(found[1]))}/{found[2]}_{owner}"

    def _leased(self, live: str) -> Value:
        return canonical(_key(self._key(live)))

    def _document(self, text: str | None) -> str:
        if text not in self._known:
            try:
                value = _document(None if text is None else self._renamed(docs.parse(text)))
            except BrokenDocumentError:
                value = {**_document(None), "status": "broken"}
            self._known[text] = self._tables.document(canonical(value))
        return self._known[text]

    def _renamed(self, document: Document) -> Document:
        return replace(
            document,
            version=self._version(document.version),
            address=None,
            keep_alives=None if document.keep_alives is None else tuple(map(self._key, document.keep_alives)),
            creator=None if document.creator is None else self._id(document.creator),
            owners=None if document.owners is None else tuple((rank, self._id(one)) for rank, one in document.owners),
            waiters=None if document.waiters is None else tuple(map(self._id, document.waiters)),
        )

    # --- events ----------------------------------------------------------------------------------------------------

    def event(self, item: Item) -> Mapping[str, str]:
        """Translate an item.

        The reply's fields say whether the request succeeded ("ok") or found no key ("none"), and whether it read a
        document ("doc"), a number ("n") or "keys".
        """
        self._count(item)
        request, reply = item.request, item.reply
        text, number, keys, crowd = None, 0, tuple[str, ...](), tuple[str, ...]()
        match request, reply:
            case _, etcd.Snapshot():
                text, keys, crowd = reply.value, reply.missing, reply.crowd
            case _, etcd.Listing():
                keys = tuple(key for key in reply.keys if _KEY.fullmatch(key.removeprefix(self._root)))
            case etcd.Get(), etcd.Failed():
                number = -1
            case etcd.Get(self._counter), etcd.Done():
                number = self._number(reply.value)
            case (etcd.Get(), etcd.Done()) | (etcd.Cas(self._active) | etcd.Cad(self._active), etcd.Failed()):
                text = reply.value
        return {
            "ask": self._ask(item),
            "ok": show(not isinstance(reply, etcd.Failed | None)),
            "none": show(isinstance(reply, etcd.Failed) and reply.code == etcd.NOT_FOUND),
            "doc": self._document(text),
            "n": str(number),
            "has_left": show(item.has_left),
            "keys": show(frozenset(map(self._leased, keys))),
            "crowd": show(frozenset(map(self._leased, crowd))),
            "guests": show(self._guests(request, crowd) if isinstance(request, etcd.Await) else ()),
            "version": str(self._version(item.met[0] or None) or 0),
        }

    def _guests(self, request: etcd.Await, crowd: tuple[str, ...]) -> tuple[Value, ...]:
        """Return the nodes that are admitted next, ordered by their real names, which the specification lacks."""
        if request.crowd is None or request.crowd.value is not None:
            return ()
        new = [key for key in crowd if key not in request.alive]
        return tuple(self._leased(key)[2] for key in new[: request.crowd.most - len(crowd) + len(new)])  # type: ignore[index]

    def _ask(self, item: Item) -> str:
        request = item.request
        op = "none" if request is None else type(request).__name__.lower()
        on, key, prev, new, before, number, ttl = "key", "<<>>", None, None, 0, 0, False
        if request is not None:
            ttl = getattr(request, "ttl", None) is not None
            directory = _DIRECTORY.fullmatch(request.key.removeprefix(self._root))
            if request.key == self._active:
                on = "doc"
                prev = request.seen if isinstance(request, etcd.Await) else getattr(request, "prev", None)
                new = getattr(request, "value", None)
            elif request.key == self._counter:
                on = "count"
                before = self._number(request.prev) if isinstance(request, etcd.Cas) else 0
                number = self._number(getattr(request, "value", "0")) if not isinstance(request, etcd.Get) else 0
            elif directory is not None:
                on, number = "dir", self._version(int(directory[1])) or 0
            else:
                key = show(self._leased(request.key))
        if isinstance(request, etcd.Refresh):
            op, ttl = "renew", False
        documents = f"prev |-> {self._document(prev)}, new |-> {self._document(new)}"
        return (
            f'[op |-> "{op}", on |-> "{on}", key |-> {key}, {documents}, m |-> {before}, n |-> {number}, '
            f"ttl |-> {show(ttl)}]"
        )


def _constants(trace: Trace) -> dict[str, Value]:
    slots = {
        constant: frozenset(slot for slot, rules in trace.others.items() if getattr(rules, rule))
        for rule, constant in NODES_WITH.items()
    }
    return {"Bootstrap": False, "Strict": not trace.rules.reread, **slots}


def _replaced(rules: Rules) -> Mapping[str, str]:
    """Give all nodes the rule ``rank_recovered``. With it, a node may send whatever it would send without it."""
    return replaced(replace(rules, rank_recovered=True))


ETCD = Specification(
    "Rendezvous",
    "store, w, left, hist, trace, pos, owed",
    _constants,
    lambda trace, tables: map(_Translation(trace, tables).event, trace.items),
    _replaced,
)
