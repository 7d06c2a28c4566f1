"""The shared document of a rendezvous on etcd v3, and its transitions. Written by its leader only.

May live here: what the document says, how it is written down. Must not live here: who writes it when (``worker.py``).

    (absent) --a worker registers--> joinable --enough are in--> frozen --all have confirmed--> final
    frozen --a participant is gone--> joinable        any --its leader is gone, or a member--> (absent)

It has no number of its own: the revision at which etcd created the key is the version, and never returns.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache

from rallypoint.model.errors import BrokenDocumentError

JOINABLE, FROZEN, FINAL = "joinable", "frozen", "final"


@dataclass(frozen=True, slots=True)
class Document:
    """``leader``: the worker that writes it, rank 0. ``members``: ids by rank, once frozen. ``address``: where rank 0
    serves the store of the workers ("host:port"), ``waiting``: how many want to be let in; both once final."""

    status: str
    leader: str
    min: int
    max: int
    members: tuple[str, ...] = ()
    address: str = ""
    waiting: int = 0


def open_round(leader: str, low: int, high: int) -> Document:
    return Document(JOINABLE, leader, low, high)


def freeze(document: Document, members: Sequence[str]) -> Document:
    return replace(document, status=FROZEN, members=tuple(members))


def thaw(document: Document) -> Document:
    return replace(document, status=JOINABLE, members=())


def finalise(document: Document, address: str) -> Document:
    return replace(document, status=FINAL, address=address)


def set_waiting(document: Document, waiting: int) -> Document:
    return replace(document, waiting=waiting)


def render(document: Document) -> str:
    return json.dumps(asdict(document), separators=(",", ":"))


@lru_cache(maxsize=4096)
def parse(text: str) -> Document:
    """Raises BrokenDocumentError unless ``text`` is a document as ``render`` writes it."""
    try:
        fields = json.loads(text)
        document = Document(**{**fields, "members": tuple(fields["members"])})
        sound = _is_valid(document)
    except (ValueError, TypeError, KeyError, RecursionError):
        sound = False
    if not sound:
        raise BrokenDocumentError(f"not a rendezvous document: {text[:200]!r}")
    return document


def _is_valid(document: Document) -> bool:
    numbers = (document.min, document.max, document.waiting)
    texts = (document.leader, document.address, *document.members)
    return (
        all(type(number) is int for number in numbers)
        and all(isinstance(text, str) for text in texts)
        and document.status in (JOINABLE, FROZEN, FINAL)
        and (not document.members) == (document.status == JOINABLE)
        and document.leader in (document.members or (document.leader,))[:1]
        and len(set(document.members)) == len(document.members) <= document.max
        and 1 <= document.min <= document.max
    )
