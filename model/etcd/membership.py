"""What others need to know of a participant: which keys to keep alive for it, and where its version stands.

May live here: views of a worker and a document that change neither. Must not live here: decisions (``worker.py``).
"""

from __future__ import annotations

from typing import NamedTuple

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.document import CLOSED, FINAL, Document
from rallypoint.model.etcd.participant import Worker, document_ttl, is_leader, is_mixed, owns_last_call, setup_text
from rallypoint.model.etcd.rules import Rules, active_version_key, version_directory
from rallypoint.model.job import FAILED, NODE_FAILED, MembershipStatus
from rallypoint.model.text import count_nodes


class Lease(NamedTuple):
    """A key to keep alive: renewed well within ``ttl`` seconds; with ``guard``, only while it holds that value."""

    key: str
    ttl: float
    guard: str | None = None


CREATING = ("counter", "recount", "bump", "register", "publish")
"""Lines of a worker that makes a version; at ``register`` only if it has not seen one."""


def leases(rules: Rules, worker: Worker) -> tuple[Lease, ...]:
    """What the worker must keep alive in this state: its own key, and the document while others wait for it."""
    own = () if worker.lease is None else (Lease(worker.lease, rules.keep_alive_ttl),)
    if owns_last_call(rules, worker):
        return (*own, Lease(active_version_key(rules), rules.joinable_ttl, worker.seen))
    if worker.pc in CREATING and (worker.pc != "register" or worker.seen is None):
        return (*own, Lease(active_version_key(rules), rules.setup_ttl, setup_text(worker)))
    if worker.rank is None or worker.seen is None:
        return own
    document = docs.parse(worker.seen)
    ttl = document_ttl(rules, document)
    # PyTorch's workers have no keep-alives yet: only the document's TTL tells that one of them is lost.
    if ttl is None or not is_leader(worker, document) or is_mixed(document):
        return own
    return (*own, Lease(active_version_key(rules), ttl, worker.seen))


def held_key(rules: Rules, worker: Worker) -> str | None:
    """The key that does not run out, unless its lease is lost early."""
    return worker.lease


def membership_status(rules: Rules, worker: Worker, text: str | None, keys: tuple[str, ...]) -> MembershipStatus:
    """A member's view of its version, from the document and the keys of its version's directory.

    ``waiting`` > 0 tells the agent to call next_rendezvous again. A member whose version is gone or superseded, or has
    lost a member, is told so by ``waiting`` = 1 and the reason; so is everybody when the job has failed. If its version
    was closed for another reason it is not, it finishes its work. Nobody is told of workers for whom there is no room
    (R63).
    """
    document = None if text is None else docs.parse(text)
    if worker.pc == "closed":
        return MembershipStatus(0, False, "")
    if reason := _why_stale(worker, document, keys):
        return MembershipStatus(1, True, reason)
    if document is None or document.status != FINAL or not has_room(rules, document):
        return MembershipStatus(0, False, "")
    count = count_waiting(rules, document, keys)
    return MembershipStatus(count, False, f"{count_nodes(count)} waiting to join" if count else "")


def _why_stale(worker: Worker, document: Document | None, keys: tuple[str, ...]) -> str:
    """Why the member's version is over, "" if it is not."""
    if document is not None and document.status == CLOSED and document.outcome == FAILED:
        return NODE_FAILED
    if document is None or document.version != worker.version or document.status not in (FINAL, CLOSED):
        return f"version {worker.version} is over: the run is {document.status if document else docs.ABSENT} now"
    if document.status == CLOSED:
        return ""
    if lost := [key for key in document.keep_alives or () if key not in keys]:
        return f"the keep-alive of {lost[0]} is gone: version {document.version} has lost a member"
    if _is_set_back(worker, document):
        return f"version {document.version} is another one of this number: etcd was set back"
    return ""


def _is_set_back(worker: Worker, document: Document) -> bool:
    return docs.rank_of(document, worker.id) != worker.rank


def has_room(rules: Rules, document: Document) -> bool:
    """Who waits behind a version without room is a spare: the members are not told."""
    return docs.size(document) < rules.max_workers


def count_waiting(rules: Rules, document: Document, keys: tuple[str, ...]) -> int:
    """How many workers wait behind a final document, as a member counts them."""
    listed = document.waiters or ()
    base = version_directory(rules, document.version)
    dead = sum(f"{base}/waiter_{waiter}" not in keys for waiter in listed)
    return max(0, (document.num_workers_waiting or 0) - dead)
