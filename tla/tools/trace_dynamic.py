"""Translates recorded runs of the dynamic rendezvous into the values of ``DynamicTrace``.

Nodes are numbered in the order of their names, because ranks follow that order. An address is represented by the node
that published it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import fields, replace
from typing import Any

from rallypoint.impl.dynamic.trace import INDEXES_PER_STATE, Poll, view_of
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import Await, Find, Publish, View
from rallypoint.model.dynamic.worker import Worker
from rallypoint.tla.tools.trace import Item, Specification, Tables, Trace, record
from rallypoint.tla.tools.twin_dynamic import UNSEEN, _address, _document, _id, _worker
from rallypoint.tla.tools.values import canonical, show

UNKNOWN = "0.2"  # The id of any node whose trace is missing.


class _Translation:
    """Translates one trace into the specification's values."""

    def __init__(self, trace: Trace, tables: Tables) -> None:
        self._tables = tables
        self._ids = {name: f"{number}.1" for number, name in enumerate(sorted(trace.names))}
        self._addresses: dict[tuple[int, str], str] = {}
        self._documents: dict[Document, str] = {}

    def _name(self, live: str) -> str:
        return self._ids.get(live, UNKNOWN)

    def _names(self, live: Iterable[str]) -> tuple[str, ...]:
        return tuple(map(self._name, live))

    def _address(self, number: int, live: str | None) -> str:
        return self._addresses.get((number, live), f"{UNKNOWN}@{number}") if live else ""

    def _document(self, live: Document) -> str:
        if live not in self._documents:
            renamed = live._replace(
                participants=tuple((self._name(node), rank) for node, rank in live.participants),
                waiting=self._names(live.waiting),
                spares=self._names(live.spares),
                beating=self._names(live.beating),
            )
            self._documents[live] = self._tables.document(canonical(_document(renamed)))
        return self._documents[live]

    def _view(self, view: View | None) -> str:
        document, lost = view or UNSEEN
        return record({"document": self._document(document), "lost": show(frozenset(map(_id, self._names(lost))))})

    def _field(self, request: Any, value: Any) -> str:
        match value:
            case Document():
                return self._document(value)
            case View() | None:
                return self._view(value)
            case str():
                return show(canonical(_address(self._address(request.round, value))))
        return show(frozenset(value) if isinstance(value, tuple) else value)

    def _ask(self, request: Any) -> str:
        request = Await() if request is None or isinstance(request, Poll) else request
        parts = {it.name: self._field(request, getattr(request, it.name)) for it in fields(request) if it.compare}
        return record({"what": show(type(request).__name__.lower()), **parts})

    def _start(self, live: Worker) -> Worker:
        """Translate a node's state at the start of an attempt. Only the model checks what no start should have."""
        names = {"id": self._name(live.id), "expected": self._names(live.expected), "roster": self._names(live.roster)}
        return replace(live, seen=None, address=self._address(-1, live.address), **names)  # type: ignore[arg-type]

    def event(self, item: Item) -> Mapping[str, str]:
        request, value = item.request, getattr(item.reply, "value", None)
        if isinstance(request, Publish):
            self._addresses[request.round, request.address] = f"{self._name(item.by)}@{request.round}"
        address = (request.round, value) if isinstance(request, Find) else (item.met[0], item.address)
        values = {
            "id": _id(self._name(item.by)),
            "life": item.index // INDEXES_PER_STATE,
            "changes": item.index % INDEXES_PER_STATE,
            "found": value is not None,
            "address": _address(self._address(*address)),
            "let_go": getattr(request, "let_go", False),
            "has_left": item.has_left,
            "waiting": getattr(item.reply, "waiting", 0),
            "version": item.met[0],
        }
        start = show(_worker(self._start(item.worker)) if item.kind in ("attempt", "close") else ())
        shown = {"ask": self._ask(request), "view": self._view(view_of(item.reply)), "worker": start}
        return shown | {name: show(canonical(it)) for name, it in values.items()}


def _own(trace: Trace) -> Mapping[str, Any]:
    slots = (trace.names[name][0] for name in sorted(trace.names))
    return {"Others": frozenset(number for number, slot in enumerate(slots) if slot in trace.others)}


DYNAMIC = Specification(
    "Dynamic",
    "store, w, left, hist, trace, pos, life, changes, late, said",
    _own,
    lambda trace, tables: map(_Translation(trace, tables).event, trace.items),
)
