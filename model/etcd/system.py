"""The whole system on etcd v2 as a labelled transition relation: etcd, the nodes, and the faults.

This module says which steps are possible in a state. It asks ``worker.py`` what a node decides, and ``store.py`` what
etcd replies. ``model/explorer.py`` searches the result. Every fault has a budget, so there are finitely many states.

One step is one request: etcd applies it, and the node sees the reply. When a reply is lost, etcd applies the request
but the node stays in its state. It therefore repeats the request, as an HTTP client does. It does the same when a write
is delayed. That write stays in flight, and may arrive at any later moment.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from rallypoint.model.core.run import FAILED, SUCCEEDED, with_shutdown
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import pytorch
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.participant import NodeState
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import Store
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Worker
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
    """etcd applies a write, but its reply is lost."""
    expiries: int = 0
    """The document expires."""
    lost_leases: int = 0
    """A node's key expires although the node is alive."""
    rejoins: int = 0
    """A member joins again, as after a failure of its workers."""
    closes: int = 0
    """A node starts to close the run."""
    deadlines: int = 0
    """A node's rendezvous times out."""
    early_wakes: int = 0
    """A watch returns although nothing has changed."""
    outages: int = 0
    """A node cannot reach etcd for a while."""
    lost_runs: int = 0
    """etcd loses all keys of the run."""
    delays: int = 0
    """A write gets no reply, and stays in flight."""


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded system to explore."""

    rules: Rules
    workers: int
    """The number of nodes. Each has a *slot*, from 0 on, which it keeps when it restarts."""
    budget: Budget
    theirs: tuple[int, ...] = ()
    """The slots of the nodes that run PyTorch's handler, whatever ``rules`` selects."""
    others: tuple[int, ...] = ()
    """The slots of the nodes that were started with ``other_bounds``."""
    other_bounds: tuple[int, int] = (1, 1)
    """The minimum and maximum of these nodes."""
    addresses: bool = False
    """Whether our rank 0 puts its address into its confirmation, as it does in a real job."""


def rules_of(config: Config, worker: Worker) -> Rules:
    """Return the parameters with which this node was started, which also select its state machine."""
    if not config.theirs and not config.others:
        return config.rules
    rules, slot = config.rules, slot_of(worker)
    if slot in config.others:
        min_nodes, max_nodes = config.other_bounds
        rules = replace(rules, min_workers=min_nodes, max_workers=max_nodes)
    return machine.upstream(rules) if slot in config.theirs else rules


@dataclass(frozen=True, slots=True)
class History:
    """What the properties in ``spec/etcd.py`` need to know about the past."""

    published: int = 0
    """The highest number of a round that was opened."""
    reused: bool = False
    """Whether a round was opened with a number that was not above all earlier ones."""
    closed: bool = False
    """Whether the run was closed, and the closed document has not expired since."""


class State(NamedTuple):
    """One state of the whole system."""

    store: Store
    workers: tuple[Worker, ...]
    """The nodes, by slot."""
    left: Budget
    """What is left of the budget."""
    history: History


# TLA+: Init
def initial(config: Config) -> State:
    """Return the state in which etcd is empty and no node has done anything."""
    ids = (f"{slot}.0" for slot in range(config.workers))
    workers = tuple(machine.fresh(rules_of(config, Worker(node_id)), node_id) for node_id in ids)
    return State(Store(), workers, config.budget, History())


LINES = {**pytorch.TABLE, **machine.TABLE}
"""The rows of both tables: every state in which our node or PyTorch's has a request to send."""

# TLA+: IsBetween
BETWEEN: tuple[NodeState, ...] = ("init", "leave", "withdraw", "close_read", "close", "close_create")
"""The states in which a node is busy, but does not wait for a rendezvous."""


