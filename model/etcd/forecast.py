"""What can happen next in a run that is seen from outside: by its document and its keys, not by its workers.

May live here: who takes part, who is awaited, and what each of them would do if it alone went on, as the worker machine
has it. Must not live here: how the keys were read, or how any of it is shown.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import system
from rallypoint.model.etcd.document import CLOSED, FINAL, FROZEN, JOINABLE, SETUP, Document
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import Store
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Worker

NEWCOMER = "a newcomer"
MAX_REQUESTS = 20  # requests of one worker between two changes of the document; the machine needs half of them


class Actor(NamedTuple):
    """Somebody of whom the document tells. ``name``: the worker's id, or for PyTorch's workers its keep-alive.

    ``key``: its lease (None: it has none yet), ``alive``: the lease is there. ``ours``: it follows these rules.
    """

    name: str
    role: str
    key: str | None
    alive: bool
    ours: bool


class PossibleStep(NamedTuple):
    """One thing that can happen: who does it, what it is, and the document after it (None: absent).

    ``key``: it happens when this key's TTL runs out.
    """

    who: str
    what: str
    after: str | None
    key: str | None = None


def rules_for(rules: Rules, document: Document | None, *, expires: bool) -> Rules:
    """The rules with the numbers of workers that the document tells, or lets guess. ``expires``: it has a TTL."""
    if document is not None and document.bounds is not None:
        lowest, highest = document.bounds
    elif document is None or document.participants is None:
        return rules
    else:
        size = docs.size(document)
        lowest = size + 1 if document.status == JOINABLE and not expires else max(1, min(rules.min_workers, size))
        highest = max(rules.max_workers, lowest, size + 1)
    return replace(rules, min_workers=lowest, max_workers=highest)


def actors(rules: Rules, store: Store) -> tuple[Actor, ...]:
    """The creator of a version in the making; the participants, by rank; the waiting workers.

    Raises BrokenDocumentError, as all functions here do.
    """
    document = system.document(rules, store)
    if document is None:
        return ()
    if document.status == SETUP and document.creator is not None:
        return (Actor(document.creator, "creator", None, True, True),)
    if document.participants is None:
        return ()
    place = "member" if document.status in (FINAL, CLOSED) else "participant"
    owners = dict(document.owners or ())
    found = []
    for rank in document.participants:
        if rank in owners:
            key: str | None = machine.keep_alive_key(rules, Worker(owners[rank], version=document.version))
            found.append(_actor(store, owners[rank], f"{place} {rank}", key, ours=True))
        else:
            key = f"{machine.version_directory(rules, document.version)}/rank_{rank}"
            key = key if key in (document.keep_alives or ()) else None
            found.append(_actor(store, f"rank_{rank} (PyTorch's)", f"{place} {rank}", key, ours=False))
    for waiter in document.waiters or ():
        key = machine.waiter_key(rules, Worker(waiter, version=document.version))
        found.append(_actor(store, waiter, "waiting", key, ours=True))
    return tuple(found)


def _actor(store: Store, name: str, role: str, key: str | None, *, ours: bool) -> Actor:
    return Actor(name, role, key, key is None or store.get(key) is not None, ours)


def describe_awaited(rules: Rules, store: Store) -> str:
    """For whom or for what the run waits, in words; "" if for nobody."""
    document = system.document(rules, store)
    if document is None:
        return "a node that opens a round"
    if document.status == SETUP:
        return f"{document.creator or 'the creator'}, to open the round"
    if document.status == JOINABLE:
        return _awaited_to_join(rules, document)
    if document.status == FROZEN:
        confirmed = set(document.keep_alives or ())
        late = [one.name for one in actors(rules, store) if one.key is None or one.key not in confirmed]
        return f"{', '.join(late)}, to confirm"
    parked = not machine.has_room(rules, document)
    if document.status == FINAL and document.num_workers_waiting and not parked:
        return f"the running nodes, to admit {document.num_workers_waiting} more"
    return ""


def _awaited_to_join(rules: Rules, document: Document) -> str:
    missing = rules.min_workers - docs.size(document)
    if missing > 0:
        return f"{missing} more {'node' if missing == 1 else 'nodes'} to join"
    owner = dict(document.owners or ()).get(rules.min_workers - 1, f"rank {rules.min_workers - 1}")
    return f"more nodes, until {owner} ends the last call"


def why_in_use(rules: Rules, store: Store) -> str:
    """Why the keys of a run must stay; "" if nobody lives in it and no closed mark stands.

    ``store`` needs the leases of all versions: members of older ones may live.
    """
    node = store.get(machine.active_version_key(rules))
    leases = [key for key, other in store.nodes if other.ttl and key != machine.active_version_key(rules)]
    if leases:
        return f"{len(leases)} live lease{'s' if len(leases) > 1 else ''}"
    document = system.document(rules, store)
    if document is None or node is None:
        return ""
    if document.status == CLOSED:
        return "closed, and the mark still stands"
    if node.ttl:
        return f"{document.status}: somebody has just written"
    if document.status == JOINABLE and len(document.owners or ()) < docs.size(document):
        return "a node of PyTorch may wait there: it has no lease yet"
    return ""


def forecast(rules: Rules, store: Store) -> tuple[PossibleStep, ...]:
    """What can happen next: what each worker and a newcomer would do until the document changes, and what time does."""
    document = system.document(rules, store)
    text = store.value(machine.active_version_key(rules))
    found = []
    for one in actors(rules, store):
        if not one.ours or not one.alive:
            continue
        found.append(_predict_next_step(rules, store, one.name, Worker(one.name, "read", lease=one.key)))
    leader = None if document is None else docs.leader(document)
    lets_in = next(
        (Worker(one.name, "read", lease=one.key) for one in actors(rules, store) if one.name == leader), None
    )
    found.append(_predict_next_step(rules, store, NEWCOMER, Worker("newcomer"), lets_in))
    found += _by_last_call(rules, store)
    if document is not None and document.status != CLOSED:
        found.append(PossibleStep("anybody", "closes the run", docs.render(docs.close(document))))
    for key, node in store.nodes:
        if node.ttl and key == machine.active_version_key(rules):
            found.append(PossibleStep("time", "the document's TTL runs out", None, key))
    for one in actors(rules, store):
        if one.key is not None and one.alive and document is not None and document.status in (JOINABLE, FROZEN, FINAL):
            found.append(PossibleStep("time", f"the lease of {one.name} runs out: {_loss(one)}", text, one.key))
    return tuple(found)


def _loss(one: Actor) -> str:
    return "it no longer counts as waiting" if one.role == "waiting" else "the round ends"


def _predict_next_step(
    rules: Rules, store: Store, name: str, worker: Worker, lets_in: Worker | None = None
) -> PossibleStep:
    """One worker alone, until it changes the document, ends, or has to wait; if for ``lets_in``, then with it."""
    active = machine.active_version_key(rules)
    before = store.value(active)
    for _ in range(MAX_REQUESTS):
        if worker.pc == machine.MEMBER:
            return PossibleStep(name, "goes on, or leaves and joins again", before)
        if worker.pc in machine.ENDED:
            return PossibleStep(name, f"is turned away: {machine.reason(rules, worker)}", before)
        request, about = machine.want(rules, worker), machine.table(rules)[worker.pc].about
        if not etcd.enabled(store, request):
            if worker.pc != "peers" or lets_in is None:
                return PossibleStep(name, machine.reason(rules, worker), before)
            worker, lets_in = lets_in, None
            continue
        store, reply = etcd.apply(store, request)
        worker = machine.step(rules, worker, reply)
        if store.value(active) != before:
            return PossibleStep(name, about, store.value(active))
    raise AssertionError(f"{name} goes round in circles from {before!r}")


def _by_last_call(rules: Rules, store: Store) -> list[PossibleStep]:
    document = system.document(rules, store)
    if document is None or document.status != JOINABLE or docs.size(document) < rules.min_workers:
        return []
    owner = dict(document.owners or ()).get(rules.min_workers - 1, f"rank {rules.min_workers - 1}")
    return [PossibleStep(owner, "ends the last call", docs.render(docs.freeze(document)))]
