"""The rendezvous on etcd v3, its workers and faults as one labelled transition relation.

May live here: which steps exist and what each costs. Must not live here: what a worker decides (``worker.py``), what
etcd answers (``store.py``), or how states are searched (``model/explorer.py``).

A write whose reply is lost is still under way: it arrives at any later moment, or has arrived at once, while its sender
repeats it. Assumed away: a grant that is under way for as long as a lease lasts could bring back one that was lost.
Every fault has a budget, so the relation is finite.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3 import store as etcd
from rallypoint.model.etcd3.store import Await, Compacted, Request, Revoke, Store, Txn
from rallypoint.model.etcd3.variants import machine
from rallypoint.model.etcd3.worker import Rules, Worker
from rallypoint.model.job import FAILED, SUCCEEDED
from rallypoint.model.relation import Event, Move, Step, held_keys, next_id, slot_of, steps

__all__ = ["Event", "Move", "Step", "held_keys", "steps"]
__all__ += ["environment", "initial", "leased", "moves", "remember"]


@dataclass(frozen=True, slots=True)
class Budget:
    """How many of each fault or free choice a run may contain."""

    crashes: int = 0
    restarts: int = 0
    lost_replies: int = 0
    expiries: int = 0
    lost_leases: int = 0
    rejoins: int = 0
    closes: int = 0
    deadlines: int = 0
    compactions: int = 0
    lost_runs: int = 0


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded system. ``others``: the slots of workers that were started with ``other_bounds`` (min, max)."""

    rules: Rules
    workers: int
    budget: Budget
    others: tuple[int, ...] = ()
    other_bounds: tuple[int, int] = (1, 1)


def rules_of(config: Config, worker: Worker) -> Rules:
    """The rules that this worker follows."""
    if slot_of(worker) not in config.others:
        return config.rules
    lowest, highest = config.other_bounds
    return replace(config.rules, min_workers=lowest, max_workers=highest)


class Etcd(NamedTuple):
    """Etcd, and the requests that are still on their way to it."""

    keys: Store = Store()
    late: frozenset[Request] = frozenset()


@dataclass(frozen=True, slots=True)
class History:
    """What must be remembered to state the requirements: the highest version that became final, and three things that
    must not have happened: one did so again, without the confirmation of a member, or after the run was closed."""

    published: int = 0
    reused: bool = False
    unconfirmed: bool = False
    reopened: bool = False


class State(NamedTuple):
    store: Etcd
    workers: tuple[Worker, ...]
    left: Budget
    history: History


def initial(config: Config) -> State:
    """An empty etcd."""
    workers = tuple(machine.fresh(f"{slot}.0") for slot in range(config.workers))
    return State(Etcd(), workers, config.budget, History())


def moves(config: Config, store: Etcd, worker: Worker) -> tuple[Move, ...]:
    """All steps of one worker on this store, whatever the budget."""
    rules = rules_of(config, worker)
    if worker.pc == "crashed":
        return (Move("Restart", store, machine.fresh(next_id(worker)), "restarts"),)
    if worker.pc == machine.MEMBER:
        found = list(_member_moves(rules, store, worker))
    elif worker.pc in machine.ENDED:
        return tuple(_closing_moves(rules, store, worker))
    else:
        found = list(_joining_moves(rules, store, worker))
    if worker.pc == "grant":
        found.append(Move("StartClosing", store, machine.start_closing(worker), "closes"))
    found.append(Move("Crash", store, machine.crash(worker), "crashes"))
    return tuple(found)


def _closing_moves(rules: Rules, store: Etcd, worker: Worker) -> Iterator[Move]:
    for outcome in machine.outcomes(rules, worker):
        action = {SUCCEEDED: "Succeed", FAILED: "FailForGood", "": "CloseForAll"}[outcome]
        yield Move(action, store, machine.start_closing(worker, outcome), "closes" if outcome else None)


def _member_moves(rules: Rules, store: Etcd, worker: Worker) -> Iterator[Move]:
    yield Move("Rejoin", store, machine.reenter(rules, worker, next_id(worker)), "rejoins")
    yield from _closing_moves(rules, store, worker)
    noticed = machine.notice(rules, worker, store.keys.below(machine.run_prefix(rules)))
    if noticed != worker:
        yield Move("SeeClosed", store, noticed)
    request = machine.upkeep(rules, worker, store.keys.below(machine.root_prefix(rules)))
    if request is not None:
        after, reply = etcd.apply(store.keys, request)
        yield Move("Tend", _normalize(rules, store, after), worker, None, request, reply)
        yield _lose_reply(store, worker, request)


