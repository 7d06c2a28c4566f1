"""The whole system on etcd v3 as a labelled transition relation: etcd, the nodes, and the faults.

This module says which steps are possible in a state. It asks ``worker.py`` what a node decides, and ``store.py`` what
etcd replies. ``model/explorer.py`` searches the result. Every fault has a budget, so there are finitely many states.

When a reply is lost, the node repeats its write, and the first one stays in flight: it may arrive at any later moment.
A late grant of a node's lease has a budget of its own. It can bring back a lease that has ended, without its keys.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from rallypoint.model.core.run import FAILED, SUCCEEDED, with_shutdown
from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3 import store as etcd
from rallypoint.model.etcd3.store import Await, Compacted, Request, Revoke, Store, Txn
from rallypoint.model.etcd3.variants import machine
from rallypoint.model.etcd3.worker import Rules, Worker
from rallypoint.model.relation import Event, Move, Step, address_of, held_keys, next_id, slot_of, steps

__all__ = ["Event", "Move", "Step", "held_keys", "steps"]
__all__ += ["environment", "initial", "leased", "moves", "remember"]


@dataclass(frozen=True, slots=True)
class Budget:
    """How often each fault or free choice may still occur."""

    crashes: int = 0
    """A node's process dies."""
    restarts: int = 0
    """A node that has crashed starts again."""
    lost_replies: int = 0
    """A write gets no reply, and stays in flight."""
    expiries: int = 0
    """The closed marker expires."""
    lost_leases: int = 0
    """A lease expires although its node is alive."""
    rejoins: int = 0
    """A member joins again, as after a failure of its workers."""
    closes: int = 0
    """A node starts to close the run."""
    deadlines: int = 0
    """A node's rendezvous times out."""
    compactions: int = 0
    """A watch fails, because etcd has compacted its history."""
    lost_runs: int = 0
    """etcd loses all keys of the run."""
    late_grants: int = 0
    """The grant of a node's lease gets no reply, and stays in flight."""


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded system to explore."""

    rules: Rules
    workers: int
    """The number of nodes. Each has a *slot*, from 0 on, which it keeps when it restarts."""
    budget: Budget
    others: tuple[int, ...] = ()
    """The slots of the nodes that were started with ``other_bounds``."""
    other_bounds: tuple[int, int] = (1, 1)
    """The minimum and maximum of these nodes."""
    addresses: bool = False
    """Whether rank 0 puts its address into the final document, as it does in a real job."""


def rules_of(config: Config, worker: Worker) -> Rules:
    """Return the parameters with which this node was started."""
    if slot_of(worker) not in config.others:
        return config.rules
    min_nodes, max_nodes = config.other_bounds
    return replace(config.rules, min_workers=min_nodes, max_workers=max_nodes)


class Etcd(NamedTuple):
    """The state of etcd, and of the network that leads to it."""

    keys: Store = Store()
    late: frozenset[Request] = frozenset()
    """The requests that are still in flight, although their senders have stopped waiting for a reply."""


@dataclass(frozen=True, slots=True)
class History:
    """What the properties in ``spec/etcd3.py`` need to know about the past."""

    published: int = 0
    """The highest number of a round that has become final."""
    reused: bool = False
    """Whether a round became final with a number that was not above all earlier ones."""
    unconfirmed: bool = False
    """Whether a round became final without the confirmation of a member."""
    reopened: bool = False
    """Whether a round became final after the run was closed."""


class State(NamedTuple):
    """One state of the whole system."""

    store: Etcd
    workers: tuple[Worker, ...]
    """The nodes, by slot."""
    left: Budget
    """What is left of the budget."""
    history: History


# TLA+: Init
def initial(config: Config) -> State:
    """Return the state in which etcd is empty and no node has done anything."""
    workers = tuple(machine.fresh(f"{slot}.0") for slot in range(config.workers))
    return State(Etcd(), workers, config.budget, History())


def moves(config: Config, store: Etcd, worker: Worker) -> tuple[Move, ...]:
    """Return all steps that one node can take on this store. The caller checks the budget."""
    rules = rules_of(config, worker)
    if worker.pc == "crashed":
        return (Move("Restart", store, machine.fresh(next_id(worker)), cost="restarts"),)
    if worker.pc == machine.MEMBER:
        possible = list(_member_moves(rules, store, worker))
    elif worker.pc in machine.ENDED:
        return tuple(_closing_moves(rules, store, worker))
    else:
        possible = list(_joining_moves(config, store, worker))
    if worker.pc == "grant":
        possible.append(Move("StartClosing", store, machine.start_closing(worker), cost="closes"))
    possible.append(Move("Crash", store, machine.crash(worker), cost="crashes"))
    return tuple(possible)


def _closing_moves(rules: Rules, store: Etcd, worker: Worker) -> Iterator[Move]:
    """Yield a step for each outcome with which the node may start to close the run."""
    for outcome in machine.outcomes(rules, worker):
        action = {SUCCEEDED: "Succeed", FAILED: "FailForGood", "": "CloseForAll"}[outcome]
        yield Move(action, store, machine.start_closing(worker, outcome), cost="closes" if outcome else None)


def _member_moves(rules: Rules, store: Etcd, worker: Worker) -> Iterator[Move]:
    """Yield the steps of a member: it joins again, closes the run, sees it closed, or does its ``upkeep``."""
    yield Move("Rejoin", store, machine.reenter(rules, worker, next_id(worker)), cost="rejoins")
    yield from _closing_moves(rules, store, worker)
    noticed = machine.notice(rules, worker, store.keys.below(machine.run_prefix(rules)))
    if noticed != worker:
        yield Move("SeeClosed", store, noticed)
    request = machine.upkeep(rules, worker, store.keys.below(machine.root_prefix(rules)))
    if request is not None:
        after, reply = etcd.apply(store.keys, request)
        yield Move("Tend", _normalize(rules, store, after), worker, request=request, reply=reply)
        yield _lose_reply(store, worker, request)


def _joining_moves(config: Config, store: Etcd, worker: Worker) -> Iterator[Move]:
    """Yield the steps of a node that has a request to send: the request, its faults, and the node's timers."""
    rules = rules_of(config, worker)
    is_addressed = config.addresses and machine.lacks_address(worker)
    request = machine.want(rules, machine.addressed(worker, address_of(worker)) if is_addressed else worker)
    if etcd.enabled(store.keys, request):
        after, reply = etcd.apply(store.keys, request)
        action = machine.TABLE[worker.pc].action
        answered = machine.step(rules, worker, reply)
        yield Move(action, _normalize(rules, store, after), answered, request=request, reply=reply)
    if isinstance(request, Revoke | Txn):
        yield _lose_reply(store, worker, request)
    if worker.pc == "grant":
        yield Move("DelayGrant", store._replace(late=store.late | {request}), worker, "late_grants", request)
    if isinstance(request, Await) and request.seen is not None:
        answered = machine.step(rules, worker, Compacted())
        yield Move("Compact", store, answered, cost="compactions", request=request, reply=Compacted())
    if worker.lease is not None and worker.lease not in store.keys.leases:
        informed = machine.lease_lost(rules, worker)
        if informed != worker:
            yield Move("SeeLeaseLost", store, informed)
    if machine.owns_last_call(rules, worker):
        yield Move("LastCallOver", store, machine.last_call_over(worker))
    if machine.awaits_others(worker):
        yield Move("OthersStay", store, machine.others_stay(rules, worker))
    if worker.pc not in machine.BETWEEN:
        yield Move("Deadline", store, machine.deadline(rules, worker), cost="deadlines")


