"""What the state machines of our node and of PyTorch's have in common: the rows of their tables, and reading a reply.

No decision is made here. The decisions are in ``worker.py`` and ``pytorch.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.document import Document, Status
from rallypoint.model.etcd.participant import ENDED, NodeState, Worker
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import NOT_FOUND, Done, Failed, Reply, Request, Snapshot
from rallypoint.model.text import describe_joined, is_number


class Row(NamedTuple):
    """What a node does in one state."""

    action: str
    """The name of the step, which is the same in the TLA+ specification and in traces."""
    want: Callable[[Rules, Worker], Request]
    """Builds the request."""
    react: Callable[[Rules, Worker, Reply], Worker]
    """Returns the node's state after the reply."""
    about: str
    """Describes the state in logs and errors."""


def at(worker: Worker, pc: NodeState, **fields: object) -> Worker:
    """Move the node to the state ``pc``. It keeps its id, its lease and its serial numbers, and gets these ``fields``.

    Forgetting the rest makes two nodes equal if they differ only in their past, which keeps the number of states small.
    """
    return Worker(worker.id, pc, lease=worker.lease, serial=worker.serial, reserved=worker.reserved, **fields)  # type: ignore[arg-type]


def idle(worker: Worker, pc: NodeState) -> Worker:
    """Move the node to the state ``pc``, in which it no longer renews a key."""
    return Worker(worker.id, pc, serial=worker.serial, reserved=worker.reserved)


def document_text(reply: Reply) -> str | None:
    """Return the document's text in a reply, or None if there is no document. Raises BrokenDocumentError."""
    if reply == Done(None):
        raise BrokenDocumentError("not a rendezvous document: a directory is in its place")
    if isinstance(reply, Done | Snapshot):
        return reply.value
    if reply != Failed(NOT_FOUND):
        raise BrokenDocumentError("not a rendezvous document: a key is in the place of a directory above it")
    return None


def counter_value(reply: Reply) -> int:
    """Return the value of the version counter in a reply. Raises BrokenDocumentError if it cannot be incremented."""
    value = reply.value if isinstance(reply, Done) else None
    if value is None or not is_number(value) or value != str(int(value)):
        raise BrokenDocumentError(f"not a rendezvous document: the version counter holds {value!r}")
    if int(value) + 1 >= docs.NUMBER_LIMIT:
        raise BrokenDocumentError(f"not a rendezvous document: the version counter is at its end, {value}")
    return int(value)


def parse_optional(text: str | None) -> Document | None:
    """Parse a document's text, or return None if there is no document."""
    return None if text is None else docs.parse(text)


def is_expected(worker: Worker, document: Document | None, *statuses: Status) -> bool:
    """Return whether the document describes the node's own round, and has one of these statuses."""
    return document is not None and document.status in statuses and document.version == worker.version


def describe_progress(rules: Rules, worker: Worker, table: Mapping[NodeState, Row]) -> str:
    """Say what the node is doing. If it waits for its peers, also say how many of them have joined or confirmed."""
    if worker.pc in ENDED:
        return worker.pc
    about = table[worker.pc].about
    if not worker.is_at("peers", "wait_final") or worker.seen is None:
        return about
    document = docs.parse(worker.seen)
    if worker.pc == "peers":
        return f"{about}: {describe_joined(docs.size(document), rules.min_workers, rules.max_workers)}"
    confirmed = len(set(document.keep_alives or ()))
    return f"{about}: {confirmed} of {docs.size(document)} nodes have confirmed the round"
