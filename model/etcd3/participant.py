"""A participant: what it knows of itself, and what a view says. What it does next is in ``worker.py``."""

from __future__ import annotations

import json
from bisect import bisect_left
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3.document import Document
from rallypoint.model.etcd3.rules import (
    Rules,
    closed_key,
    confirmed_key,
    version_key,
    worker_key,
)
from rallypoint.model.etcd3.store import (
    Node,
    View,
)


@dataclass(frozen=True, slots=True)
class Worker:
    """One participant. ``id`` names one attempt to meet, and its lease: a restart and a re-entry get a new one.

    ``pc`` says which request is next (see ``TABLE``) or how the attempt ended (``ENDED``). ``seen`` is the view that it
    waits to change. ``lease``: what it must keep alive. ``then``: where it goes after leaving. ``address``: its own as
    long as it tries to meet, that of rank 0 once it is a member. ``outcome``: of the job, as this worker closes the run
    or has found it closed ("": unknown).
    """

    id: str
    pc: str = "grant"
    seen: View | None = None
    version: int | None = None
    rank: int | None = None
    world: int | None = None
    lease: str | None = None
    then: str = ""
    address: str = ""
    outcome: str = ""


MEMBER = "member"
ENDED = (MEMBER, "closed", "overruled", "timed_out", "mismatch", "crashed")
CLOSING = ("close_read", "close_grant", "close")
BETWEEN = ("leave", *CLOSING)
"""Lines that are not part of the wait for a rendezvous."""


def keys_below(view: View, prefix: str) -> View:
    """The part of a view, which is in the order of its keys, below a prefix."""
    return view[bisect_left(view, (prefix,)) : bisect_left(view, (prefix + "\U0010ffff",))]


def _find(view: View, key: str) -> Node | None:
    place = bisect_left(view, (key,))
    return view[place] if view[place : place + 1] and view[place].key == key else None


def find_document(rules: Rules, view: View) -> tuple[Node, Document] | None:
    """The version that is there, with its key. Raises BrokenDocumentError."""
    node = _find(view, version_key(rules))
    return None if node is None else (node, docs.parse(node.value))


def round_number(rules: Rules, node: Node) -> int:
    """The version's number: the revision at which etcd created its document never returns."""
    return node.created


def is_closed(rules: Rules, view: View) -> bool:
    return _find(view, closed_key(rules)) is not None


class ClosedMarker(NamedTuple):
    """What the key of a closed run says: the job's outcome, and the version's number as text ("0": there was none).
    Both are "" if an older release closed it."""

    outcome: str
    version: str


def closed_marker(rules: Rules, view: View) -> ClosedMarker | None:
    """None: the run is not closed."""
    node = _find(view, closed_key(rules))
    return None if node is None else ClosedMarker(*node.value.partition(" ")[::2])


@lru_cache(maxsize=256)
def bounds_text(low: int, high: int) -> str:
    return json.dumps({"min": low, "max": high}, separators=(",", ":"))


def has_other_bounds(rules: Rules, document: Document) -> bool:
    """The version was opened for other numbers of workers."""
    return (document.min, document.max) != (rules.min_workers, rules.max_workers)


def _with_same_bounds(rules: Rules, workers: View) -> list[Node]:
    mine = bounds_text(rules.min_workers, rules.max_workers)
    return [node for node in workers if node.value == mine]


def _opened_at(rules: Rules, view: View) -> int:
    """Everybody asks again when a version is over; who has not asked since this revision is still a member of the one
    before, and may be for long."""
    version = _find(view, version_key(rules))
    return 0 if version is None else version.created


def other_candidates(rules: Rules, view: View, leader: str) -> list[Node]:
    """The keys of those that want to meet within the same bounds, without the leader's."""
    opened, mine = _opened_at(rules, view), worker_key(rules, leader)
    workers = _with_same_bounds(rules, keys_below(view, worker_key(rules, "")))
    return [node for node in workers if node.key != mine and node.modified > opened]


def candidates(rules: Rules, view: View, leader: str) -> tuple[str, ...]:
    """Who could meet: the leader, then the others by create revision."""
    ordered = sorted(other_candidates(rules, view, leader), key=lambda node: node.created)
    return (leader, *(node.key.rpartition("/")[2] for node in ordered))


def lost_members(rules: Rules, view: View, document: Document) -> tuple[str, ...]:
    """The members that are no longer there."""
    below = worker_key(rules, "")
    there = {node.key for node in keys_below(view, below)}
    return tuple(name for name in document.members if below + name not in there)


def unconfirmed_members(rules: Rules, view: View, document: Document, revision: int) -> tuple[str, ...]:
    """The members that have not confirmed the list of this revision; the leader does by making it final."""
    below, list_of_now = confirmed_key(rules, ""), str(revision)
    confirmed = {node.key for node in keys_below(view, below) if node.value == list_of_now}
    return tuple(name for name in document.members[1:] if below + name not in confirmed)


def seen_document(rules: Rules, worker: Worker) -> tuple[Node, Document]:
    assert worker.seen is not None
    found = find_document(rules, worker.seen)
    assert found is not None
    return found
