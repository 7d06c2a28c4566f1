"""The document that describes the current round: its fields, its JSON text and its transitions.

Only the leader writes the document. ``worker.py`` says when.

    (absent) --a node registers--> joinable --enough nodes have registered--> frozen --all have confirmed--> final
    frozen --a member is lost--> joinable
    any status --the leader is lost--> (absent)
    final --a member is lost--> (absent)

The document does not contain the number of its round. That number is the revision at which etcd created the key, and
etcd never uses a revision twice.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from typing import Final, Literal, TypeAlias

from rallypoint.model.core.refusal import NOTICE
from rallypoint.model.errors import BrokenDocumentError

Status: TypeAlias = Literal["joinable", "frozen", "final"]

JOINABLE: Final = "joinable"  # The leader waits for more nodes.
FROZEN: Final = "frozen"  # The leader has chosen the members, and waits for their confirmations.
FINAL: Final = "final"  # All members have confirmed, so their ranks are fixed.


@dataclass(frozen=True, slots=True)
class Document:
    """The state of one round, as all nodes see it."""

    status: Status
    leader: str
    """The id of the node that writes the document. It gets rank 0."""
    min: int
    """The leader's minimum number of nodes."""
    max: int
    """The leader's maximum number of nodes."""
    members: tuple[str, ...] = ()
    """The ids of the members, in the order of their ranks. It is empty while the round is joinable."""
    address: str = ""
    """Where rank 0 serves the workers' store, as "host:port". It is set when the round becomes final."""
    waiting: int = 0
    """How many nodes wait to be admitted to a final round that has room for them."""


def open_round(leader: str, low: int, high: int) -> Document:
    """Return the document of a new round for ``low`` to ``high`` nodes."""
    return Document(status=JOINABLE, leader=leader, min=low, max=high)


def freeze(document: Document, members: Sequence[str]) -> Document:
    """Propose a list of members, which each of them must then confirm."""
    return replace(document, status=FROZEN, members=tuple(members))


def thaw(document: Document) -> Document:
    """Withdraw the list of members, so that the round is joinable again."""
    return replace(document, status=JOINABLE, members=())


def finalise(document: Document, address: str) -> Document:
    """Fix the members and their ranks, and publish the address of rank 0."""
    return replace(document, status=FINAL, address=address)


def set_waiting(document: Document, waiting: int) -> Document:
    """Tell the members how many nodes wait to be admitted."""
    return replace(document, waiting=waiting)


def render(document: Document) -> str:
    """Return the JSON text that is stored in etcd."""
    return json.dumps(asdict(document), separators=(",", ":"))


@lru_cache(maxsize=4096)
def parse(text: str) -> Document:
    """Read a text that ``render`` has written. Raises BrokenDocumentError for any other text."""
    try:
        fields = json.loads(text.removeprefix(NOTICE))
        document = Document(**{**fields, "members": tuple(fields["members"])})
        is_valid = _is_valid(document)
    except (ValueError, TypeError, KeyError, RecursionError):
        is_valid = False
    if not is_valid:
        raise BrokenDocumentError(f"not a rendezvous document: {text[:200]!r}")
    return document


def _is_valid(document: Document) -> bool:
    """Return whether the fields have the right types, and values that the protocol can produce."""
    numbers = (document.min, document.max, document.waiting)
    texts = (document.leader, document.address, *document.members)
    has_members = bool(document.members)
    return (
        all(type(number) is int for number in numbers)
        and all(isinstance(text, str) for text in texts)
        and document.status in (JOINABLE, FROZEN, FINAL)
        and has_members == (document.status != JOINABLE)
        and (not has_members or document.members[0] == document.leader)
        and len(set(document.members)) == len(document.members) <= document.max
        and 1 <= document.min <= document.max
    )