def moves(config: Config, store: Store, worker: Worker) -> tuple[Move, ...]:
    """Return all steps that one node can take on this store. The caller checks the budget."""
    rules = rules_of(config, worker)
    if worker.pc == "crashed":
        return (Move("Restart", store, machine.fresh(rules, next_id(worker)), cost="restarts"),)
    if worker.pc == machine.MEMBER:
        possible = list(_member_moves(rules, store, worker))
    elif worker.pc in machine.ENDED:
        has_document = store.get(machine.active_version_key(rules)) is not None
        return tuple(_closing_moves(rules, store, worker)) if has_document else ()
    else:
        possible = [*_request_moves(config, store, worker), *_timer_moves(rules, store, worker)]
    if worker.is_at(machine.MEMBER, "create"):
        possible.append(Move("StartClosing", store, machine.start_closing(worker), cost="closes"))
    if worker.pc not in BETWEEN:
        after_outage = machine.cut_off(rules, worker)
        if after_outage != worker:
            possible.append(Move("Outage", store, after_outage, cost="outages"))
    possible.append(Move("Crash", store, machine.crash(worker), cost="crashes"))
    return tuple(possible)


def _member_moves(rules: Rules, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield the steps of a member: it joins again, sees the run closed, or closes it with an outcome."""
    yield Move("Rejoin", store, machine.reenter(rules, worker, next_id(worker)), cost="rejoins")
    noticed = machine.notice(rules, worker, store.value(machine.active_version_key(rules)))
    if noticed != worker:
        yield Move("SeeClosed", store, noticed)
    yield from _closing_moves(rules, store, worker)


def _timer_moves(rules: Rules, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield a step for each of the node's timers that is running."""
    if machine.owns_last_call(rules, worker):
        yield Move("LastCallOver", store, machine.last_call_over(worker))
    if machine.awaits_others(worker):
        yield Move("OthersStay", store, machine.others_stay(rules, worker))
    if worker.pc not in BETWEEN:
        yield Move("Deadline", store, machine.deadline(rules, worker), cost="deadlines")


def _closing_moves(rules: Rules, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield a step for each outcome with which the node may start to close the run."""
    for outcome in machine.outcomes(rules, worker):
        action = {SUCCEEDED: "Succeed", FAILED: "FailForGood", "": "CloseForAll"}[outcome]
        yield Move(action, store, machine.start_closing(worker, outcome), cost="closes" if outcome else None)


def _request_moves(config: Config, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield the ways in which the node's next request can end: with its reply, without one, or too early."""
    rules = rules_of(config, worker)
    is_addressed = config.addresses and machine.lacks_address(worker)
    request = machine.want(rules, machine.addressed(worker, address_of(worker)) if is_addressed else worker)
    after, reply = etcd.apply(store, request)
    answered = machine.step(rules, worker, reply)
    if not etcd.enabled(store, request):
        if answered != worker:
            yield Move("WakeEarly", store, answered, cost="early_wakes", request=request, reply=reply)
        return
    after = _normalize(rules, store, after)
    yield Move(machine.table(rules)[worker.pc].action, after, answered, request=request, reply=reply)
    if isinstance(request, etcd.WRITES):
        unanswered = machine.unanswered(rules, worker)
        if after != store:
            yield Move("LoseReply", after, unanswered, cost="lost_replies", request=request, reply=reply)
        if config.budget.delays:  # The explorer would otherwise keep a store for each write that it never visits.
            yield Move("Delay", replace(store, late=store.late | {request}), unanswered, cost="delays", request=request)


def _normalize(rules: Rules, before: Store, after: Store) -> Store:
    """Drop etcd's indices after a step, which keeps the number of states small.

    The one fact that a node relies on remains: etcd's index is never below a round number that has been used.
    """
    last_number = int(after.value(machine.version_counter_key(rules)) or 0)
    return etcd.forget_indices(after, floor=max(before.index, last_number))


def reason(config: Config, worker: Worker) -> str:
    """Say what the node waits for."""
    return machine.reason(rules_of(config, worker), worker)


def keys_of(config: Config, state: State, version: int | None) -> tuple[str, ...]:
    """Return the keys in the directory of a round."""
    return _list_round(config.rules, state.store, version)


def _list_round(rules: Rules, store: Store, version: int | None) -> tuple[str, ...]:
    below = machine.version_directory(rules, version) + "/"
    return tuple(key for key, _ in store.nodes if key.startswith(below))


def results_of(config: Config, store: Store, worker: Worker) -> dict[str, int | bool]:
    """Return what the node's calls return that are no steps. It asks the same functions as the driver."""
    rules, found = rules_of(config, worker), document(config.rules, store)
    text = store.value(machine.active_version_key(rules))
    keys = _list_round(rules, store, found.version if found else None)
    worker = machine.notice(rules, worker, text)
    status = machine.membership_status(rules, worker, text, keys) if worker.is_at(machine.MEMBER, "closed") else None
    if machine.table(rules) is pytorch.TABLE:
        return {"num_nodes_waiting": status.waiting if status else 0}
    queued = machine.count_waiting(rules, found, keys) if found and found.status == docs.FINAL else 0
    results = {
        "num_nodes_waiting": status.waiting if status else queued,
        "is_round_over": status is not None and status.stale,
        "should_abort_wait": status is not None and machine.should_abort_wait(worker, text),
        "is_closed": found is not None and found.status == docs.CLOSED,
    }
    others = machine.living_nodes(key for key, _ in store.nodes) - {worker.id}
    return with_shutdown(results, others, rules.min_workers, is_member=worker.pc == machine.MEMBER)


def told(config: Config, state: State, worker: Worker) -> bool:
    """Return whether ``num_nodes_waiting()`` tells this member to join again."""
    text = state.store.value(machine.active_version_key(config.rules))
    keys = keys_of(config, state, worker.version)
    return machine.membership_status(rules_of(config, worker), worker, text, keys).waiting > 0


# TLA+: Held
def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """Return the keys that the node renews. They expire only by the fault ``lost_leases``."""
    key = machine.held_key(rules_of(config, worker), worker)
    return () if key is None else (key,)


def environment(rules: Rules, store: Store, held: frozenset[str]) -> tuple[Event, ...]:
    """Return all steps that no node takes: a delayed write arrives, a key expires, or etcd loses the run's keys.

    ``held`` has the keys that some node renews. The caller checks the budget.
    """
    events = []
    for request in sorted(store.late, key=repr):
        after, reply = etcd.apply(replace(store, late=store.late - {request}), request)
        events.append(Event("Arrive", _normalize(rules, store, after), cost=None, request=request, reply=reply))
    for key, node in store.nodes:
        if not node.ttl:
            continue
        after = _normalize(rules, store, etcd.expire(store, key))
        if key == machine.active_version_key(rules):
            events.append(Event("ExpireDocument", after, cost="expiries", key=key))
        elif key in held:
            events.append(Event("LoseLease", after, cost="lost_leases", key=key))
        else:
            events.append(Event("ExpireKey", after, cost=None, key=key))
    if store.nodes:
        events.append(Event("LoseRun", replace(store, nodes=()), cost="lost_runs"))
    return tuple(events)


def document(rules: Rules, store: Store) -> docs.Document | None:
    """Return the document in etcd, or None if there is none."""
    text = store.value(machine.active_version_key(rules))
    return None if text is None else docs.parse(text)


# TLA+: Remember, IsReused
def remember(rules: Rules, history: History, before: Store, after: Store) -> History:
    """Return the history after a step. It changes when a round is opened, or a closed document comes or expires."""
    old = document(rules, before)
    new = document(rules, after)
    if new == old:
        return history
    if new is None:
        old_key = before.get(machine.active_version_key(rules))
        was_closed = old is not None and old.status == docs.CLOSED
        has_expired = was_closed and old_key is not None and old_key.ttl
        return replace(history, closed=False) if has_expired else history
    if new.status == docs.CLOSED:
        return replace(history, closed=True)
    if new.version is not None and (old is None or old.version != new.version):
        # In a mixed run, the property says nothing about the numbers that PyTorch's nodes choose. They write no bounds.
        follows_rules = (machine.bounds(rules) is None) == (new.bounds is None)
        return replace(
            history,
            published=max(history.published, new.version),
            reused=history.reused or (follows_rules and new.version <= history.published),
        )
    return history
