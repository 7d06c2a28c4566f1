"""What can happen next in a run, for ``rallypoint status``, which sees the keys in etcd but not the nodes' states.

The document tells which nodes take part. To predict a node's next step, we run the real state machine for it on a copy
of the keys, until it changes the document or has to wait. The forecast therefore cannot drift from the protocol.

The functions that take a store raise BrokenDocumentError if its document is invalid.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import system
from rallypoint.model.etcd.document import CLOSED, FINAL, FROZEN, JOINABLE, SETUP, Document
from rallypoint.model.etcd.participant import is_mixed
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import Store
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Worker

NEWCOMER = "a newcomer"
MAX_REQUESTS = 20
"""A limit on the requests of one node between two changes of the document. The machine needs about half of them."""


class Actor(NamedTuple):
    """A node that the document mentions."""

    name: str
    """The node's id. A node of PyTorch has none, and is named after its rank."""
    role: str
    """For example "creator", "participant 1", "member 0" or "waiting"."""
    key: str | None
    """The key that the node keeps alive, or None if it has none yet."""
    alive: bool
    """False if that key is gone."""
    ours: bool
    """False for a node of PyTorch."""


class PossibleStep(NamedTuple):
    """One thing that can happen next."""

    who: str
    """The node that does it, or "time"."""
    what: str
    """What happens, in words."""
    after: str | None
    """The text of the document afterwards, or None if there is none."""
    key: str | None = None
    """If the step is an expiry: the key whose TTL runs out."""


def rules_for(rules: Rules, document: Document | None, *, expires: bool) -> Rules:
    """Return the rules with the minimum and maximum of the document's round.

    A round that a node of PyTorch has opened does not state them, so they are guessed. ``expires`` says whether the
    document has a TTL. A joinable document without one has not reached its minimum yet.
    """
    if document is not None and document.bounds is not None:
        min_nodes, max_nodes = document.bounds
    elif document is None or document.participants is None:
        return rules
    else:
        size = docs.size(document)
        is_below_minimum = document.status == JOINABLE and not expires
        min_nodes = size + 1 if is_below_minimum else max(1, min(rules.min_workers, size))
        max_nodes = max(rules.max_workers, min_nodes, size + 1)
    return replace(rules, min_workers=min_nodes, max_workers=max_nodes)


def actors(rules: Rules, store: Store) -> tuple[Actor, ...]:
    """Return the node that is opening a round, or else the participants by rank followed by our waiting nodes."""
    document = system.document(rules, store)
    if document is None:
        return ()
    if document.status == SETUP and document.creator is not None:
        return (Actor(document.creator, role="creator", key=None, alive=True, ours=True),)
    if document.participants is None:
        return ()
    role = "member" if document.status in (FINAL, CLOSED) else "participant"
    owners = dict(document.owners or ())
    found = []
    for rank in document.participants:
        if rank in owners:
            key = machine.keep_alive_key(rules, Worker(owners[rank], version=document.version))
            found.append(_actor(store, owners[rank], f"{role} {rank}", key, ours=True))
        else:
            key = f"{machine.version_directory(rules, document.version)}/rank_{rank}"
            confirmed_key = key if key in (document.keep_alives or ()) else None
            found.append(_actor(store, f"rank_{rank} (PyTorch's)", f"{role} {rank}", confirmed_key, ours=False))
    for waiter in document.waiters or ():
        key = machine.waiter_key(rules, Worker(waiter, version=document.version))
        found.append(_actor(store, waiter, "waiting", key, ours=True))
    return tuple(found)


def _actor(store: Store, name: str, role: str, key: str | None, *, ours: bool) -> Actor:
    return Actor(name, role, key, alive=key is None or store.get(key) is not None, ours=ours)


def describe_awaited(rules: Rules, store: Store) -> str:
    """Say for whom the run waits. Return an empty text if it waits for nobody."""
    document = system.document(rules, store)
    if document is None:
        return "a node that opens a round"
    if document.status == SETUP:
        return f"{document.creator or 'the creator'}, to open the round"
    if document.status == JOINABLE:
        return _awaited_to_join(rules, document)
    if document.status == FROZEN:
        confirmed = set(document.keep_alives or ())
        unconfirmed = [actor.name for actor in actors(rules, store) if actor.key is None or actor.key not in confirmed]
        return f"{', '.join(unconfirmed)}, to confirm"
    if document.status == FINAL and document.num_workers_waiting and machine.has_room(rules, document):
        return f"the running nodes, to admit {document.num_workers_waiting} more"
    return ""


