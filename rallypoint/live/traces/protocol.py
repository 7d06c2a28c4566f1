"""What a protocol says of itself, so that its recorded runs can be read and judged; ``protocols.py`` lists them.

May live here: what all of them have to say. Must not live here: anything that only one of them does.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

from rallypoint.live.traces.record import MEET, History, Record
from rallypoint.tla.tools.trace import Item, Specification

Where: TypeAlias = "tuple[int, int]"
"""A worker's slot, and the number of its record."""
WRITE, END, LOOK = 0, 1, 2
"""In this order stands what has one index: the write that made it, the end of a lease, what was answered after it."""


class RejectedError(Exception):
    """The model does not allow this; the message names worker, record, what was expected and what was found.

    ``slot`` and ``number``: of the worker, and of its record (or of the one that would have been next). ``guard``: what
    refuses it, the name of an invariant or of a guard: "request", "reply", "outcome", "order", "start", "step",
    "return". ``possible``: what the model allows there instead; ``line``: of the worker's table, where the worker is.
    """

    def __init__(self, where: Where, found: str, guard: str, possible: str = "", line: str = "") -> None:
        self.slot, self.number = where
        self.guard = guard
        self.line = line
        self.possible = possible
        super().__init__(f"node {self.slot}, record {self.number}{found}")


@dataclass(frozen=True, slots=True)
class Event:
    """A record of worker ``slot``, which is ``worker`` after it. ``place``: in etcd's order."""

    slot: int
    record: Record
    worker: Any
    place: tuple[int, int, int, int]

    @property
    def where(self) -> Where:
        return self.slot, self.record.number


class InferredStore(ABC):
    """The model's etcd, and what must have happened to it unseen. ``lost``: those ``records`` that have no reply.

    ``expiries`` and ``inferred``: how many leases that ran out, and how many of the lost writes, replies have proved.
    """

    worker: Any
    store: Any
    index = "etcd index"

    def __init__(self, rules: Any, slots: int, records: Sequence[Record]) -> None:
        self.rules = rules
        self.workers = [self.worker(f"{slot}") for slot in range(slots)]
        self.lost = [record for record in records if record.reply is None and not record.index]
        self.expiries = 0
        self.inferred = 0

    def take(self, event: Event) -> None:
        """The next record in etcd's order. Raises RejectedError."""
        record, before = event.record, self.store
        after, reply = self.answer(before, record)
        if not self.same(record, reply):
            after, reply = self.answer(self.proved(record), record)
        if not self.same(record, reply):
            raise RejectedError(
                event.where,
                f", {self.index} {record.index}: expected {reply}, found {record.reply} in reply to {record.request}",
                "outcome",
                str(reply),
            )
        self.store = after
        if record.kind == MEET or event.worker.pc == "crashed":
            self.workers[event.slot] = event.worker
        for name in self.broken(before):
            text = f", {self.index} {record.index}: expected {name} to hold after {record.request}"
            raise RejectedError(event.where, text, name)

    @abstractmethod
    def broken(self, before: Any) -> Iterator[str]:
        """The invariants that do not hold now. ``before``: the store till then."""

    @abstractmethod
    def answer(self, store: Any, record: Record) -> tuple[Any, Any]:
        """The store after the request, and the model's reply."""

    @abstractmethod
    def same(self, record: Record, reply: Any) -> bool:
        """The model's reply is the recorded one."""

    @abstractmethod
    def proved(self, record: Record) -> Any:
        """The store after what must have happened before this reply."""


class Protocol(ABC):
    """``format``: of its traces; ``machine``: the module with the worker's machine; ``table``: the lines
    at which a worker may stand; then types. ``closing``: where an
    attempt to close can start. ``elapsed``: the kind of an item that tells TLC that time has passed, "" if it finds out
    by itself. ``tells_late``: a read may show what was there before. ``others``: workers may have other bounds.
    ``unordered``: some replies have no index, so TLC has to find their place (see ``timeline.py``).
    """

    format: int
    machine: Any
    table: Mapping[Any, Any]
    rules: Any
    worker: Any
    request: Any
    reply: Any
    past: type[InferredStore]
    specification: Specification
    closing: tuple[str, ...] = ("close_read",)
    elapsed = ""
    tells_late = False
    others = False
    unordered = False

    def judged_by(self, rules: Any, whose: str) -> Any:
        """The rules of a run, or "hardened", or "upstream": PyTorch's, for a protocol that has them."""
        return rules

    def starts(self, rules: Any, before: Any, name: str, first: bool) -> list[Any]:
        """How an attempt of this name can start. ``first``: of its process."""
        return [self.machine.reenter(rules, old, name) for old in (self.worker(""), before)]

    def closer(self, before: Any, found: Any) -> Any:
        """How the attempt to close must start that has started as ``found``. ``before``: its process's worker."""
        closer = self.worker(found.id, version=before.version)
        return replace(self.machine.start_closing(closer, found.outcome), pc=found.pc)

    def events(self, rules: Any, worker: Any, cut: bool) -> Iterator[tuple[str, Any]]:
        """What can happen to a worker without a request, and the worker then. ``cut``: its last had no answer."""
        if self.machine.owns_last_call(rules, worker):
            yield "LastCallOver", self.machine.last_call_over(worker)
        if self.machine.awaits_others(worker):
            yield "OthersStay", self.machine.others_stay(rules, worker)
        yield "Deadline", self.machine.deadline(rules, worker)

    def wants(self, rules: Any, worker: Any, request: Any) -> bool:
        """The worker's next request is this one."""
        return bool(self.machine.want(rules, worker) == request)

    def noticed(self, rules: Any, worker: Any, record: Record) -> Any:
        """A member that has asked outside its machine."""
        return worker

    def instead(self, rules: Any, worker: Any, record: Record) -> str:
        """What was due in the place of a record outside the machine; "" if the record is right."""
        return ""

    def ordered(self, histories: Sequence[History]) -> Sequence[History]:
        """The same items, with indexes that order the records of all workers."""
        return histories

    def is_placed(self, record: Record) -> bool:
        """Etcd's index is known: from the reply, or from who saw the reply that was lost."""
        return record.reply is not None or record.index > 0

    def proves_expiry(self, item: Item) -> bool:
        """The item tells that a lease was gone, but not since when."""
        return False

    def may_be_needed_early(self, item: Item) -> bool:
        """The latest place of this item, which has no index, may be too late to explain the run."""
        return False

    @abstractmethod
    def address(self, worker: Any, request: Any) -> str:
        """What this request makes known as the address of its worker, which has not been told one; "" if nothing."""

    @abstractmethod
    def order(self, record: Record) -> int:
        """WRITE, END or LOOK."""

    @abstractmethod
    def shown(self, rules: Any, record: Record) -> str:
        """The kind of ``tla.trace.Item`` that a record is; "" for what the specification does not know."""

    @abstractmethod
    def named(self, rules: Any, request: Any, reply: Any) -> set[str]:
        """The ids of workers in the documents that a request or its reply shows."""
