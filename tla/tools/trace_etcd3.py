"""Translates recorded runs on etcd's v3 API into the values of ``Rendezvous3Trace``.

Ids become <<slot, attempt>>, and revisions are renumbered so that they count only the writes of the document.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import accumulate
from typing import Any

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3 import worker as machine
from rallypoint.model.etcd3.store import (
    Await,
    Created,
    Delete,
    Done,
    Grant,
    Modified,
    Node,
    NoLease,
    Put,
    Revoke,
    Txn,
    View,
)
from rallypoint.tla.tools.trace import Item, Specification, Trace
from rallypoint.tla.tools.twin_etcd3 import NO_DOCUMENT, UNTOLD, _request, _view, closed_mark, replaced
from rallypoint.tla.tools.values import canonical, show

UNKNOWN = "99.0"  # The id of any participant whose trace is missing.
NO_REQUEST = canonical({"what": "none", "by": (), "rev": 0, "doc": NO_DOCUMENT, "outcome": UNTOLD})


class _Translation:
    """Translates one trace into the specification's values."""

    def __init__(self, trace: Trace) -> None:
        self.rules = trace.rules
        self._names = {name: f"{slot}.{attempt}" for name, (slot, attempt) in trace.names.items()}
        self._version = machine.version_key(self.rules)
        self._items = trace.items
        self._revisions = sorted(set(self._written()))

    def _written(self) -> Iterator[int]:
        """Yield the revision of each write of the document, even if its reply was lost."""
        for item in self._items:
            for node in getattr(item.reply, "view", ()):
                if node.key == self._version:
                    yield from (node.created, node.modified)
            compared = getattr(item.request, "compare", ())
            yield from (it.revision for it in compared if it.key == self._version and it.revision)
            done = isinstance(item.request, Txn) and isinstance(item.reply, Done) and item.reply.held
            if done and any(isinstance(it, Put) and it.key == self._version for it in item.request.then):
                yield item.index

    def _revision(self, live: int) -> int:
        return bisect_right(self._revisions, live)

    def _name(self, live: str) -> str:
        """Translate the id of a node or the name of a lease."""
        own = live.removesuffix(machine.CLOSING_LEASE_SUFFIX)
        return self._names.get(own, UNKNOWN) + live[len(own) :]

    def _key(self, live: str) -> str:
        for prefix in (machine.worker_key(self.rules, ""), machine.confirmed_key(self.rules, "")):
            if live.startswith(prefix):
                return prefix + self._name(live.removeprefix(prefix))
        return live

    def _value(self, key: str, value: str) -> str:
        if key.startswith(machine.confirmed_key(self.rules, "")):
            return str(self._revision(int(value)))
        if key == machine.closed_key(self.rules):
            outcome, _, version = value.partition(" ")
            return f"{outcome} {self._revision(int(version))}" if version else value
        if key != self._version:
            return value
        try:
            document = docs.parse(value)
        except BrokenDocumentError:
            # Any document that no node can have written will do in place of a broken one.
            return docs.render(docs.open_round(UNKNOWN, 1, 1))
        members = tuple(map(self._name, document.members))
        return docs.render(replace(document, leader=self._name(document.leader), members=members, address=""))

    def _node(self, node: Node, opened: int) -> Node:
        """Translate a key. ``opened`` is the revision at which the document was created.

        For any other key, the new ``modified`` says only whether it was written after that.
        """
        of_document = node.key == self._version
        return Node(
            self._key(node.key),
            self._value(node.key, node.value),
            self._revision(node.created) if of_document else node.created,
            self._revision(node.modified) if of_document else self._revision(opened) + (node.modified > opened),
        )

    def _seen(self, view: View) -> dict[str, object]:
        opened = next((node.created for node in view if node.key == self._version), 0)
        nodes = tuple(sorted(self._node(node, opened) for node in view))
        return {**_view(self.rules, nodes), "closed": closed_mark(self.rules, nodes)}

    def _write(self, write: Put | Delete) -> Put | Delete:
        if isinstance(write, Delete):
            return write
        lease = None if write.lease is None else self._name(write.lease)
        return Put(self._key(write.key), self._value(write.key, write.value), lease)

    def _asked(self, request: Any) -> Any:
        if isinstance(request, Grant | Revoke):
            return _request(self.rules, replace(request, lease=self._name(request.lease)))
        if not isinstance(request, Txn):
            return NO_REQUEST
        compare = tuple(
            (Created if isinstance(one, Created) else Modified)(one.key, self._revision(one.revision))
            for one in request.compare
        )
        return _request(self.rules, Txn(compare, tuple(map(self._write, request.then))))

    def events(self) -> list[Mapping[str, str]]:
        """Translate all items. Each names the position of the next in its slot, if TLC may take that one early."""
        events, frees = [], dict[int, frozenset[int]]()
        reached = list(accumulate((item.index for item in self._items), max, initial=0))
        for position, item in reversed(list(enumerate(self._items, 1))):
            is_step = item.kind not in ("ask", "sent")
            freed = frees.get(item.slot, frozenset()) if is_step else frozenset()
            events.append(self._event(item, freed, reached[position - 1]))
            if is_step:
                frees[item.slot] = frozenset(() if item.earliest is None else (position,))
        return events[::-1]

    def _event(self, item: Item, frees: frozenset[int], reached: int) -> Mapping[str, str]:
        values = {
            "earliest": 0 if item.earliest is None else item.earliest + 1,
            "frees": frees,
            "counted": self._revision(reached),
            "ask": self._asked(item.request),
            "all": isinstance(item.request, Await) and item.request.prefix == machine.root_prefix(self.rules),
            "held": getattr(item.reply, "held", False),
            "unleased": isinstance(item.reply, NoLease),
            "view": canonical(self._seen(getattr(item.reply, "view", ()))),
            "version": self._revision(item.met[0]),
        }
        return {name: show(value) for name, value in values.items()}


ETCD3 = Specification(
    "Rendezvous3",
    "store, late, w, left, hist, trace, pos, past, ready, copies",
    lambda trace: {"Others": frozenset(trace.others)},
    lambda trace, _: _Translation(trace).events(),
    replaced,
)
