"""The document that describes the current round: its fields, its JSON text and its transitions.

The text is stored under ``active_version``, in the format of ``torch.distributed.elastic.rendezvous.etcd_rendezvous``.
We add optional fields, which PyTorch's nodes pass on without reading them. Unknown fields survive our writes, too.

A transition is a function that returns the next ``Document``. It raises ValueError if the status does not allow it.
``worker.py`` says which node applies it, and when.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from rallypoint.model.core.refusal import NOTICE
from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.text import is_number

Status: TypeAlias = Literal["setup", "joinable", "frozen", "final", "closed"]

SETUP: Final = "setup"  # A node has reserved the right to open the next round.
JOINABLE: Final = "joinable"  # Nodes can join the round.
FROZEN: Final = "frozen"  # No further node can join, and the participants confirm.
FINAL: Final = "final"  # All participants have confirmed, so their ranks are fixed.
CLOSED: Final = "closed"  # The run is over.
ABSENT: Final = "(absent)"  # Stands for a missing document in diagrams and reports. It is never stored.
STATUSES: tuple[Status, ...] = (SETUP, JOINABLE, FROZEN, FINAL, CLOSED)


class Transition(NamedTuple):
    """One way in which the document can change."""

    source: str
    """The status before the step."""
    name: str
    """The name of the step."""
    target: str
    """The status after the step."""
    effect: str
    """What else changes, or why the step is taken."""


TRANSITIONS = (
    Transition(ABSENT, "create", SETUP, "the creator takes the key, for 5 s"),
    Transition(SETUP, "publish", JOINABLE, "a version number above all earlier ones; its creator has joined"),
    Transition(SETUP, "publish", FROZEN, "as above, and the round is full"),
    Transition(JOINABLE, "join", JOINABLE, "participants += ranks; for 10 s once MIN nodes have joined"),
    Transition(JOINABLE, "join", FROZEN, "the round is full, so no other node may join"),
    Transition(JOINABLE, "freeze", FROZEN, "last call is over"),
    Transition(FROZEN, "confirm", FROZEN, "keep_alives += keep-alives of the nodes that have confirmed, for 10 s"),
    Transition(FROZEN, "confirm", FINAL, "the last participant confirms: rank and world size stand"),
    Transition(FINAL, "announce", FINAL, "a late node is counted: num_workers_waiting += 1"),
    Transition(JOINABLE, "destroy", ABSENT, "a participant's keep-alive is gone"),
    Transition(FROZEN, "destroy", ABSENT, "a participant's keep-alive is gone"),
    Transition(FINAL, "destroy", ABSENT, "a member's keep-alive is gone, or not everybody had confirmed"),
    Transition(SETUP, "expire", ABSENT, "the creator was lost or slow"),
    Transition(JOINABLE, "expire", ABSENT, "the owner of the last call was lost"),
    Transition(FROZEN, "expire", ABSENT, "a participant did not confirm in time"),
    Transition(ABSENT, "close", CLOSED, "no node may join this run any more"),
    Transition(SETUP, "close", CLOSED, "as above"),
    Transition(JOINABLE, "close", CLOSED, "as above"),
    Transition(FROZEN, "close", CLOSED, "as above"),
    Transition(FINAL, "close", CLOSED, "as above; members finish their work, unless the job has failed"),
    Transition(CLOSED, "expire", ABSENT, "the run id may be used again, 2 h after the close"),
)
"""All changes of the document. The diagrams are generated from it, and the explorer is tested against it."""


NUMBER_LIMIT = 10**18
"""Counts and round numbers must be below this limit, so that ``is_number`` accepts their text."""


@dataclass(frozen=True, slots=True)
class Document:
    """The state of one round, as all nodes see it. A field that is not in the text is None.

    The fields are in the order of the text. The first five are PyTorch's, and the others are ours.
    """

    status: Status
    version: int | None = None
    """The number of the round."""
    participants: tuple[int, ...] | None = None
    """The ranks that are taken: 0, 1, 2 and so on."""
    keep_alives: tuple[str, ...] | None = None
    """The keep-alive keys of the participants that have confirmed."""
    num_workers_waiting: int | None = None
    """How many nodes wait behind a final round."""
    creator: str | None = None
    """In the status "setup": the id of the node that is opening the round."""
    bounds: tuple[int, int] | None = None
    """The minimum and maximum number of nodes for which the round was opened."""
    owners: tuple[tuple[int, str], ...] | None = None
    """The pairs (rank, node id) of our participants. The ranks of PyTorch's nodes have no owner."""
    waiters: tuple[str, ...] | None = None
    """The ids of our nodes among those that wait."""
    address: str | None = None
    """Where rank 0 serves the workers' store, as "host:port". It is set if rank 0 is ours and has confirmed."""
    outcome: str | None = None
    """SUCCEEDED or FAILED, if the run was closed with an outcome. Any other text has no meaning."""
    extra: tuple[tuple[str, str], ...] = ()
    """The fields that this release does not know, as pairs of a name and a JSON text."""
    serial: int | None = None
    """In the status "setup": a number above 0 that tells this reservation from earlier ones of its creator."""


