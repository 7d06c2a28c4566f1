"""The kinds of workers that are simulated: the model's own, each kind with its part of the model's etcd.

May live here: which keys a request can touch, so that the model's ``apply`` is given no more than these; and the pauses
of each driver. Must not live here: time and queues (``simulation.py``).
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

from rallypoint.model.etcd import rules as rules2
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import worker
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd3 import store as etcd3
from rallypoint.model.etcd3 import worker as worker3
from simulation import Answer

HEAD = 400  # bytes of a request and its reply that are neither key nor value
MUSTER, REST = 0.0005, 0.05  # seconds, as in impl/etcd/client.py
LISTED = 250  # bytes of a keep-alive in a listing
LIMITS = {
    "etcd": ("etcd takes no v2 request above 10 MB", 10e6, 2.6),
    "rallypoint-etcd": ("etcd takes no v2 request above 10 MB", 10e6, 2.6),
    "rallypoint-etcd3": ("etcd takes no v3 request above 1.5 MB (--max-request-bytes)", 1.5 * 2**20, 1.0),
}
"""What ends the growth of the document: why, bytes of a request, and how often the document is in one (a v2 request has
the old one and the new one, URL-encoded)."""


class Version2:
    """Workers on etcd's v2 API, under the rules of PyTorch's class or of ours."""

    def __init__(self, count: int, *, upstream: bool) -> None:
        ours = rules2.Rules(count, count, root="/run")
        self.rules = rules2.upstream(ours) if upstream else ours
        self.largest = 0
        self._draw = random.Random(count)
        self._nodes = {"/run": etcd.Node(None)}
        if upstream:  # its constructor does that
            self._nodes[rules2.counter(self.rules)] = etcd.Node("0", False, 1)
        self._index = 1
        self._mustered = 0

    def start(self, number: int) -> worker.Worker:
        new = machine.fresh(self.rules, f"host-{number}-0123abcd")
        return replace(new, pc="create") if self.rules.reread else new  # the counter is there

    def want(self, one: worker.Worker) -> etcd.Request | None:
        if one.pc in worker.ENDED:
            return None
        request = machine.want(self.rules, one)
        return replace(request, alive=()) if isinstance(request, etcd.Await) else request  # nobody dies here

    def step(self, one: worker.Worker, reply: Any) -> worker.Worker:
        return machine.step(self.rules, one, reply)

    def pause(self, before: worker.Worker, after: worker.Worker) -> float:
        """PyTorch's class: up to 0.1 s before each look that precedes a write, 1 s before it starts over."""
        if after.pc in ("join_read", "confirm_read"):
            return self._draw.uniform(0, 0.1)
        return 1.0 if self.rules.reread and after.pc == "create" and before.pc != "create" else 0.0

    def place(self, request: etcd.Request) -> str:
        assert isinstance(request, etcd.Await)
        crowd = _crowd(request)
        return request.key if crowd is None else str(crowd.prefix)

    def asks(self, number: int, request: etcd.Request) -> int:
        return 1

    def _muster(self, request: etcd.Request, crowd: Any) -> Answer:
        """As the driver does it: once there are enough, give the others a moment, for as long as more of them come."""
        there = {key: node for key, node in self._nodes.items() if key.startswith(crowd.prefix)}
        there[request.key] = self._nodes[request.key]
        _, reply = etcd.apply(etcd.Store(tuple(sorted(there.items())), self._index), request)
        found = getattr(reply, "crowd", ())
        if not found:
            return Answer(None)
        before, self._mustered = self._mustered, len(found)
        if before < self._mustered < crowd.most:
            return Answer(None, later=min(REST, (crowd.most - self._mustered) * MUSTER))
        self._mustered = 0
        return Answer(reply, HEAD + LISTED * len(there))

    def answer(self, request: etcd.Request) -> Answer:
        if (crowd := _crowd(request)) is not None:
            return self._muster(request, crowd)
        touched = [request.key, *etcd._parents(request.key)]
        part = etcd.Store(tuple(sorted((key, self._nodes[key]) for key in touched if key in self._nodes)), self._index)
        if not etcd.enabled(part, request):
            return Answer(None)
        after, reply = etcd.apply(part, request)
        size = HEAD + _text(getattr(request, "prev", None)) + _text(getattr(request, "value", None))
        size += _text(getattr(reply, "value", None)) + _text(getattr(request, "prev", None))
        if after is part:
            return Answer(reply, size)
        for key in touched:
            self._nodes.pop(key, None)
        self._nodes.update(after.nodes)
        self._index = after.index
        if request.key == rules2.active(self.rules):
            self.largest = max(self.largest, _text(after.value(request.key)))
        return Answer(reply, size, (request.key, request.key.rpartition("_")[0] + "_"), write=True)

    def told(self, request: etcd.Request) -> tuple[int, int]:
        """The event carries the value, and the one before; then PyTorch's class reads the key, and the leader of ours
        lists the keep-alives."""
        if (crowd := _crowd(request)) is not None:
            return HEAD + LISTED * crowd.most, 1
        node = self._nodes.get(request.key)
        return HEAD + 2 * _text(node.value if node else None), int(self.rules.reread)


