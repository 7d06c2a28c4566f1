"""What the table of a worker is made of, ours and PyTorch's: its rows, and how a reply is read.

Must not live here: decisions (``worker.py``, ``pytorch.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.document import Document
from rallypoint.model.etcd.participant import ENDED, Worker
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import NOT_FOUND, Done, Failed, Reply, Request, Snapshot
from rallypoint.model.text import describe_joined, is_number


class Row(NamedTuple):
    """One line of a worker's table: its action's name, its next request, what it does with the reply, and why."""

    action: str
    want: Callable[[Rules, Worker], Request]
    react: Callable[[Rules, Worker, Reply], Worker]
    about: str


def at(worker: Worker, pc: str, **fields: object) -> Worker:
    """The worker at ``pc`` with just the fields that matter there (and its lease)."""
    return Worker(worker.id, pc, lease=worker.lease, **fields)  # type: ignore[arg-type]


def document_text(reply: Reply) -> str | None:
    """The document text in a reply, None when the key is absent."""
    if reply == Done(None):
        raise BrokenDocumentError("not a rendezvous document: a directory is in its place")
    if isinstance(reply, Done | Snapshot):
        return reply.value
    if reply != Failed(NOT_FOUND):
        raise BrokenDocumentError("not a rendezvous document: a key is in the place of a directory above it")
    return None


def counter_value(reply: Reply) -> int:
    """What the version counter holds."""
    value = reply.value if isinstance(reply, Done) else None
    if value is None or not is_number(value) or value != str(int(value)):
        raise BrokenDocumentError(f"not a rendezvous document: the version counter holds {value!r}")
    if int(value) + 1 >= docs.NUMBER_LIMIT:
        raise BrokenDocumentError(f"not a rendezvous document: the version counter is at its end, {value}")
    return int(value)


def parse_optional(text: str | None) -> Document | None:
    return None if text is None else docs.parse(text)


def is_expected(worker: Worker, document: Document | None, *statuses: str) -> bool:
    """The worker's own version, in one of these phases."""
    return document is not None and document.status in statuses and document.version == worker.version


def describe_progress(rules: Rules, worker: Worker, table: Mapping[str, Row]) -> str:
    """What the worker does at its line, and how far the others are."""
    if worker.pc in ENDED:
        return worker.pc
    about = table[worker.pc].about
    if worker.pc not in ("peers", "wait_final") or worker.seen is None:
        return about
    document = docs.parse(worker.seen)
    if worker.pc == "peers":
        return f"{about}: {describe_joined(docs.size(document), rules.min_workers, rules.max_workers)}"
    confirmed = len(set(document.keep_alives or ()))
    return f"{about}: {confirmed} of {docs.size(document)} nodes have confirmed the round"