# --- the JSON text ------------------------------------------------------------------------------------------------


def _broken(reason: str) -> BrokenDocumentError:
    return BrokenDocumentError(f"not a rendezvous document: {reason}")


def _int(fields: dict[str, Any], name: str) -> int | None:
    """Remove a count from the JSON fields, check it and return it. The functions below do the same for other types."""
    value = fields.pop(name, None)
    if value is not None and (isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < NUMBER_LIMIT):
        raise _broken(f"{name} is no count, or none below 10^18")
    return value


def _list(fields: dict[str, Any], name: str, kind: type) -> tuple[Any, ...] | None:
    value = fields.pop(name, None)
    if value is None:
        return None
    if not isinstance(value, list) or any(type(item) is not kind for item in value):
        raise _broken(f"{name} is {value!r}, not a list of {kind.__name__}")
    return tuple(value)


def _owners(fields: dict[str, Any]) -> tuple[tuple[int, str], ...] | None:
    value = fields.pop("owners", None)
    if value is None:
        return None
    is_valid = isinstance(value, dict) and all(is_number(rank) and isinstance(value[rank], str) for rank in value)
    if not is_valid:
        raise _broken(f"owners is {value!r:.80}, not a mapping from rank to worker id")
    for owner in value.values():
        _key_part(owner, "owner")
    return tuple(sorted((int(rank), owner) for rank, owner in value.items()))


# TLA+: none
def _bounds(fields: dict[str, Any]) -> tuple[int, int] | None:
    value = _list(fields, "bounds", int)
    if value is None:
        return None
    if len(value) != 2 or not 1 <= value[0] <= value[1]:
        raise _broken(f"bounds is {list(value)}, not [min, max]")
    return value[0], value[1]


def _key_part(name: str, what: str) -> None:
    """Check that a node's id can be part of a key."""
    if not name or "/" in name:
        raise _broken(f"{what} {name!r:.80} cannot be part of a key")


def _version(fields: dict[str, Any]) -> int | None:
    value = fields.pop("version", None)
    if value is None:
        return None
    if not isinstance(value, str) or not is_number(value):
        raise _broken(f"version is {str(value)[:40]!r}, not decimal text")
    return int(value)


def _text(fields: dict[str, Any], name: str) -> str | None:
    value = fields.pop(name, None)
    if value is not None and not isinstance(value, str):
        raise _broken(f"{name} is {value!r}, not text")
    return value


def _address(fields: dict[str, Any]) -> str | None:
    value = _text(fields, "address")
    host, _, port = (value or "").rpartition(":")
    if value is not None and not (host and is_number(port)):
        raise _broken(f"address is {value!r:.80}, not HOST:PORT")
    return value


@lru_cache(maxsize=4096)
def parse(text: str) -> Document:
    """Read the JSON text. Raises BrokenDocumentError unless it is a document that the protocol can produce."""
    try:
        fields = json.loads(text.removeprefix(NOTICE))
    except (ValueError, RecursionError) as error:
        raise _broken(f"no JSON ({error})") from None
    if not isinstance(fields, dict):
        raise _broken("no JSON object")
    status = fields.pop("status", None)
    if status not in STATUSES:
        raise _broken(f"status is {status!r}")
    document = Document(
        status=status,
        version=_version(fields),
        participants=_list(fields, "participants", int),
        keep_alives=_list(fields, "keep_alives", str),
        num_workers_waiting=_int(fields, "num_workers_waiting"),
        creator=_text(fields, "creator"),
        bounds=_bounds(fields),
        owners=_owners(fields),
        waiters=_list(fields, "waiters", str),
        address=_address(fields),
        outcome=_text(fields, "outcome"),
        serial=_int(fields, "serial"),
        extra=tuple(sorted((name, json.dumps(value)) for name, value in fields.items())),
    )
    for waiter in document.waiters or ():
        _key_part(waiter, "waiter")
    _check(document)
    return document