def _lose_reply(store: Etcd, worker: Worker, request: Request) -> Move:
    """Return the step in which no reply comes. The request stays in flight, and the node will repeat it."""
    return Move("LoseReply", store._replace(late=store.late | {request}), worker, cost="lost_replies", request=request)


def _normalize(rules: Rules, before: Etcd, after: Store) -> Etcd:
    """Return the state of etcd after a step, without the differences in revisions that no decision depends on.

    This keeps the number of states small. Only a write to the document advances the revision. A registration keeps two
    facts: its position in the order of creation, and whether it was written after the document was created.
    """
    if after == before.keys:
        return before
    document_entry = after.get(machine.version_key(rules))
    registrations = machine.worker_key(rules, "")
    creation_order = sorted(node.created for node in after.nodes if node.key.startswith(registrations))
    opened_at = after.revision if document_entry is None else document_entry.created

    def normalize_key(node: etcd.Node) -> etcd.Node:
        if node is document_entry:
            return node
        if not node.key.startswith(registrations):
            return node._replace(created=1, modified=1)
        created = creation_order.index(node.created) - len(creation_order)  # Negative, so that any new key is later.
        modified = opened_at + 1 if node.modified > opened_at else 1
        return node._replace(created=created, modified=modified)

    nodes = tuple(map(normalize_key, after.nodes))
    revision = before.keys.revision if document_entry is None else document_entry.modified
    return before._replace(keys=Store(nodes, after.leases, revision))