def _joining_moves(rules: Rules, store: Etcd, worker: Worker) -> Iterator[Move]:
    request = machine.want(rules, worker)
    if etcd.enabled(store.keys, request):
        after, reply = etcd.apply(store.keys, request)
        then = machine.step(rules, worker, reply)
        yield Move(machine.TABLE[worker.pc].action, _normalize(rules, store, after), then, None, request, reply)
    if isinstance(request, Revoke | Txn):
        yield _lose_reply(store, worker, request)
    if isinstance(request, Await) and request.seen is not None:
        forgotten = machine.step(rules, worker, Compacted())
        yield Move("Compact", store, forgotten, "compactions", request, Compacted())
    if worker.lease is not None and worker.lease not in store.keys.leases:
        informed = machine.lease_lost(rules, worker)
        if informed != worker:
            yield Move("SeeLeaseLost", store, informed)
    if machine.owns_last_call(rules, worker):
        yield Move("LastCallOver", store, machine.last_call_over(worker))
    if machine.awaits_others(worker):
        yield Move("OthersStay", store, machine.others_stay(rules, worker))
    if worker.pc not in machine.BETWEEN:
        yield Move("Deadline", store, machine.deadline(rules, worker), "deadlines")


def _lose_reply(store: Etcd, worker: Worker, request: Request) -> Move:
    """No reply comes: the request may be under way for long, and the worker repeats it."""
    return Move("LoseReply", store._replace(late=store.late | {request}), worker, "lost_replies", request)


def _normalize(rules: Rules, before: Etcd, after: Store) -> Etcd:
    """Etcd without what no decision depends on: revisions count the writes of the document only, workers bear the
    order of their creation, and whether they have asked since the document was created."""
    if after == before.keys:
        return before
    version, below = after.get(machine.version_key(rules)), machine.worker_key(rules, "")
    order = sorted(node.created for node in after.nodes if node.key.startswith(below))
    opened = after.revision if version is None else version.created

    def settled(node: etcd.Node) -> etcd.Node:
        if node is version:
            return node
        if not node.key.startswith(below):
            return node._replace(created=1, modified=1)
        modified = opened + 1 if node.modified > opened else 1
        return node._replace(created=order.index(node.created) - len(order), modified=modified)

    nodes = tuple(map(settled, after.nodes))
    revision = before.keys.revision if version is None else version.modified
    return before._replace(keys=Store(nodes, after.leases, revision))


def reason(config: Config, worker: Worker) -> str:
    return machine.reason(rules_of(config, worker), worker)


def told(config: Config, state: State, worker: Worker) -> bool:
    """What ``num_nodes_waiting() > 0`` says to a member."""
    rules = rules_of(config, worker)
    return machine.membership_status(rules, worker, state.store.keys.below(machine.run_prefix(rules))).waiting > 0


def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """The leases that do not end unless one is lost early."""
    return tuple(lease.name for lease in machine.leases(rules_of(config, worker), worker))


def environment(rules: Rules, store: Etcd, held: frozenset[str]) -> tuple[Event, ...]:
    """All steps that no worker takes on this store, whatever the budget. ``held``: what ``held_keys`` says."""
    found = []
    for lease in store.keys.leases:
        after = _normalize(rules, store, etcd.expire(store.keys, lease))
        if lease in held:
            found.append(Event("LoseLease", after, "lost_leases", lease))
        elif lease.endswith(machine.CLOSING_LEASE_SUFFIX):
            found.append(Event("ExpireClosed", after, "expiries", lease))
        else:
            found.append(Event("ExpireLease", after, None, lease))
    for request in sorted(store.late, key=repr):
        after = _normalize(rules, store, etcd.apply(store.keys, request)[0])
        found.append(Event("Arrive", after._replace(late=store.late - {request}), None, None, request))
    if store.keys.nodes:
        found.append(Event("LoseRun", store._replace(keys=replace(store.keys, nodes=())), "lost_runs"))
    return tuple(found)


def remember(rules: Rules, history: History, before: Etcd, after: Etcd) -> History:
    """The history after a version became final."""
    old, new = (machine.find_document(rules, etcd.keys.nodes) for etcd in (before, after))
    if new is None or new[1].status != docs.FINAL or (old is not None and old[1].status == docs.FINAL):
        return history
    now = machine.round_number(rules, new[0])
    return History(
        max(history.published, now),
        history.reused or now <= history.published,
        history.unconfirmed or old is None or not all_confirmed(rules, before.keys, *old),
        history.reopened or machine.is_closed(rules, before.keys.nodes),
    )


def all_confirmed(rules: Rules, store: Store, node: etcd.Node, document: docs.Document) -> bool:
    """All members but the leader, who is about to write, have confirmed this list, as far as they are there."""
    values = {node.key: node.value for node in store.nodes}
    return document.status == docs.FROZEN and all(
        values.get(machine.confirmed_key(rules, name)) == str(node.modified)
        for name in document.members[1:]
        if machine.worker_key(rules, name) in values
    )