def _crowd(request: etcd.Request) -> Any:
    """The other workers that a leader waits for."""
    return getattr(request, "crowd", None)


def _text(value: str | None) -> int:
    return len(value or "")


class Version3:
    """Workers on etcd's v3 API. Each has a mirror of what it watches: a wait costs no request but the first."""

    def __init__(self, count: int) -> None:
        self.rules = worker3.Rules(count, count, root="/run")
        self.largest = 0
        self._nodes: dict[str, etcd3.Node] = {}
        self._revision = 0
        self._leaders: set[int] = set()

    def start(self, number: int) -> worker3.Worker:
        return worker3.addressed(worker3.fresh(f"host-{number}-0123abcd"), "host:12345")

    def want(self, one: worker3.Worker) -> etcd3.Request | None:
        return None if one.pc in worker3.ENDED else worker3.want(self.rules, one)

    def step(self, one: worker3.Worker, reply: Any) -> worker3.Worker:
        return worker3.step(self.rules, one, reply)

    def pause(self, before: worker3.Worker, after: worker3.Worker) -> float:
        return 0.0

    def place(self, request: etcd3.Request) -> str:
        assert isinstance(request, etcd3.Await)
        return request.prefix

    def asks(self, number: int, request: etcd3.Request) -> int:
        """With the join comes a watch; who leads needs another one, and has to read what is there."""
        if not isinstance(request, etcd3.Await):
            return 1 + (isinstance(request, etcd3.Txn) and request.read is not None)
        if number in self._leaders or request.prefix == worker3.run(self.rules):
            return 0
        self._leaders.add(number)
        return 2

    def _below(self, prefix: str) -> dict[str, etcd3.Node]:
        if prefix == worker3.run(self.rules):  # what the followers look at: two keys at most
            names = (worker3.version_key(self.rules), worker3.closed_key(self.rules))
            return {name: self._nodes[name] for name in names if name in self._nodes}
        return self._nodes

    def answer(self, request: etcd3.Request) -> Answer:
        if isinstance(request, etcd3.Grant | etcd3.Revoke):
            return Answer(etcd3.Done(), HEAD, write=True)
        if isinstance(request, etcd3.Await):
            view = tuple(sorted(self._below(request.prefix).values()))
            if view == request.seen:
                return Answer(None)
            seen = max((node.modified for node in request.seen or ()), default=0)
            return Answer(etcd3.Done(view=view), HEAD * sum(node.modified > seen for node in view))
        writes = (*request.then, *request.otherwise)
        touched = {write.key for write in writes} | {compare.key for compare in request.compare}
        part = {key: self._nodes[key] for key in touched if key in self._nodes}
        part.update({} if request.read is None else self._below(request.read))
        leases = tuple({write.lease for write in writes if isinstance(write, etcd3.Put) and write.lease})
        before = etcd3.Store(tuple(part[key] for key in sorted(part)), leases, self._revision)
        after, reply = etcd3.apply(before, request)
        for key in part:
            del self._nodes[key]
        self._nodes.update((node.key, node) for node in after.nodes)
        changed = [node.key for node in after.nodes if node.modified > self._revision]
        places = [
            prefix
            for prefix in (worker3.run(self.rules), worker3.everything(self.rules))
            if any(key.startswith(prefix) for key in changed)
        ]
        self._revision = after.revision
        sizes = [len(write.value) for write in writes if isinstance(write, etcd3.Put)]
        self.largest = max(self.largest, *sizes)
        view = reply.view if isinstance(reply, etcd3.Done) else ()
        return Answer(
            reply, HEAD + (sum(sizes) + sum(len(node.value) for node in view)) * 4 // 3, tuple(places), write=True
        )

    def told(self, request: etcd3.Request) -> tuple[int, int]:
        node = self._nodes.get(worker3.version_key(self.rules))
        return HEAD + len(node.value if node else "") * 4 // 3, 0