def reason(config: Config, worker: Worker) -> str:
    """Say what the node waits for."""
    return machine.reason(rules_of(config, worker), worker)


# TLA+: none
def told(config: Config, state: State, worker: Worker) -> bool:
    """Return whether ``num_nodes_waiting()`` tells this member to join again."""
    rules = rules_of(config, worker)
    return machine.membership_status(rules, worker, state.store.keys.below(machine.run_prefix(rules))).waiting > 0


def results_of(config: Config, store: Etcd, worker: Worker) -> dict[str, int | bool]:
    """Return what the node's calls return that are no steps. It asks the same functions as the driver."""
    rules = rules_of(config, worker)
    view = store.keys.below(machine.run_prefix(rules))
    worker, found = machine.notice(rules, worker, view), machine.find_document(rules, view)
    status = machine.membership_status(rules, worker, view) if worker.is_at(machine.MEMBER, "closed") else None
    queued = found.document.waiting if found else 0
    results = {
        "num_nodes_waiting": status.waiting if status else queued,
        "is_round_over": status is not None and status.stale,
        "should_abort_wait": bool(status and worker.version and machine.should_abort_wait(rules, worker, view)),
        "is_closed": machine.is_closed(rules, view),
    }
    prefix = machine.worker_key(rules, "")
    others = {node.key.removeprefix(prefix) for node in store.keys.below(prefix)} - {worker.id}
    return with_shutdown(results, others, rules.min_workers, is_member=worker.pc == machine.MEMBER)


# TLA+: Held
def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """Return the leases that the node renews. They end only by the fault ``lost_leases``."""
    return tuple(lease.name for lease in machine.leases(rules_of(config, worker), worker))


def environment(rules: Rules, store: Etcd, held: frozenset[str]) -> tuple[Event, ...]:
    """Return all steps that no node takes: a lease ends, a delayed request arrives, or etcd loses the run's keys.

    ``held`` has the leases that some node renews. The caller checks the budget.
    """
    events = []
    for lease in store.keys.leases:
        after = _normalize(rules, store, etcd.expire(store.keys, lease))
        if lease in held:
            events.append(Event("LoseLease", after, cost="lost_leases", key=lease))
        elif lease.endswith(machine.CLOSING_LEASE_SUFFIX):
            events.append(Event("ExpireClosed", after, cost="expiries", key=lease))
        else:
            events.append(Event("ExpireLease", after, cost=None, key=lease))
    for request in sorted(store.late, key=repr):
        keys, _ = etcd.apply(store.keys, request)
        after = _normalize(rules, store, keys)._replace(late=store.late - {request})
        events.append(Event("Arrive", after, cost=None, request=request))
    if store.keys.nodes:
        events.append(Event("LoseRun", store._replace(keys=replace(store.keys, nodes=())), cost="lost_runs"))
    return tuple(events)


# TLA+: Becomes
def remember(rules: Rules, history: History, before: Etcd, after: Etcd) -> History:
    """Return the history after a step. It changes only when a round becomes final."""
    old = machine.find_document(rules, before.keys.nodes)
    new = machine.find_document(rules, after.keys.nodes)
    was_final = old is not None and old.document.status == docs.FINAL
    if new is None or new.document.status != docs.FINAL or was_final:
        return history
    version = machine.round_number(rules, new.entry)
    was_confirmed = old is not None and all_confirmed(rules, before.keys, old.entry, old.document)
    return History(
        published=max(history.published, version),
        reused=history.reused or version <= history.published,
        unconfirmed=history.unconfirmed or not was_confirmed,
        reopened=history.reopened or machine.is_closed(rules, before.keys.nodes),
    )


def all_confirmed(rules: Rules, store: Store, node: etcd.Node, document: docs.Document) -> bool:
    """Return whether the round is frozen, and every member that is still registered has confirmed its list.

    The leader need not. This does not call the node's own check, because it is what that check is tested against.
    """
    values = {entry.key: entry.value for entry in store.nodes}
    return document.status == docs.FROZEN and all(
        values.get(machine.confirmed_key(rules, name)) == str(node.modified)
        for name in document.members[1:]
        if machine.worker_key(rules, name) in values
    )