def _awaited_to_join(rules: Rules, document: Document) -> str:
    missing = rules.min_workers - docs.size(document)
    if missing > 0:
        return f"{missing} more {'node' if missing == 1 else 'nodes'} to join"
    return f"more nodes, until {_last_call_owner(rules, document)} ends the last call"


def why_in_use(rules: Rules, store: Store) -> str:
    """Say why ``rallypoint gc`` must keep the keys of a run. Return an empty text if it may delete them.

    ``store`` must have the keep-alives of all rounds, because members of an earlier round may still be running.
    """
    document_key = machine.active_version_key(rules)
    leases = [key for key, node in store.nodes if node.ttl and key != document_key]
    if leases:
        return f"{len(leases)} live lease{'s' if len(leases) > 1 else ''}"
    document = system.document(rules, store)
    if document is None:
        return ""
    if document.status == CLOSED:
        return "closed, and the mark still stands"
    if _document_expires(rules, store):
        return f"{document.status}: somebody has just written"
    if document.status == JOINABLE and is_mixed(document):
        return "a node of PyTorch may wait there: it has no lease yet"
    return ""


def forecast(rules: Rules, store: Store) -> tuple[PossibleStep, ...]:
    """Return what can happen next: the next step of each of our nodes and of a newcomer, and the timers that run."""
    document = system.document(rules, store)
    present = actors(rules, store)
    ours = [(actor, Worker(actor.name, "read", lease=actor.key)) for actor in present if actor.ours]
    steps = [_predict_next_step(rules, store, actor.name, worker) for actor, worker in ours if actor.alive]

    leader_id = None if document is None else docs.leader(document)
    leader = next((worker for _, worker in ours if worker.id == leader_id), None)
    steps.append(_predict_next_step(rules, store, NEWCOMER, Worker("newcomer"), leader))
    if document is None:
        return tuple(steps)

    if document.status == JOINABLE and docs.size(document) >= rules.min_workers:
        frozen = docs.render(docs.freeze(document))
        steps.append(PossibleStep(_last_call_owner(rules, document), "ends the last call", after=frozen))
    if document.status != CLOSED:
        steps.append(PossibleStep("anybody", "closes the run", after=docs.render(docs.close(document))))

    document_key = machine.active_version_key(rules)
    if _document_expires(rules, store):
        steps.append(PossibleStep("time", "the document's TTL runs out", after=None, key=document_key))
    for actor in present:
        if actor.key is not None and actor.alive and document.status in (JOINABLE, FROZEN, FINAL):
            effect = "it no longer counts as waiting" if actor.role == "waiting" else "the round ends"
            what = f"the lease of {actor.name} runs out: {effect}"
            steps.append(PossibleStep("time", what, after=store.value(document_key), key=actor.key))
    return tuple(steps)


# TLA+: none
def _document_expires(rules: Rules, store: Store) -> bool:
    node = store.get(machine.active_version_key(rules))
    return node is not None and node.ttl


def _predict_next_step(
    rules: Rules, store: Store, name: str, worker: Worker, leader: Worker | None = None
) -> PossibleStep:
    """Run one node alone until it changes the document, ends its attempt, or has to wait.

    If the node waits to be admitted, the ``leader`` runs next, and its write counts as the node's step.
    """
    document_key = machine.active_version_key(rules)
    before = store.value(document_key)
    for _ in range(MAX_REQUESTS):
        if worker.pc == machine.MEMBER:
            return PossibleStep(name, "goes on, or leaves and joins again", after=before)
        if worker.pc in machine.ENDED:
            return PossibleStep(name, f"is turned away: {machine.reason(rules, worker)}", after=before)
        request = machine.want(rules, worker)
        if not etcd.enabled(store, request):
            if worker.pc != "peers" or leader is None:
                return PossibleStep(name, machine.reason(rules, worker), after=before)
            worker = leader
            leader = None
            continue
        about = machine.table(rules)[worker.pc].about
        store, reply = etcd.apply(store, request)
        worker = machine.step(rules, worker, reply)
        if store.value(document_key) != before:
            return PossibleStep(name, about, after=store.value(document_key))
    raise AssertionError(f"{name} goes round in circles from {before!r}")


def _last_call_owner(rules: Rules, document: Document) -> str:
    """Name the node that times the last call: the one whose join completed the minimum."""
    rank = rules.min_workers - 1
    return dict(document.owners or ()).get(rank, f"rank {rank}")
