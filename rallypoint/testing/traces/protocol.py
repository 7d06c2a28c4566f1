"""The interface through which the trace validators use a protocol. ``protocols.py`` lists the implementations.

``Protocol`` answers questions about single nodes and records. ``InferredStore`` replays the records of all nodes on the
model's store.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

from rallypoint.testing.traces.record import MEET, History, Record
from rallypoint.tla.tools.trace import Item, Specification, Trace

Where: TypeAlias = "tuple[int, int]"
"""The slot of a node, and the number of one of its records."""
WRITE, END, LOOK = 0, 1, 2
"""Records with the same index are ordered: the write that created the index, the end of a lease, then reads."""


class RejectedError(Exception):
    """The model does not allow a record. The message names the node, the record, and what was expected instead.

    ``slot`` and ``number`` locate the record. ``guard`` is the name of the violated invariant, or of the check that
    failed: "request", "reply", "outcome", "order", "start", "step" or "return". ``possible`` says what the model allows
    there, and ``line`` is the state of the node's machine. ``summary`` leaves out the raw values of ``found``, and
    completes the sentence "expected the node ...".
    """

    def __init__(
        self,
        where: Where,
        found: str,
        guard: str,
        possible: str = "",
        line: str = "",
        summary: str = "to record its steps in an order that is possible, but it has not",
    ) -> None:
        self.found = found
        self.summary = summary
        self.slot, self.number = where
        self.guard = guard
        self.line = line
        self.possible = possible
        super().__init__(f"node {self.slot}, record {self.number}{found}")


def describe_briefly(message: object) -> str:
    """Name a request or a reply by its kind, with the end of its key or with its error code."""
    if isinstance(key := getattr(message, "key", None), str):
        return f"{type(message).__name__} on {key.rpartition('/')[2]}"
    return f"{type(message).__name__} {getattr(message, 'code', '')}".rstrip()


def describe_instead(found: object, expected: object) -> str:
    """Name what was found so that it differs from the name of what was expected."""
    name = describe_briefly(found)
    return "one with other values" if name == describe_briefly(expected) else name


@dataclass(frozen=True, slots=True)
class Event:
    """One record of a run, with the state of its node after it."""

    slot: int
    record: Record
    worker: Any
    place: tuple[int, int, int, int]
    """The sort key in the store's order: the index, WRITE, END or LOOK, the slot, and the record's number."""

    @property
    def where(self) -> Where:
        return self.slot, self.record.number


class InferredStore(ABC):
    """The model's store during a replay, including what must have happened to it that no node has recorded.

    ``lost`` has the records without a reply, whose writes may or may not have taken effect. ``inferred`` counts those
    that later replies prove to have done so, and ``expiries`` counts the leases that they prove to have expired.
    """

    worker: Any
    """The protocol's class of a node."""
    store: Any
    index = "etcd index"

    def __init__(self, rules: Any, slots: int, records: Sequence[Record]) -> None:
        self.rules = rules
        self.workers = [self.worker(f"{slot}") for slot in range(slots)]
        self.lost = [record for record in records if record.reply is None and not record.index]
        self.expiries = 0
        self.inferred = 0

    def lost_before(self, index: int) -> list[Record]:
        """Return the lost records whose writes can have taken effect by this index, because they were sent in time."""
        return [record for record in self.lost if record.sent_after < index]

    def take(self, event: Event) -> None:
        """Apply the next record, and check its reply and the invariants. Raises RejectedError."""
        record = event.record
        before = self.store
        after, reply = self.answer(before, record)
        if not self.same(record, reply):
            after, reply = self.answer(self.proved(record), record)
        if not self.same(record, reply):
            raise RejectedError(
                event.where,
                f", {self.index} {record.index}: expected {reply}, found {record.reply} in reply to {record.request}",
                "outcome",
                str(reply),
                summary=f"to get the reply {describe_briefly(reply)} to {describe_briefly(record.request)}, as from the"
                f" model of the store, but it has got {describe_instead(record.reply, reply)}",
            )
        self.store = after
        if record.kind == MEET or event.worker.pc == "crashed":
            self.workers[event.slot] = event.worker
        for name in self.broken(before):
            text = f", {self.index} {record.index}: expected {name} to hold after {record.request}"
            summary = f"to keep the invariant {name}, but that is broken after its {describe_briefly(record.request)}"
            raise RejectedError(event.where, text, name, summary=summary)

    @abstractmethod
    def broken(self, before: Any) -> Iterator[str]:
        """Yield the invariants that are violated now. ``before`` is the store before the latest record."""

    @abstractmethod
    def answer(self, store: Any, record: Record) -> tuple[Any, Any]:
        """Return the store after the record's request, and the model's reply."""

    @abstractmethod
    def same(self, record: Record, reply: Any) -> bool:
        """Return whether the model's reply matches the recorded one."""

    @abstractmethod
    def proved(self, record: Record) -> Any:
        """Return the store after the expiries and lost writes that would explain this record's reply."""


