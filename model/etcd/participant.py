"""A participant: what it knows of itself, which keys are its own, and what a document says about it.

May live here: the worker's data and questions about it. Must not live here: what it does next (``worker.py``).
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.document import FINAL, FROZEN, JOINABLE, Document
from rallypoint.model.etcd.rules import Rules, version_directory


@dataclass(frozen=True, slots=True)
class Worker:
    """One participant. ``id`` names one attempt to meet: a restart and a re-entry get a new one.

    ``pc`` says which request is next (see ``TABLE``) or how the attempt ended (``ENDED``). ``seen`` is the text,
    the document's or the counter's, that the next compare-and-swap compares with. ``lease`` is the key that this worker
    keeps alive. ``guests`` are the workers that it is about to let in. ``mixed``: its version has members that do not
    watch the keep-alives of the others, as PyTorch's do not. ``address``: at ``confirm``, what rank 0 publishes by it;
    of a member, its rank 0's, as the final document told it ("": it did not). ``outcome``: as what the run is being
    closed, or was found closed ("": unknown).
    """

    id: str
    pc: str = "create"
    seen: str | None = None
    version: int | None = None
    rank: int | None = None
    world: int | None = None
    lease: str | None = None
    guests: tuple[str, ...] = ()
    mixed: bool = False
    address: str = ""
    outcome: str = ""


MEMBER = "member"
READY = "ready"
"""What a participant's keep-alive holds once it has seen its version frozen, in place of the worker's id."""
ENDED = (MEMBER, "closed", "overruled", "timed_out", "mismatch", "fatal", "crashed")


def keep_alive_key(rules: Rules, worker: Worker) -> str:
    """Named by its id, so that it has one before it has a place: others notice if it dies."""
    return f"{version_directory(rules, worker.version)}/alive_{worker.id}"


def waiter_key(rules: Rules, worker: Worker) -> str:
    return f"{version_directory(rules, worker.version)}/waiter_{worker.id}"


def address_key(rules: Rules, worker: Worker) -> str:
    """Where rank 0 publishes its address if the final document does not have it; stands for the two keys in the
    version's store that torch's own function writes and reads."""
    return f"{version_directory(rules, worker.version)}/address"


def seen_text(worker: Worker) -> str:
    assert worker.seen is not None
    return worker.seen


def owner_name(worker: Worker) -> str | None:
    """What it signs its place and a new version with, to find them again after a lost reply."""
    return worker.id


def setup_text(worker: Worker) -> str:
    return docs.render(docs.setup(owner_name(worker)))


def document_ttl(rules: Rules, document: Document) -> float | None:
    """Of a document that others may join, or confirm."""
    if document.status == FROZEN:
        return rules.frozen_ttl
    return rules.joinable_ttl if document.status == JOINABLE and docs.size(document) >= rules.min_workers else None


def rank_in(rules: Rules, worker: Worker, document: Document) -> int | None:
    """The worker's rank in this version, None if it does not take part (any more)."""
    if worker.lease != keep_alive_key(rules, replace(worker, version=document.version)):
        return None
    return docs.rank_of(document, worker.id)


def is_leader(worker: Worker, document: Document) -> bool:
    """It lets others in, and confirms for all of them."""
    return docs.leader(document) == worker.id


def is_mixed(document: Document) -> bool:
    """Some places have no owner: PyTorch's workers take part."""
    return len(document.owners or ()) < docs.size(document)


def has_confirmed(rules: Rules, worker: Worker, document: Document) -> bool:
    return keep_alive_key(rules, worker) in (document.keep_alives or ())


def owned_keys(rules: Rules, document: Document) -> tuple[str, ...]:
    """The keep-alives of all participants that lease one from the join on, by rank."""
    return tuple(f"{version_directory(rules, document.version)}/alive_{owner}" for _, owner in document.owners or ())


def watched_keys(rules: Rules, worker: Worker, document: Document) -> tuple[str, ...]:
    """The keep-alives whose loss makes the version void. Until it is final the leader looks after all of them, and the
    others after the leader's and their own."""
    if document.status == FINAL:
        return tuple(sorted(set(document.keep_alives or ())))
    if docs.leader(document) not in (None, worker.id):
        return tuple(sorted({owned_keys(rules, document)[0], *([] if worker.lease is None else [worker.lease])}))
    return tuple(sorted({*owned_keys(rules, document), *(document.keep_alives or ())}))


def bounds(rules: Rules) -> tuple[int, int] | None:
    """What it writes into a version that it opens, for others to compare."""
    return rules.min_workers, rules.max_workers


def has_other_bounds(rules: Rules, document: Document) -> bool:
    """The version was opened for other numbers of workers: nobody would know when it is full (L-Q, L-R)."""
    return document.bounds not in (None, bounds(rules))


def owns_last_call(rules: Rules, worker: Worker) -> bool:
    """The worker whose join reached min waits out the last call and then freezes the document."""
    return worker.pc == "peers" and worker.rank == rules.min_workers - 1


def start_address_exchange(worker: Worker) -> Worker:
    """A member goes on to agree on the address of rank 0."""
    return replace(worker, pc="publish_address" if worker.rank == 0 else "await_address")