def _check(document: Document) -> None:
    """Check that the document has the fields that its status requires."""
    if document.status in (JOINABLE, FROZEN, FINAL):
        if document.version is None or document.participants is None:
            raise _broken(f"{document.status} without version or participants")
        if document.participants != tuple(range(len(document.participants))):
            raise _broken(f"participants are {list(document.participants)}, not 0, 1, 2, ...")
    if document.status in (FROZEN, FINAL) and document.keep_alives is None:
        raise _broken(f"{document.status} without keep_alives")
    if document.status == FINAL and document.num_workers_waiting is None:
        raise _broken("final without num_workers_waiting")


_WRITTEN = tuple(name for name in Document.__annotations__ if name != "extra")


def render(document: Document) -> str:
    """Return the JSON text. Fields are in PyTorch's order, so that equal documents have equal texts."""
    fields = {name: value for name in _WRITTEN if (value := getattr(document, name)) is not None}
    if document.version is not None:
        fields["version"] = str(document.version)
    if document.owners is not None:
        fields["owners"] = {str(rank): owner for rank, owner in document.owners}
    fields.update((name, json.loads(value)) for name, value in document.extra)
    return json.dumps(fields)


# --- transitions and questions ------------------------------------------------------------------------------------


def _expect(document: Document, *statuses: Status) -> None:
    if document.status not in statuses:
        raise ValueError(f"a {document.status} document does not allow this; it must be {' or '.join(statuses)}")


def setup(creator: str | None, serial: int = 0) -> Document:
    """Return the reservation of the next round. The name of its ``creator`` lets it recognise its own write."""
    return Document(SETUP, creator=creator, serial=serial or None)


# TLA+: Joinable
def publish(version: int, bounds: tuple[int, int] | None) -> Document:
    """Return a round that is open and has no participants yet."""
    return Document(JOINABLE, version=version, participants=(), bounds=bounds)


def size(document: Document) -> int:
    """Return the number of participants. In a final round, that is the world size."""
    return len(document.participants or ())


# TLA+: Admitted, AllAdmitted
def join(document: Document, me: str | None, max_workers: int) -> Document:
    """Give the next rank to the node with the id ``me``, and freeze the round if it is now full.

    ``me`` is None for a node of PyTorch, whose rank has no owner.
    """
    _expect(document, JOINABLE)
    rank = size(document)
    if rank >= max_workers:
        raise ValueError(f"all {max_workers} places are taken")
    joined = replace(document, participants=(*(document.participants or ()), rank))
    if me is not None:
        joined = replace(joined, owners=(*(document.owners or ()), (rank, me)))
    return freeze(joined) if size(joined) == max_workers else joined


# TLA+: Frozen
def freeze(document: Document) -> Document:
    """Close the round to further nodes, so that its participants can confirm it."""
    _expect(document, JOINABLE)
    return replace(document, status=FROZEN, keep_alives=())


# TLA+: ConfirmedBy, Final
def confirm(document: Document, *keys: str, once: bool) -> Document:
    """Confirm for the nodes with these keep-alives. The last confirmation makes the round final.

    With ``once``, a key counts only once however often it is added. PyTorch's nodes count every repetition.
    """
    _expect(document, FROZEN)
    listed = document.keep_alives or ()
    if once:
        keys = tuple(key for key in keys if key not in listed)
    confirmed = replace(document, keep_alives=(*listed, *keys))
    is_complete = is_fully_confirmed(confirmed) if once else len(listed) + len(keys) == size(confirmed)
    if is_complete:
        return replace(confirmed, status=FINAL, num_workers_waiting=0)
    return confirmed


def is_fully_confirmed(document: Document) -> bool:
    """Return whether every participant has confirmed: there are as many different keep-alives as participants."""
    return len(set(document.keep_alives or ())) == size(document)


# TLA+: Announced
def announce(document: Document, me: str | None) -> Document:
    """Count one more waiting node. A node that gives its id as ``me`` is counted only once."""
    _expect(document, FINAL)
    waiting = document.num_workers_waiting or 0
    if me is None:
        return replace(document, num_workers_waiting=waiting + 1)
    waiters = document.waiters or ()
    if me in waiters:
        return document
    return replace(document, num_workers_waiting=waiting + 1, waiters=(*waiters, me))


# TLA+: ClosedOf
def close(document: Document | None, outcome: str = "") -> Document:
    """Mark the run as closed, whether it has a document or not. ``outcome`` is the job's, or empty if unknown."""
    return replace(document or Document(CLOSED), status=CLOSED, outcome=outcome or None)


def leader(document: Document) -> str | None:
    """Return the id of our participant with the lowest rank, or None if all participants are PyTorch's."""
    if not document.owners:
        return None
    _, owner = min(document.owners)
    return owner


def rank_of(document: Document, me: str) -> int | None:
    """Return the rank of the node with the id ``me``, or None if it has none."""
    return next((rank for rank, owner in document.owners or () if owner == me), None)