class Protocol(ABC):
    """What the validators need to know about one protocol."""

    format: int
    """The number of its trace format."""
    machine: Any
    """The module with a node's state machine."""
    table: Mapping[Any, Any]
    """The rows of the machine's table, by state."""
    rules: Any
    """The protocol's class of rules. The next three attributes are its types of nodes, requests and replies."""
    worker: Any
    request: Any
    reply: Any
    first_fields: str
    """The fields of ``rules`` and ``worker`` that every trace has, with blanks between them. This never grows.

    A trace may lack any other field, whose default must describe the nodes of such a trace, unless it is a switch.
    """
    past: type[InferredStore]
    """The class that replays the records on the model's store."""
    specification: Specification
    """The TLA+ module that validates its traces."""
    closing: tuple[str, ...] = ("close_read",)
    """The states in which an attempt to close the run can start."""
    elapsed = ""
    """The kind of the item that tells TLC that a timer has fired. It is empty if TLC infers that by itself."""
    tells_late = False
    """Whether a read may return a state that is older than the node's previous reply."""
    others = False
    """Whether the nodes of one run may have different rules."""
    own_switches: tuple[str, ...] = ()
    """The switches in which they may differ even without ``others``, because a stored trace may lack them."""
    unordered = False
    """Whether some replies have no index, so that TLC must find their position (see ``timeline.py``)."""

    def judged_by(self, rules: Any, whose: str) -> Any:
        """Return the rules to validate against. ``whose`` is "recorded", "hardened" or "upstream"."""
        return rules

    def starts(self, rules: Any, before: Any, name: str, first: bool) -> list[Any]:
        """Return the states in which an attempt with this id can start. ``first`` says that it is a node's first."""
        return [self.machine.reenter(rules, old, name) for old in (self.worker(""), before)]

    def closer(self, before: Any, found: Any) -> Any:
        """Return the state in which the attempt to close must start, given the node's state ``before`` it."""
        closer = self.worker(found.id, version=before.version)
        return replace(self.machine.start_closing(closer, found.outcome), pc=found.pc)

    def events(self, rules: Any, worker: Any, cut: bool) -> Iterator[tuple[str, Any]]:
        """Yield each event that needs no request, with the node after it. ``cut`` says that its last request failed."""
        if self.machine.owns_last_call(rules, worker):
            yield "LastCallOver", self.machine.last_call_over(worker)
        if self.machine.awaits_others(worker):
            yield "OthersStay", self.machine.others_stay(rules, worker)
        yield "Deadline", self.machine.deadline(rules, worker)

    def wants(self, rules: Any, worker: Any, request: Any) -> bool:
        """Return whether this is the node's next request."""
        return bool(self.machine.want(rules, worker) == request)

    def unanswered(self, rules: Any, worker: Any) -> Any:
        """Return the state of a node whose request has got no reply."""
        return worker

    def noticed(self, rules: Any, worker: Any, record: Record) -> Any:
        """Return the state of a member after a request that it has made outside its state machine."""
        return worker

    def instead(self, rules: Any, worker: Any, record: Record) -> str:
        """Check a record from outside the state machine. Return what was expected, or an empty text if it is right."""
        return ""

    def ordered(self, histories: Sequence[History]) -> Sequence[History]:
        """Return the same histories with indices that order the records of all nodes."""
        return histories

    def is_placed(self, record: Record) -> bool:
        """Return whether the record's index is known, from its reply or from a proxy that saw the lost reply."""
        return record.reply is not None or record.index > 0

    def proves_expiry(self, item: Item) -> bool:
        """Return whether the item shows that a lease was gone, without showing since when."""
        return False

    def may_be_needed_early(self, item: Item) -> bool:
        """Return whether this item, which has no index, may have to come before its latest possible position."""
        return False

    @abstractmethod
    def address(self, worker: Any, request: Any) -> str:
        """Return the address that the request publishes for a node that has none yet, or else an empty text."""

    @abstractmethod
    def order(self, record: Record) -> int:
        """Return the record's position among those with the same index: WRITE, END or LOOK."""

    @abstractmethod
    def shown(self, rules: Any, record: Record) -> str:
        """Return the kind of ``Item`` that TLC gets for this record, or an empty text if it gets none."""

    @abstractmethod
    def find_untraced(self, trace: Trace) -> list[str]:
        """Return the nodes that have taken part in the run, as far as the replies show, but that have no trace."""
